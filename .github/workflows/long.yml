# The checks that are too slow for every change, and the speed against the best earlier release.
name: Long checks

on:
  schedule:
    - cron: "23 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    name: .ci/run --long
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1-bookworm
      # The tests create namespaces and cgroups, and mount loop devices.
      options: --privileged --init --cgroupns host --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update -q && apt-get install -q -y --no-install-recommends python3-venv
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: ./.github/actions/cache
      - run: .ci/run --long
