#!/usr/bin/env bash
# Process 1 of a machine with a real Kubernetes: etcd, API server, controllers, scheduler, kubelet,
# containerd and CoreDNS. It pulls no image, and writes /test/kubeconfig when it is ready.
#
# There is no kube-proxy, which changes settings of the whole kernel: only headless Services work.
# The network of the pods cannot be reached from other machines.
set -euo pipefail
node=10.0.0.10 gateway=10.99.0.1
# A widespread setting, under which names lead to the old address of a pod.
dns_cache_seconds=30
export HOME=/root KUBECONFIG=/var/lib/cluster/kubeconfig CONTAINERD_NAMESPACE=k8s.io

start() { { "$@" >"$1.log" 2>&1 || echo "$1" >>/test/failed; } & }

mount_cgroups() {
  local name
  if grep -q '^[1-9]' /proc/self/cgroup; then
    mount -t tmpfs cgroups /sys/fs/cgroup
    while IFS=: read -r _ name _; do
      [[ -z $name ]] || mount -t cgroup -o "X-mount.mkdir,$name" cgroup "/sys/fs/cgroup/${name#name=}"
    done </proc/self/cgroup
  else
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mkdir /sys/fs/cgroup/init
    echo 1 >/sys/fs/cgroup/init/cgroup.procs
  fi
}

prepare_machine() {
  local setting file
  mount -t tmpfs run /run
  cp -a /test/kmsg /dev
  mount_cgroups
  # The kubelet insists on these values of the whole kernel. Plain files show them to it.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/{root_maxkeys=1000000,root_maxbytes=25000000}; do
    file=/run/$(basename "${setting%=*}")
    echo "${setting#*=}" >"$file"
    [[ ! -e /proc/sys/${setting%=*} ]] || mount --bind "$file" "/proc/sys/${setting%=*}"
  done
  hostname kubernetes
  # A bridge without an address of its own takes that of a pod. When that pod goes, the others send
  # their DNS queries to an address that is gone.
  ip link add cni0 up address 02:00:0a:63:00:01 type bridge
  ip address add $gateway/24 dev cni0
  ip route add default dev eth0
  echo "nameserver $gateway" >/etc/resolv.conf
}

# One certificate and one token for everything.
write_credentials() {
  local token
  openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=pages \
    -addext "subjectAltName=IP:$node" 2>/dev/null
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: pages
contexts: [{ name: pages, context: { cluster: pages, user: admin } }]
users: [{ name: admin, user: { token: "$token" } }]
clusters:
  - name: pages
    cluster: { server: "https://$node:6443", certificate-authority-data: $(base64 -w 0 cert.pem) }
END
}

write_configuration() {
  mkdir -p /etc/cni/net.d
  cat >/etc/cni/net.d/pages.conflist <<END
{"cniVersion": "0.4.0", "name": "pages", "plugins": [{"type": "bridge", "bridge": "cni0",
  "ipam": {"type": "host-local", "subnet": "10.99.0.0/24", "rangeStart": "10.99.0.10",
  "routes": [{"dst": "0.0.0.0/0", "gw": "$gateway"}]}}]}
END
  # Root may lack CAP_SYS_RESOURCE, so scores for the OOM killer and limits stay as they are.
  cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/pause:latest"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni" }
END
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
clusterDNS: [$gateway]
clusterDomain: cluster.local
protectKernelDefaults: true
failSwapOn: false
failCgroupV1: false
oomScoreAdj: $(</proc/self/oom_score_adj)
maxOpenFiles: $(ulimit -Hn)
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: { memory.available: 1Mi }
imageGCHighThresholdPercent: 100
END
  cat >Corefile <<END
cluster.local {
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG pages
    ttl $dns_cache_seconds
  }
  cache $dns_cache_seconds
}
. {
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END
}

# The images of this release and the earlier one, and the one that holds the namespaces of a pod.
load_images() {
  local file version library
  for file in /packages/{,earlier/}swarmmq-*-image.tar; do
    version=${file##*/swarmmq-} version=${version%-image.tar}
    ctr images import --base-name registry.example/swarmmq "$file"
    ctr images tag registry.example/swarmmq:{latest,"$version"}
  done
  for library in /usr/bin/sleep $(ldd /usr/bin/sleep | grep -o '/[^ ]*'); do
    install -D "$library" "pause$library"
  done
  umoci init --layout layout
  umoci new --image layout:latest
  umoci insert --image layout:latest pause /
  umoci config --image layout:latest --config.entrypoint={/usr/bin/sleep,infinity}
  tar -C layout -cf - . | ctr images import --base-name registry.example/pause -
}

# Volumes of the kind "local" honour fsGroup, as a cloud's disks do. "hostPath" does not.
print_volumes() {
  local number
  echo "---
  {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
  volumeBindingMode: WaitForFirstConsumer, allowVolumeExpansion: true, metadata: {name: local,
  annotations: {storageclass.kubernetes.io/is-default-class: 'true'}}}"
  for number in {1..16}; do
    mkdir -p "volumes/$number/lost+found"
    echo "---
    {apiVersion: v1, kind: PersistentVolume, metadata: {name: volume-$number}, spec: {
    capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], storageClassName: local,
    local: {path: $PWD/volumes/$number}, nodeAffinity: {required: {nodeSelectorTerms:
    [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}}}"
  done
}

prepare_machine
mkdir /var/lib/cluster
cd /var/lib/cluster
write_credentials
write_configuration
start etcd --data-dir etcd --unsafe-no-fsync
start containerd --config containerd.toml
start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$node \
  --tls-cert-file=cert.pem --tls-private-key-file=key.pem --token-auth-file=tokens.csv \
  --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 \
  --service-account-issuer=https://pages --service-account-key-file=key.pem \
  --service-account-signing-key-file=key.pem --kubelet-preferred-address-types=InternalIP \
  --feature-gates=PodTopologyLabelsAdmission=true # The default from 1.35 on.
until ctr version &>/dev/null; do sleep 0.5; done
load_images
until kubectl get --raw /readyz &>/dev/null; do sleep 1; done
start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false \
  --service-account-private-key-file=key.pem --root-ca-file=cert.pem
start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false
start kubelet --kubeconfig="$KUBECONFIG" --config=kubelet.yaml --node-ip=$node \
  --node-labels=topology.kubernetes.io/zone=test-1a
start coredns -conf Corefile
print_volumes | kubectl create -f - >/dev/null
until kubectl wait --for=condition=Ready node/kubernetes && kubectl get serviceaccount default; do
  sleep 1
done &>/dev/null
cp kubeconfig /test/kubeconfig.new
mv /test/kubeconfig{.new,}
wait
