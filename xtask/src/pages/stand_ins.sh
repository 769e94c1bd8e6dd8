# Stand-ins for programs that need a booted machine. Every shell of a page reads this file.
#
# They know only the forms that pages use, and fail for others.
set -euo pipefail

# ssh [root@]HOST COMMAND...: only from the operator's machine.
ssh() {
  local host=${1#root@}
  nsenter --net="/run/$host" unshare --root="/machines/$host" --wd=/root \
    env -i HOME=/root PATH="$PATH" BASH_ENV="$BASH_ENV" bash -c "${*:2}"
}

# scp [-r] FROM... TO, where remote paths are root@HOST:/PATH.
scp() {
  local words=("${@/#root@//machines/}")
  cp "${words[@]/:\///}"
}

# sudo -u USER COMMAND...
sudo() {
  [[ $1 == -u ]] && setpriv --reuid "$2" --regid "$2" --clear-groups "${@:3}"
}

# journalctl -u swarmmq ...: the whole log, whatever the other options select.
journalctl() {
  [[ "$1 $2" == '-u swarmmq' ]] && cat /var/log/journal
}

# Uses commands, user and environment of the real unit. It has no hardening, watchdog or restarts.
systemctl() {
  case $* in
    'start swarmmq' | 'enable --now swarmmq') service_runs || service_start ;;
    'stop swarmmq' | 'disable --now swarmmq') service_end TERM ;;
    'restart swarmmq') service_end TERM && service_start ;;
    'kill --signal KILL swarmmq') service_end KILL ;;
    'reload swarmmq') kill -HUP "$(</run/pid)" ;;
    'is-active swarmmq') service_runs ;;
    'show --property MainPID --value swarmmq') cat /run/pid ;;
    *) echo "the stand-in for systemctl does not know: $*" >&2 && false ;;
  esac
}

unit_value() { sed -n "s/^$1=[-+]\?//p" /test/swarmmq.service; }

service_runs() { [[ -e /run/pid && -e /proc/$(</run/pid) ]]; }

service_start() (
  user=$(unit_value User)
  install -d -o "$user" -g "$user" -m 700 "/var/lib/$(unit_value StateDirectory)"
  while read -r command; do $command; done < <(unit_value ExecStartPre)
  set -a
  . "$(unit_value EnvironmentFile)"
  setpriv --reuid "$user" --regid "$user" --clear-groups $(unit_value ExecStart) &>>/var/log/journal &
  echo $! >/run/pid
  until curl -s -o /dev/null http://127.0.0.1:7423/livez; do
    service_runs || return
    sleep 0.05
  done
)

service_end() {
  if service_runs; then kill "-$1" "$(</run/pid)"; fi
  while service_runs; do sleep 0.05; done
  rm -f /run/pid
}
