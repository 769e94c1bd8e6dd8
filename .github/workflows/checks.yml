name: Checks

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  all:
    name: .ci/run on x86-64
    runs-on: ubuntu-24.04
    timeout-minutes: 90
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
      # A pull request runs the groups of checks that it affects, a release all of them, and a push to
      # main the default ones.
      - run: .ci/run ${BASE:+--base "$BASE"} ${FULL:+--full "$FULL"}
        env:
          BASE: ${{ github.event.pull_request.base.sha }}
          FULL: ${{ github.ref_type == 'tag' && 'all' || '' }}

  # `.ci/run` compares counts of instructions that were recorded on x86-64.
  arm64:
    name: Tests on arm64
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/cache
      # With an argument, the tests with real nodes are not limited to their selection.
      - run: cargo test --locked --workspace -- --skip by_hand

  packages:
    name: Crates and cargo install
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - run: .ci/crates
      - run: cargo install --locked --path crates/cli
      - run: swarmmq --version

  last-release:
    name: Find the last release
    runs-on: ubuntu-24.04
    outputs:
      tag: ${{ steps.find.outputs.tag }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - id: find
        run: |
          tag=$(git tag --list 'v*' --merged HEAD --no-contains HEAD --sort=-version:refname | sed -n 1p)
          echo "tag=$tag" >>"$GITHUB_OUTPUT"

  # Before the first release there is nothing to compare with, and the job shows as skipped.
  semver:
    name: API against the last release
    needs: last-release
    if: needs.last-release.outputs.tag != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - run: cargo install --locked cargo-semver-checks
      - run: cargo semver-checks --workspace --baseline-rev "$TAG"
        env:
          TAG: ${{ needs.last-release.outputs.tag }}
