#!/usr/bin/env bash
# install.sh DIRECTORY PACKAGE.deb [--short | --long]: installs what the machines of the pages run.
#
#   DIRECTORY/debian      a small Debian of this machine's release, from this machine's mirror
#   DIRECTORY/kubernetes  Kubernetes, Helm, etcd, CoreDNS and Docker Compose from conda-forge
#   DIRECTORY/installed   a layer over `debian` with the package; the only part that is not kept
#
# `--short` leaves out all that containers need.
set -euo pipefail
top=$1 package=$2
debian_packages=(
  systemd systemd-sysv dbus openssh-server openssh-client adduser sudo curl iproute2 procps jq
)
if [[ ${3:-} != --short ]]; then
  debian_packages+=(containerd runc containernetworking-plugins iptables openssl umoci)
fi
conda_packages=(
  kubernetes-{server,node,client}"=1.34" kubernetes-helm=4.2 etcd=3.4 coredns=1.8
)
if [[ ${3:-} == --long ]]; then
  debian_packages+=(docker.io skopeo)
  conda_packages+=(docker-compose)
fi

# once NAME CONTENT...: runs install_NAME, unless an earlier run has installed that much.
once() {
  if [[ -e $top/$1.content && $(<"$top/$1.content") == "${*:2}"* ]]; then return; fi
  echo "installing $top/$1"
  rm -rf "${top:?}/$1" "$top/$1.content"
  "install_$1" "$top/$1"
  echo "${*:2}" >"$top/$1.content"
}

install_debian() {
  local release mirror packages=${debian_packages[*]}
  release=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
  mirror=$(apt-get --print-uris update | sed -n "s|^'\(.*\)/dists/$release/InRelease'.*|\1|p")
  [[ -n $mirror ]] || { echo "apt has no source for Debian $release" >&2 && return 1; }
  unshare --mount debootstrap --variant=minbase --include="${packages// /,}" \
    "$release" "$1" "${mirror%%$'\n'*}" >"$1.log" 2>&1 || { tail "$1.log" >&2 && return 1; }
  rm -r "$1"/var/cache/apt/archives/*.deb "$1"/var/lib/apt/lists/*
}

install_kubernetes() { micromamba create -q -y -p "$1" -c conda-forge "${conda_packages[@]}"; }

# Runs in a mount namespace of its own. The layer is made in memory, which takes overlays on every
# file system.
install_layer() {
  mount -t tmpfs -o X-mount.mkdir layer "$top/layer"
  cd "$top/layer"
  mkdir -m 755 changes work root
  mount -t overlay -o "lowerdir=$top/debian,upperdir=changes,workdir=work" overlay root
  mount --rbind /dev root/dev
  cp "$package" root/tmp/swarmmq.deb
  chroot root bash -euo pipefail <<'END'
dpkg --install /tmp/swarmmq.deb &>/tmp/log || { cat /tmp/log && false; }
rm /tmp/{swarmmq.deb,log}
mkdir -p /old /test ~root/.ssh
ssh-keygen -q -t ed25519 -N '' -f ~root/.ssh/id_ed25519
cp ~root/.ssh/{id_ed25519.pub,authorized_keys}
# One connection for each machine: a handshake for each command would keep the nodes from the CPU.
printf '%s\n' 'StrictHostKeyChecking no' 'LogLevel ERROR' 'KexAlgorithms curve25519-sha256' \
  'ControlMaster auto' 'ControlPath /run/ssh-%h' 'ControlPersist yes' >~root/.ssh/config
# Every shell of a page, also behind ssh, stops at the first error.
echo 'set -euo pipefail' >~root/.bashrc
: >/etc/machine-id
: >/etc/resolv.conf
systemctl --quiet mask containerd.service docker.service docker.socket getty.target timers.target \
  e2scrub_reap.service systemd-logind.service
END
  cp -a changes "$top/installed"
}

if [[ ${3:-} == layer ]]; then
  install_layer
  exit
fi
mkdir -p "$top"
if [[ ${3:-} != --short ]]; then once kubernetes "${conda_packages[@]}"; fi
once debian "${debian_packages[@]}"
rm -rf "$top/installed"
unshare --mount bash "$0" "$top" "$package" layer
