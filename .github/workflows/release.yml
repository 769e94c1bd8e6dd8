# A tag such as v0.2.0 creates a draft of a release. CONTRIBUTING.md has the steps around it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  dependencies:
    uses: ./.github/workflows/dependencies.yml

  build:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, architecture: x86_64 }
          - { runner: ubuntu-24.04-arm, architecture: aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    # The runner's own glibc is newer than the one that the packages require.
    container: rust:1-bookworm
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update -q && apt-get install -q -y --no-install-recommends umoci python3-venv
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: cargo x package
      - name: Collect the parts, which must have the version of the tag
        run: |
          version=${GITHUB_REF_NAME#v}
          mkdir parts
          cd target/package
          cp "swarmmq-$version-$ARCHITECTURE-linux.tar.gz" "swarmmq_$version"_*.deb ../../parts
          cp "swarmmq-$version-image.tar" "../../parts/swarmmq-$version-$ARCHITECTURE-image.tar"
          if [ "$ARCHITECTURE" = x86_64 ]; then cp "swarmmq-chart-$version.tgz" ../../parts; fi
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: parts
          if-no-files-found: error

  # docs/reference/platforms.md lists these. zig links for older glibc and for musl.
  platforms:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, libc: manylinux_2_17 }
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-musl, libc: musllinux_1_2 }
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, libc: manylinux_2_17 }
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-musl, libc: musllinux_1_2 }
          - { runner: macos-15, target: aarch64-apple-darwin }
          - { runner: macos-15-intel, target: x86_64-apple-darwin }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: pip install -c crates/python/requirements.txt cargo-zigbuild maturin ziglang
      - run: rustup target add ${{ matrix.target }}
      - run: packaging/build-for ${{ matrix.target }} parts
      - name: Send a message with the program
        run: |
          tar xzf parts/*.tar.gz
          ./swarmmq dev up && ./swarmmq send a hello && ./swarmmq recv a -n 1 && ./swarmmq dev down
      - name: Send a message with the wheels
        if: matrix.libc != 'musllinux_1_2'
        run: |
          pip install --no-index --find-links parts 'swarmmq[server]'
          python -c 'import swarmmq, swarmmq.testing as it; swarmmq.connect(it.Cluster().url).producer().send("a", "x")'
      - name: Run a job with the npm packages
        if: matrix.libc != 'musllinux_1_2'
        run: |
          node crates/node/scripts/pack.ts trial --addon parts/*.node
          cp parts/swarmmq-server-*.tgz trial
          packaging/try-install npm trial
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: parts
          if-no-files-found: error

  draft:
    needs: [checks, dependencies, build, platforms]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
          path: parts
      - working-directory: parts
        run: |
          addons=()
          for file in *.node; do addons+=(--addon "${file%.node}=$file"); done
          node ../crates/node/scripts/pack.ts . "${addons[@]}"
          rm -- *.node
          sums=$(sha256sum -- *)
          echo "$sums" >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag \
            --notes "CHANGELOG.md lists the changes." ./*
        env:
          GH_TOKEN: ${{ github.token }}
