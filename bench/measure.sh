#!/usr/bin/env bash
# measure.sh [PART...]: measures this commit, and writes docs/design/measurements.md and the tables
# of the README. The parts are peers, workers, backlog, backup, adaptive and soak; by default all
# but the last, which takes two hours.
set -euo pipefail
cd "$(dirname "$0")/.."
page=docs/design/measurements.md program=$PWD/target/release/swarmmq

# place PART FILE: puts the input between the markers of a page.
place() {
  { echo && cat && echo; } >target/part.md
  sed -i -e "/^<!-- $1: computed/,/^<!-- $1: end/{//!d}" -e "/^<!-- $1: computed/r target/part.md" "$2"
}

# write PART: puts the figures of target/measured into the page, as tables.
write() {
  local tables
  tables=$(python3 -B bench/tables.py "$1" <target/measured)
  printf '%s\n' "Measured with $("$program" --version)." '' "$tables" | place "$1" $page
}

bench() { cargo run --quiet --release --locked --manifest-path bench/Cargo.toml -- "$@"; }

peers() {
  bash bench/peers.sh
  bench run --swarmmq "$program" --json bench/results.json --sizes 128,1024 --warm-up 1.5 \
    --window 4 --kills 1 --kill-window 16
  bench report bench/results.json --into $page --readme README.md
}

workers() {
  local summary
  bash bench/peers.sh
  cargo x typescript --install
  cargo build --release --locked -p swarmmq-client --example measure_paths
  python3 -B bench/breadth --python target/python-package/tools/bin/python --no-growth \
    --only '^worker/.*/slots' "$program" >target/measured
  write workers
  summary=$(python3 -B bench/tables.py jobs <target/measured)
  place jobs README.md <<<"$summary"
}

backlog() {
  python3 -B bench/backlog.py "$program" >target/measured
  write backlog
}

backup() {
  SWARMMQ_TEST_PROGRAM=$program SWARMMQ_TEST_SECONDS=60 SWARMMQ_TEST_RATE=1000 SWARMMQ_NO_SKIPS=1 \
    cargo test --workspace --test real_nodes after_the_loss_of_the_site -- --ignored --nocapture 2>&1 | tee target/measured
  write backup
}

adaptive() {
  TMPDIR=/dev/shm cargo x lab --adaptive --orders total --program "$program" >target/measured
  write adaptive
}

soak() {
  rm -rf target/soak
  cargo x soak --hours 2 --program "$program" 2>&1 | tee target/measured
  write soak
}

git diff --quiet HEAD -- crates Cargo.toml Cargo.lock || { echo "commit the source first" >&2 && exit 2; }
cargo build --release --locked
if [[ $# -eq 0 ]]; then set -- peers workers backlog backup adaptive; fi
for part; do
  case $part in
    peers) peers ;;
    workers) workers ;;
    backlog) backlog ;;
    backup) backup ;;
    adaptive) adaptive ;;
    soak) soak ;;
    *) echo "there is no part $part" >&2 && exit 2 ;;
  esac
done
