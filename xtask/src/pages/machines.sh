#!/usr/bin/env bash
# machines.sh DIRECTORY systemd|kubernetes PAGE: creates machines, and runs a page.
#
# `systemd` boots a.example to e.example. `kubernetes` boots a.example, and a cluster of one
# machine. Each has its own network, processes and root directory: an overlay in memory on what
# install.sh has put into DIRECTORY. All of that exists only in the namespaces of one process, so
# the kernel removes it however the run ends. Only the cgroups have to be removed here.
set -euo pipefail
exec 2>&1
top=$1 kind=$2 page=$3 stage=${4:-outside}
here=$(dirname "$0")
page_seconds_max=1500
umask 022

# Creates a cgroup in each hierarchy, and continues in namespaces of its own.
outside() {
  local name path
  cgroups=()
  while IFS=: read -r _ name path; do
    name=${name#name=}
    if [[ -e /sys/fs/cgroup/cgroup.controllers ]]; then
      # With version 2 alone, a cgroup that has processes gives its children no controllers.
      cgroups+=("/sys/fs/cgroup/swarmmq-pages-$$")
    elif [[ -d /sys/fs/cgroup/${name:-unified} ]]; then
      # Below the caller's cgroup, whose limits still hold.
      cgroups+=("/sys/fs/cgroup/${name:-unified}${path%/}/swarmmq-pages-$$")
    fi
  done </proc/self/cgroup
  trap remove_cgroups EXIT
  # The signal comes again for each thread of the caller that ends.
  trap 'trap "" TERM INT; exit 143' TERM INT
  mkdir "${cgroups[@]}"
  (
    for path in "${cgroups[@]}"; do
      for name in cpuset.cpus cpuset.mems; do
        [[ ! -e $path/$name || ! -e $path/../$name ]] || cat "$path/../$name" >"$path/$name"
      done
      # By default all machines together would get the share of one process.
      [[ ! -e $path/cpu.shares ]] || echo 8192 >"$path/cpu.shares"
      echo "$BASHPID" >"$path/cgroup.procs"
    done
    exec setpriv --pdeathsig KILL unshare --net --pid --cgroup --mount-proc --kill-child \
      bash "$0" "$top" "$kind" "$page" inside
  ) &
  namespaces=$!
  local code=0
  wait "$namespaces" || code=$?
  namespaces=
  exit "$code"
}

remove_cgroups() {
  local path deadline=$((SECONDS + 60))
  trap '' PIPE
  [[ -z ${namespaces:-} ]] || kill -KILL "$namespaces" 2>/dev/null || true
  for path in "${cgroups[@]}"; do
    # A cgroup is busy until the kernel has ended its last process.
    until [[ ! -d $path ]] || find "$path" -depth -type d -exec rmdir {} + 2>/dev/null; do
      ((SECONDS < deadline)) || { echo "cannot remove the cgroup $path" && exit 1; }
      sleep 0.1
    done
  done
}

# make_root DIRECTORY HOST: the files of a machine on which the package is installed.
make_root() {
  local layers=$top/run/layers/$2
  mkdir -p "$1" "$layers"/{changes,work}
  mount -t overlay overlay "$1" \
    -o "lowerdir=$top/installed:$top/debian,upperdir=$layers/changes,workdir=$layers/work"
  mount --bind "$top/run/test" "$1/test"
  mount -o bind,ro,X-mount.mkdir "$top/packages" "$1/packages"
  [[ $kind != kubernetes ]] || mount -o bind,ro,X-mount.mkdir "$top/kubernetes" "$1/opt/kubernetes"
  ln -sf /test/hosts "$1/etc/hosts"
  echo "${2%.example}" >"$1/etc/hostname"
  mount -t tmpfs -o mode=755 dev "$1/dev"
  cp -a /dev/{null,zero,full,random,urandom,tty} "$1/dev"
  mount -t devpts -o newinstance,ptmxmode=666,X-mount.mkdir devpts "$1/dev/pts"
  ln -s pts/ptmx /proc/self/fd "$1/dev"
  ln -s fd/0 "$1/dev/stdin"
  ln -s fd/1 "$1/dev/stdout"
  ln -s fd/2 "$1/dev/stderr"
}

# start_machine HOST ADDRESS COMMAND...: the command is process 1. The operator sees the files of
# the machine in /machines/HOST.
start_machine() {
  local host=$1 address=$2 root=$operator/machines/$1
  echo "$address $host" >>test/hosts
  make_root "$root" "$host"
  # A sparse image, not tmpfs: there, preallocating log segments takes so long that nodes count as
  # slow.
  truncate --size 16G "$host.disk"
  mkfs.ext4 -q -m 0 -N 32768 -O ^has_journal,^resize_inode "$host.disk"
  mount -o loop,noinit_itable "$host.disk" "$root/var/lib"
  cp -a "$top"/{debian,installed}/var/lib/* "$root/var/lib"
  touch "$host.net"
  unshare --net="$host.net" ip -batch - <<END
link set lo up
link add eth0 type veth peer name ${host%.example} netns 1
link set eth0 up
address add $address/24 dev eth0
END
  ip link set dev "${host%.example}" master br0 up
  mkdir "cgroup/$host"
  (
    echo "$BASHPID" >"cgroup/$host/cgroup.procs"
    exec nsenter --net="$host.net" unshare --mount --pid --uts --ipc --cgroup --fork \
      bash "$0" "$top" "$kind" "$page" become_machine "$root" "${@:3}"
  ) </dev/null >"$host.log" 2>&1 &
}

# become_machine ROOT COMMAND...
become_machine() {
  cd "$1"
  mount -t proc proc proc
  mount -t sysfs -o ro sysfs sys
  # Read-only, so that systemd leaves the settings of the real machine's kernel alone. Those of the
  # network belong to this machine.
  if [[ $2 == */systemd ]]; then
    mount -o bind,ro proc/sys proc/sys
    mount --bind /proc/sys/net proc/sys/net
    mount -t cgroup2 cgroup2 sys/fs/cgroup
  fi
  pivot_root . old
  hash -r
  umount --lazy /old
  mount --make-rshared /
  exec env -i container=pages PATH="$PATH" setpriv \
    --bounding-set=-sys_time,-sys_module,-sys_rawio,-sys_boot,-audit_control,-audit_read "${@:2}"
}

