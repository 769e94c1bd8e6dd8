name: Cache builds
description: >
  Keeps compiled dependencies and the binary of the latest release between the runs of a job. The
  project's own crates are compiled again, because a checkout gives their files new times.

runs:
  using: composite
  steps:
    - id: rust
      shell: bash
      run: |
        echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
        echo "home=${CARGO_HOME:-$HOME/.cargo}" >>"$GITHUB_OUTPUT"
    - uses: actions/cache@v5
      with:
        key: ${{ github.job }}-${{ runner.arch }}-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.*', 'crates/node/Cargo.*', 'crates/python/Cargo.*', '.cargo/config.toml', 'baseline/SHA256SUMS') }}
        path: |
          ${{ steps.rust.outputs.home }}/registry
          target/*/build/*
          !target/*/build/swarmmq-*
          !target/*/build/xtask
          target/upgrade/?????????
