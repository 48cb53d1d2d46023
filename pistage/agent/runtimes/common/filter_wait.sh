#!/bin/sh
# Runs the command $@ in a container or sandbox that ends with this process, and then waits for the command's output
# filters, such as `tee`. A leftover process that reads a pipe gets about 1.5 s, and any other 0.2 s. `may_print_more` in
# supervisor/processes.c has the same rule.
# It has no trap, so the supervisor suspends it until the other processes have handled a SIGTERM.

unset PISTAGE_WAIT
# Without a session of its own, the command's `kill 0` would end this shell, and replace the exit code.
pistage_setsid=/usr/bin/setsid
[ -x $pistage_setsid ] || pistage_setsid=/bin/setsid
[ -x $pistage_setsid ] || exec "$@"
exec 3>&2 2>/dev/null # or this shell would log the signal that killed the command
(exec $pistage_setsid "$@" 2>&3 3>&-)
code=$?
PATH=/usr/bin:/bin
rounds=0
while :; do
  rounds_max=0
  for process in /proc/[0-9]*; do
    case $process in /proc/1 | "/proc/$$") continue ;; esac
    rounds_max=4
    [ -p "$process/fd/0" ] && rounds_max=30 && break
  done
  [ $rounds -lt $rounds_max ] || exit $code
  rounds=$((rounds + 1))
  sleep 0.05
done