inside() {
  PATH=/opt/kubernetes/bin:$PATH
  mount -t tmpfs -o mode=755,X-mount.mkdir machines "$top/run"
  cd "$top/run"
  mount -t cgroup2 -o X-mount.mkdir cgroup2 cgroup
  mkdir test
  cp "$here"/{steps.sh,kubernetes.sh,../../../packaging/compose.yaml} test
  echo "$page" >test/page
  echo '127.0.0.1 localhost' >test/hosts
  operator=$PWD/operator
  make_root "$operator" operator
  mount --bind /proc "$operator/proc"
  ip link set lo up
  ip link add br0 up address 02:00:0a:00:00:64 type bridge
  ip address add 10.0.0.100/24 dev br0

  local host number=0 code=0
  if [[ $kind == systemd ]]; then
    for host in {a..e}.example; do start_machine "$host" "10.0.0.$((++number))" /lib/systemd/systemd; done
  else
    cp -a /dev/kmsg test/kmsg
    start_machine a.example 10.0.0.1 /lib/systemd/systemd
    start_machine kubernetes.example 10.0.0.10 bash /test/kubernetes.sh
  fi
  export HOME=/root
  SHELL=/bin/bash BASH_ENV=~/.bashrc timeout --verbose "$page_seconds_max" \
    unshare --root="$operator" --wd=/root bash /test/page </dev/null >>test/output 2>&1 || code=$?
  if ((code == 0)); then
    cat test/output
    exit
  fi
  # The cause comes first and last, because a long log is often shown only by its ends.
  echo "exit code $code after: $(grep '^+ ' test/output | tail -n 1)" >cause
  tail -n 12 test/output >>cause
  cat cause test/output
  tail -v -n 12 ./*.log
  timeout 60 unshare --root="$operator" bash -c ". /test/steps.sh; show_$kind" </dev/null || true
  cat cause
  exit "$code"
}

"$stage" "${@:5}"
