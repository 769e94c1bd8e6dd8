name: Bug
description: SwarmMQ does not do what a page or a message says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Report a vulnerability privately, as SECURITY.md describes.
        **Never attach a keyring, a private key or a token.**
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: If a message was lost, duplicated or out of order, say so first.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How to reproduce it
      description: Commands against `swarmmq dev up`, a short program, or a seed of the simulator.
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `swarmmq --version`, and the version of the client library.
    validations:
      required: true
  - type: input
    id: setup
    attributes:
      label: Setup
      placeholder: 3 nodes, Debian 12 on arm64, systemd, ext4
  - type: textarea
    id: state
    attributes:
      label: State of the cluster
      description: >-
        The output of `swarmmq status` and `swarmmq events --since 15m`, and the logs of the nodes.
        They name your hosts, addresses and principals.
      render: text
