# shellcheck shell=bash
# What the `test` comments of pages use to produce a situation and to check a promise.

hosts=(none {a..e}.example) # by node number
wait_seconds_max=90
loads=0

# begin_systemd N: waits for the machines, and installs N nodes.
begin_systemd() {
  local host
  for host in "${hosts[@]:1}"; do eventually ssh "$host" true; done
  (($1 == 0)) || new_cluster "$1"
}

# begin_kubernetes: waits for the cluster, which admits only pods without any privilege.
begin_kubernetes() {
  export KUBECONFIG=/test/kubeconfig
  wait_seconds_max=240
  eventually test -e $KUBECONFIG -o -e /test/failed
  [[ ! -e /test/failed ]] || { echo "did not start: $(</test/failed)" && false; }
  kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
  ln -s /packages/swarmmq-chart-*.tgz .
}

# What is printed after a failure.
show_systemd() {
  local host
  for host in "${hosts[@]:1}"; do
    echo "==> $host"
    ssh "$host" journalctl --quiet -u swarmmq -n 12
  done
}

show_kubernetes() {
  export KUBECONFIG=/test/kubeconfig
  tail -n 5 /machines/kubernetes.example/var/lib/cluster/*.log
  [[ -e $KUBECONFIG ]] || return 0
  kubectl get events | tail -n 20
  kubectl get pods -o wide
  kubectl logs -l app --prefix --tail 40
  ssh a.example journalctl --quiet -u docker -n 20
}

# new_cluster N: erases all machines, then installs N nodes like install.md, in ./prepared.
new_cluster() {
  local host list=${hosts[*]:1:$1}
  for host in "${hosts[@]:1}"; do
    [[ -d /machines/$host/etc/swarmmq ]] || continue
    crash "$host"
    ssh "$host" 'rm -rf /etc/swarmmq /var/lib/swarmmq*; systemctl reset-failed'
  done
  rm -rf prepared
  (($1 > 0)) || return 0
  swarmmq cluster prepare --hosts "${list// /,}" --out prepared >/dev/null
  install_nodes $(seq "$1")
  # shellcheck source=/dev/null
  . prepared/operator/env.sh
  healthy
}

# install_nodes N...: copies prepared directories to their machines, and starts the nodes.
install_nodes() {
  local node
  for node; do
    ssh "${hosts[node]}" install -d -m 750 /etc/swarmmq
    scp "prepared/node-$node"/* "root@${hosts[node]}:/etc/swarmmq"
    ssh "${hosts[node]}" systemctl enable --now swarmmq
  done
}

# crash HOST: kills its node, and keeps systemd from starting it again.
crash() {
  ssh "$1" 'if systemctl --quiet is-active swarmmq; then systemctl kill --signal KILL swarmmq; fi
    systemctl stop swarmmq'
}

# lose_disks N...: kills nodes and deletes their data.
lose_disks() {
  local node
  for node; do
    crash "${hosts[node]}"
    ssh "${hosts[node]}" rm -r /var/lib/swarmmq
  done
}

# eventually COMMAND...: repeats a command until it succeeds.
eventually() {
  local output deadline=$((SECONDS + wait_seconds_max))
  until output=$("$@" 2>&1); do
    ((SECONDS < deadline)) || { echo "still failing after $wait_seconds_max s: $output" && return 1; }
    sleep 0.2
  done
}

# exits CODE COMMAND...
exits() {
  local code=0
  "${@:2}" || code=$?
  ((code == $1)) || { echo "exit code $code, expected $1" && false; }
}

# says PATTERN COMMAND...: a line of its output matches, whatever the exit code.
says() {
  local output
  output=$("${@:2}" 2>&1) || true
  grep -Eq -- "$1" <<<"$output" || { echo "no line matches '$1' in: $output" && false; }
}

# printed PATTERN: a line matches that was printed since the latest block began.
printed() { says "$1" sed "1,${block_start}d; /^+ /d" /test/output; }

# reloaded certificate|keyring: waits until nodes 1 to 3 have logged that since the latest block began.
reloaded() {
  local host
  for host in "${hosts[@]:1:3}"; do
    eventually says "$1 reloaded" ssh "$host" journalctl -u swarmmq --since "@$block_time"
  done
}

begin_block() { block_start=$(wc -l </test/output) block_time=$EPOCHREALTIME; }

# everywhere COMMAND...: waits until a command succeeds with each running node as its server. Nodes
# learn news at different times, and the next command may ask any of them.
everywhere() {
  local host
  for host in "${hosts[@]:1}"; do
    if ssh "$host" systemctl --quiet is-active swarmmq; then
      SWARMMQ_SERVERS=$host:7420 eventually "$@"
    fi
  done
}

healthy() { everywhere swarmmq status; }

# while_leaders_move BLOCK: for a single look with `swarmmq status`. Leadership moves in a new
# cluster, and away from a busy node. Meanwhile `status` rightly shows replicas that the new leader
# has not heard from. Only those lines do not count here.
while_leaders_move() (
  # shellcheck disable=SC2329 # The block calls it.
  swarmmq() {
    local output code=0 moving='^problem: .* with a replica that is not in sync$'
    output=$(command swarmmq "$@") || code=$?
    echo "$output"
    if [[ $1 == status ]] && grep -Eq "$moving" <<<"$output"; then
      if grep -Ev "$moving" <<<"$output" | grep '^problem: ' >/dev/null; then code=10; else code=0; fi
    fi
    return "$code"
  }
  eval "$1"
)

# send_numbers ADDRESS [OPTION...] sends 1 to 100. has_numbers receives them, each once.
send_numbers() { seq 100 | swarmmq send "$1" - "${@:2}"; }
has_numbers() { swarmmq recv "$@" -n 100 --timeout "$wait_seconds_max" | sort -n | diff - <(seq 100); }

# start_load [COMMAND...]: publishes and consumes until check_load. COMMAND runs it somewhere else.
start_load() {
  : >/test/load.log
  loads=$((loads + 1))
  "$@" swarmmq bench e2e --json --rate 200 --duration 1h --order key --shards 16 \
    --address "shop.load-$loads" >/test/load.json 2>/test/load.log &
  load=$!
  load_flows
}

load_flows() {
  local lines
  lines=$(wc -l </test/load.log)
  eventually says 'delivered \(\+[1-9]' sed -n "$((lines + 1)),\$p" /test/load.log
}

# check_load WHAT: every message was acknowledged, and delivered once and in order, without a long
# pause. A cluster that loses its majority pauses for 3 s and more, a busy machine for far less.
check_load() {
  load_flows
  # The operator sees only the processes of this page's machines, those in pods too.
  kill -INT "$(pgrep -f '^swarmmq bench e2e')"
  exits 130 wait "$load"
  # The keys spread over all shards, so the pause of a single shard shows only in the latency.
  jq -r --arg what "$1" '"MEASURED \($what): \(.published) messages, longest pause"
    + " \(.longest_publish_gap_ms) ms, slowest acknowledgement \(.ack_latency_us.max / 1000 | round) ms,"
    + " slowest delivery \(.latency_us.max / 1000 | round) ms"' /test/load.json
  sed -n '/acknowledged (+\|^interrupted\|exit code 130/!s/^/MEASURED   /p' /test/load.log
  jq -e '.lost + .duplicated + .out_of_order + .undecryptable + .unknown + .failed == 0
    and .acknowledged == .published and .delivered == .published
    and .ack_latency_us.max < 2500000' /test/load.json >/dev/null ||
    { cat /test/load.{log,json} && false; }
}

# requiring CONDITION COMMAND...: for commands that the kernel of the real machine may not allow.
requiring() {
  if bash -c "$1" &>/dev/null; then "${@:2}"; else echo "SKIPPED a block: \`$1\` fails here"; fi
}

# in_background BLOCK: for a command that runs until it is interrupted. `kill $!` ends it.
in_background() { bash -c "$1" & }

# answering TEXT BLOCK: runs a block in a terminal, and types a line.
answering() { script --quiet --return --command "$2" /dev/null <<<"$1"; }

trace() { echo "+ line $1, $SECONDS s: ${2//$'\n'/ }" >>/test/output; }
trap 'trace $LINENO "$BASH_COMMAND"' DEBUG
