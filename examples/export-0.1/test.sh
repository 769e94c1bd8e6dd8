#!/usr/bin/env bash
# Follows docs/guides/move-from-0.1.md with a real cluster of release 0.1.0. Needs jq.
set -euo pipefail

usage="usage: test.sh SWARMMQ DIRECTORY_FOR_THE_OLD_BUILD"
program=$(realpath "${1:?$usage}")
"$(dirname "$0")/build.sh" "${2:?$usage}"
built=$(realpath "$2")

directory=$(mktemp -d)
mkdir "$directory/old" "$directory/new"
old() { env -C "$directory/old" "$built/swarmmq-0.1" "$@"; }
new() { env -C "$directory/new" "$program" "$@"; }
trap 'old dev down; new dev down; rm -rf "$directory"' EXIT

# expect WHAT EXPECTED FOUND
expect() {
  if [[ $2 != "$3" ]]; then
    printf '%s: expected\n%s\nfound\n%s\n' "$1" "$2" "$3" >&2
    exit 1
  fi
}

old dev up
old address create shop.orders --order key --attempts 1 --lease 2m
old group create shop.orders billing
old group create shop.orders mail
old access add till --allow use:shop --out till.keyring
for body in settled dead half; do old send shop.orders "$body" --key k; done
old recv shop.orders --group mail -n 2
old recv shop.orders --group billing -n 1
expect "a job that fails" 1 "$(old recv shop.orders --group billing -n 1 --exec false --json |
  jq 'select(.attempt) | .exit_code')"
old recv shop.orders --group billing -n 1
old send shop.orders urgent --priority high --ttl 2h --header colour=red
old send shop.orders later --delay 1h
printf '\0\377' | old send plain --file -

old export >"$directory/new/cluster.toml"
(eval "$(old dev env)" && "$built/export-0.1" "$directory/new/messages.jsonl")

new dev up
new apply cluster.toml --keyrings ./keyrings --yes
new load messages.jsonl
expect "a second load" 0 "$(new load messages.jsonl --json | jq .stored)"

fields='[.address, .body // .body_base64, .groups, .priority, .headers.colour, .dead_letter.group]'
expect "the messages" '["plain","AP8=",null,null,null,null]
["shop.orders","dead",null,null,null,"billing"]
["shop.orders","half",["mail"],null,null,null]
["shop.orders","later",["billing","mail"],null,null,null]
["shop.orders","urgent",["billing","mail"],"high","red",null]' "$(new dump | jq -c "$fields" | sort)"
times='select(.due_at or .expires_at) | [.body, .due_at, .expires_at]'
expect "the times" "$(jq -c "$times" "$directory/new/messages.jsonl" | sort)" \
  "$(new dump | jq -c "$times" | sort)"
expect "the settings" '["key",1,120]' \
  "$(new address info shop.orders --json | jq -c '[.order, .attempts, .lease_seconds]')"
expect "the backlog, for a principal" $'half\nurgent' \
  "$(new recv shop.orders --group mail -n 2 --keyring keyrings/till.keyring | sort)"
echo "the cluster of release 0.1.0 has moved"
