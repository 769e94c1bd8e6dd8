# What the `test` comments of pages use to produce a situation and to check a promise.

hosts=(none {a..e}.example) # by node number
wait_seconds_max=90

# new_cluster N: erases all machines, then installs N nodes like install.md, in ./prepared.
new_cluster() {
  local host list=${hosts[*]:1:$1}
  for host in "${hosts[@]:1}"; do
    ssh "$host" 'systemctl kill --signal KILL swarmmq; rm -rf /etc/swarmmq /var/lib/*'
  done
  rm -rf prepared
  (($1 > 0)) || return 0
  swarmmq cluster prepare --hosts "${list// /,}" --out prepared >/dev/null
  install_nodes $(seq "$1")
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

# lose_disks N...: kills nodes and deletes their data.
lose_disks() {
  local node
  for node; do
    ssh "${hosts[node]}" 'systemctl kill --signal KILL swarmmq; rm -r /var/lib/swarmmq'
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
    eventually says "$1 reloaded" awk "\$1 > \"$block_time\"" "/machines/$host/var/log/journal"
  done
}

begin_block() { block_start=$(wc -l </test/output) block_time=$(date -u +%FT%T.%6NZ); }

# everywhere COMMAND...: waits until a command succeeds with each running node as its server. Nodes
# learn news at different times, and the next command may ask any of them.
everywhere() {
  local host
  for host in "${hosts[@]:1}"; do
    if ssh "$host" systemctl is-active swarmmq; then SWARMMQ_SERVERS=$host:7420 eventually "$@"; fi
  done
}

healthy() { everywhere swarmmq status; }

# send_numbers ADDRESS [OPTION...] sends 1 to 100. has_numbers receives them, each once.
send_numbers() { seq 100 | swarmmq send "$1" - "${@:2}"; }
has_numbers() { swarmmq recv "$@" -n 100 --timeout "$wait_seconds_max" | sort -n | diff - <(seq 100); }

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
