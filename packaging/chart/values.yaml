# docs/operate/containers.md says how to install, scale, upgrade, back up and uninstall.

# Node N runs in pod N-1, and needs the Secret RELEASE-node-N with its prepared directory.
# Before you lower this number, run `swarmmq node remove` for the highest nodes.
nodes: 3
# Limit for `nodes`. A change restarts all pods, unlike one of `nodes`.
nodesMax: 9

image: swarmmq:latest
imagePullSecrets: []   # such as [{ name: registry }]

# One volume for each node. Its size bounds the backlog, and can only grow.
storage:
  size: 100Gi
  class: ""            # empty: the cluster's default

resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 2Gi }

# A pod that is deleted serves on until all shards can do without it, at most for this long.
stopWaitSeconds: 604800
# `helm upgrade` is refused while a pod is not ready. Use `--set` to pass this for one upgrade.
upgradeWithPodsDown: false

# What a node logs: info, debug, or by module.
log: info

# User and group of the process and its files. null: the platform chooses, as OpenShift does.
userId: 10001

# Nodes are spread over machines and zones where possible. From Kubernetes 1.35 on they learn their
# zone from this label; before, write it into their directories: `--hosts NAME=ZONE,...`.
zoneLabel: topology.kubernetes.io/zone
nodeSelector: {}
tolerations: []
affinity: {}           # replaces the preference for different machines
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# Added to the pods of the nodes. `env` and `volumeMounts` are those of the node's container.
env: []
volumes: []
volumeMounts: []
sidecars: []

certificates:
  # Take certificate and key of node N from the TLS Secret RELEASE-node-N-tls. They need the URI
  # swarmmq:node:N, and an authority that is in the ca.pem of all nodes and clients.
  fromTlsSecrets: false
  # Let cert-manager write and renew those Secrets, such as { kind: Issuer, name: swarmmq }.
  issuerRef: {}
  dnsNames: []         # further names in its certificates, such as that of `outside`

# The Service RELEASE-outside, for clients that cannot reach the pods.
outside:
  type: ""             # LoadBalancer, NodePort or ClusterIP; empty: none
  annotations: {}
  loadBalancerSourceRanges: []

# Only nodes reach the ports between nodes. The lists are `from` of a NetworkPolicy; empty: all.
networkPolicy:
  enabled: false
  clients: []          # front ends and backups of this release are always allowed
  monitoring: []

# For the Prometheus operator: a ServiceMonitor, and a PrometheusRule with the alerts.
monitoring:
  enabled: false
  rules: true          # one release is enough for each Prometheus
  labels: {}

# Needs the Secret RELEASE-backup with backup.keyring, of a principal with only `admin:*`.
backup:
  to: ""               # s3://BUCKET/PREFIX, or a directory below /backups; empty: no backups
  schedule: ""         # such as "0 * * * *"; empty: the backup follows the cluster
  keep: 14d
  servers: []          # HOST:PORT, if the nodes were prepared with other names than POD.RELEASE
  # These also hold for a restore.
  claim: ""            # a PersistentVolumeClaim, mounted at /backups
  env: []              # AWS_REGION, AWS_ENDPOINT
  envFrom: []          # such as [{ secretRef: { name: bucket } }]
  serviceAccountName: ""
  resources:
    requests: { cpu: 100m, memory: 256Mi }
    limits: { memory: 2Gi }
  nodeSelector: {}
  tolerations: []

# Only for a release named RELEASE-restore. Its Job fills the volume of the first node of RELEASE.
restore:
  from: ""
  at: ""               # such as 2027-01-31T12:00:00Z; empty: the latest moment

# Front ends for clients of Amazon SQS, behind the Service RELEASE-sqs. They need two Secrets:
# RELEASE-sqs with keys.toml and the keyrings that it names, and RELEASE-sqs-tls.
sqs:
  replicas: 0
  servers: []          # HOST:PORT, if the nodes were prepared with other names than POD.RELEASE
  publicUrl: ""        # what URLs of queues begin with; empty: the host of each request
  account: ""          # the 12 digits in URLs and ARNs of queues, in quotes; empty: zeros
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 2Gi }
  # Front ends can decrypt. Choose other machines than those of the nodes.
  nodeSelector: {}
  tolerations: []
  podLabels: {}
  podAnnotations: {}
