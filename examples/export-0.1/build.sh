#!/usr/bin/env bash
# Builds release 0.1.0 and its exporter into a directory, as swarmmq-0.1 and export-0.1.
set -euo pipefail

release=f228f6e3
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "${1:?usage: build.sh DIRECTORY}/source"
out=$(cd "$1" && pwd)

cd "$here/../.."
if "$(git rev-parse --is-shallow-repository)"; then git fetch --quiet --unshallow; fi
git archive "$release" | tar -x -C "$out/source"
mkdir -p "$out/source/crates/cli/examples"
cp "$here/export.rs" "$out/source/crates/cli/examples/"

cd "$out/source"
# That release names a channel. The toolchain that is installed builds it too.
rm rust-toolchain.toml
CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
  cargo build --locked --target-dir "$out/target" -p swarmmq-cli --bin swarmmq --example export
cp "$out/target/debug/swarmmq" "$out/swarmmq-0.1"
cp "$out/target/debug/examples/export" "$out/export-0.1"
