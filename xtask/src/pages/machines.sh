# Creates the operator's machine and a.example to e.example, then runs a page on the first.
#
# A machine is a network namespace and a root directory in memory. It shares the programs of the
# real machine, read-only. The operator sees the files of the others in /machines/HOST.
set -euo pipefail
exec 2>&1
[[ $$ == 1 ]] || { echo "this script needs namespaces of its own: run \`cargo x pages\`"; exit 2; }
top=$1 program=$2 page=$3
here=$(dirname "$0")
page_seconds_max=300
umask 022

# make_root DIRECTORY: the files of a machine on which the package is installed.
make_root() {
  mkdir -p "$1"/{dev,etc,opt,proc,root,run,test,tmp,var/lib,var/log}
  for shared in /usr /bin /sbin /lib /lib64 /etc/alternatives; do
    [[ ! -d $shared ]] || mount -o bind,ro,X-mount.mkdir "$shared" "$1$shared"
  done
  mount --rbind /dev "$1/dev"
  mount --bind /proc "$1/proc"
  mount --bind "$top/test" "$1/test"
  mount -t tmpfs -o mode=755 programs "$1/usr/local/bin"
  ln -s /test/swarmmq "$1/usr/local/bin"
  ln -s /test/{hosts,passwd,group} "$1/etc"
  echo 'hosts: files' >"$1/etc/nsswitch.conf"
}

mount -t tmpfs -o mode=755,X-mount.mkdir machines "$top"
make_root "$top"
install "$program" "$top/test/swarmmq"
install "$here"/{stand_ins,steps}.sh "$here/../../../crates/cli/src/swarmmq.service" "$top/test"
cd "$top"
echo "$page" >test/page
printf '%s\n' root:x:0:0::/root:/bin/bash swarmmq:x:999:999::/:/bin/false >test/passwd
printf '%s\n' root:x:0: swarmmq:x:999: >test/group
echo '127.0.0.1 localhost' >test/hosts

ip link set lo up
ip link add br0 up type bridge
ip address add 10.0.0.100/24 dev br0
number=0
for host in {a..e}.example; do
  address=10.0.0.$((++number))
  echo "$address $host" >>test/hosts
  make_root "$top/machines/$host"
  # A sparse image, not tmpfs: there, preallocating log segments takes so long that nodes count as slow.
  truncate --size 16G "run/$host.disk"
  mkfs.ext4 -q -m 0 -N 4096 -O ^has_journal,^resize_inode "run/$host.disk"
  mount -o loop,noinit_itable "run/$host.disk" "machines/$host/var/lib"
  touch "run/$host"
  unshare --net="run/$host" ip -batch - <<END
link set lo up
link add eth0 type veth peer name $host netns 1
link set eth0 up
address add $address/24 dev eth0
END
  ip link set "$host" master br0 up
done

code=0
HOME=/root SHELL=/bin/bash BASH_ENV=/test/stand_ins.sh timeout --verbose "$page_seconds_max" \
  unshare --root=. --wd=/root bash /test/page >>test/output 2>&1 || code=$?
cat test/output
if ((code != 0)); then
  echo "exit code $code after: $(grep '^+ ' test/output | tail -n 1)"
  tail -v -n 12 machines/*/var/log/journal
fi
exit "$code"
