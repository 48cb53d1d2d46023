#!/bin/sh
# Prints what a script learns about its own process and its container, as lines of the form `probe NAME: ANSWER`.

say() { echo "probe $1: $2"; }
# Prints whether a command succeeds.
whether() { if "$@" >/dev/null 2>&1; then echo yes; else echo no; fi; }
status_of() { sed -n "s/^$1:[[:space:]]*//p" /proc/self/status; }
code_of() { sh -c "$1" >/dev/null 2>&1 && echo 0 || echo $?; }
mount_flags() { awk -v at="$1" '$2 == at {flags = $4} END {print flags}' /proc/mounts | tr , '\n' | grep -x 'r[ow]\|no[des].*' | xargs; }

say User "$(id -u) $(id -un)"
say Groups "$(id -G)"
say Capabilities "$(status_of CapEff) $(status_of CapBnd)"
say "New privileges" "$(status_of NoNewPrivs)"
say Umask "$(umask)"
say "Working directory" "$(pwd) $PWD"
say Home "$HOME $(whether touch "$HOME/written")"
say Path "$PATH"
# Docker and the shell set these five. files.sh asks for the variables of Git, which need a checkout.
for name in HOME HOSTNAME PATH PWD SHLVL; do say "Variable $name" "$(whether sh -c "env | grep ^$name=")"; done
names=$(env | sed -n 's/=.*//p' | grep -vx 'HOME\|HOSTNAME\|PATH\|PWD\|SHLVL\|GIT_CONFIG_.*' | sed 's/^PISTAGE_.*/PISTAGE_*/')
say "Further variables" "$(echo "${names:-none}" | sort -u | xargs)"
say "Host name resolves" "$(whether grep -w "$(hostname)" /etc/hosts)"
say "Localhost resolves" "$(whether grep -w localhost /etc/hosts)"
say "/.dockerenv" "$(whether test -e /.dockerenv)"

say "Script arguments" "$#"
say "Name of the script" "$([ "$0" = /script ] && echo its file || echo "$0")"
case $- in *e*) say "Stops at an error" yes ;; *) say "Stops at an error" no ;; esac
# No process is called like this, so only one that has this script in its arguments can match.
say "Script in process arguments" "$(whether grep -qs 'crashed-[w]orker' /proc/[0-9]*/cmdline)" # crashed-worker
say "Shells that started before the script" "$(grep -lx 'sh' /proc/[0-9]*/comm 2>/dev/null | while read -r file; do
  pid=${file#/proc/}
  [ "${pid%/comm}" -ge $$ ] || echo "$pid"
done | wc -l)"
say "Leads a process group" "$(whether test "$(cut -d ' ' -f 5 /proc/$$/stat)" = $$)"

say "Ignored signals" "$(status_of SigIgn)"
say "Blocked signals" "$(status_of SigBlk)"
say "Exit code of a broken pipe" "$({ { yes || echo $? >&3; } 2>/dev/null | head -n 1 >/dev/null; } 3>&1)"
for signal in HUP INT TERM USR1; do
  say "Exit code after SIG$signal" "$(code_of "kill -$signal \$\$; exit 0")"
done
orphan=$(sh -c 'sleep 0.05 >/dev/null & echo $!')
tries=0
while [ -e "/proc/$orphan" ] && [ $((tries += 1)) -lt 600 ]; do sleep 0.05; done
say "Orphans stay as zombies" "$(whether test -e "/proc/$orphan")"

say "Open descriptors" "$(sh -c 'cd /proc/self/fd; echo *')"
say "Standard input" "$(readlink /proc/$$/fd/0) $(wc -c)"
for stream in 0 1 2; do
  if [ -t $stream ]; then say "Terminal on $stream" yes; else say "Terminal on $stream" no; fi
done
say "Controlling terminal" "$(whether sh -c ': </dev/tty')"
say "New terminal" "$(whether python3 -c 'import os; os.openpty()')"
say "Output streams" "$(readlink /proc/$$/fd/1 | cut -d : -f 1) $(readlink /proc/$$/fd/2 | cut -d : -f 1)"
say "Blocking output" "$(awk '/^flags/ {print int($2 / 1000) % 10 < 4 ? "yes" : "no"}' /proc/$$/fdinfo/1)"
if (: >/dev/stdout && : >/dev/stderr) 2>&3; then say "/dev/stdout opens" yes; else say "/dev/stdout opens" no; fi 3>&2

limit_of() { sed -n "s/^Max $1  *\([^ ]*\)  *\([^ ]*\).*/\\$2/p" /proc/self/limits; }
files=$(limit_of 'open files' 1)
[ "$files" != "$(limit_of 'open files' 2)" ] && [ "$files" != 1048576 ] || files="the hard limit"
say "Soft limit of open files" "$files"
for limit in 'cpu time' 'file size' 'data size' 'stack size' 'address space' 'file locks'; do
  say "Limit of $limit" "$(limit_of "$limit" 1)"
done

printf '#!/bin/sh\n' >/tmp/program
chmod +x /tmp/program
say /tmp "$(stat -c '%a %u' /tmp) $(whether /tmp/program) $(ls -A /tmp)"
say /dev/shm "$(stat -c '%a %u' /dev/shm) $(mount_flags /dev/shm) $(df -k /dev/shm | awk 'NR == 2 {print $2}')"
say "Files in /dev/shm" "$(find /dev/shm -mindepth 1 | wc -l)"
say Devices "$(for name in null zero full random urandom tty ptmx fd stdin; do [ ! -e /dev/$name ] || echo $name; done | xargs)"
