#!/usr/bin/env bash
# Runs the tests with a new PostgreSQL server (13 or later), which listens only on a Unix socket.
set -euo pipefail
cd "$(dirname "$0")"

programs=$(pg_config --bindir)
directory=$(mktemp -d)
# PostgreSQL refuses to run as root.
as_server=(env -C "$directory")
if [[ $(id -u) -eq 0 ]]; then
  chown postgres "$directory"
  as_server=(runuser -u postgres -- "${as_server[@]}")
fi
trap 'rm -rf "$directory"' EXIT
"${as_server[@]}" "$programs/initdb" --no-sync -A trust -U outbox -D data >/dev/null
"${as_server[@]}" "$programs/pg_ctl" -s -D data -l log -o "-k $directory -h ''" start
trap '"${as_server[@]}" "$programs/pg_ctl" -s -D data -m immediate stop; rm -rf "$directory"' EXIT

OUTBOX_TEST_URL="host=$directory user=outbox dbname=postgres" "${CARGO:-cargo}" test "$@"
