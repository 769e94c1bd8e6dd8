# docs/operate/containers.md says how to install, scale, upgrade and uninstall.

# Node N runs in pod N-1, and needs the Secret RELEASE-node-N with its prepared directory.
# Before you lower this number, run `swarmmq node remove` for the highest nodes. Shards can
# lose their majority otherwise.
nodes: 3
# Limit for `nodes`. A change restarts all pods, unlike one of `nodes`.
nodesMax: 9

image: swarmmq:latest
imagePullSecrets: []   # such as [{ name: registry }]

# One volume for each node. Its size bounds the backlog.
storage:
  size: 100Gi
  class: ""            # empty: the cluster's default

resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 2Gi }

# What a node logs: info, debug, or by module.
log: info

# User and group of the process and its files. null: the platform chooses, as OpenShift does.
userId: 10001

# Nodes are spread over machines and zones where possible. From Kubernetes 1.35 on they learn their
# zone from this label; before, write it into their directories: `--hosts NAME=ZONE,...`.
zoneLabel: topology.kubernetes.io/zone
nodeSelector: {}
tolerations: []
podLabels: {}
podAnnotations: {}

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
