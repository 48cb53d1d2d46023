#!/bin/sh
# The equivalent of the bubblewrap setup, which runs as PID 1 of the sandbox. Its arguments are the directory, the volume
# triples terminated by "--", and the command. namespaces.py sets the variables that start with `pistage_`.
# A mount with flags (nosuid, nodev) can be remounted read-only only if the flags are repeated.

set -e
room=$1; root=$room/root; shift
mount -t tmpfs -o mode=0755 sandbox "$root"
cd "$root"
seal() {
  mount -o remount,bind,ro "$1" 2>/dev/null || mount -o remount,bind,ro,nosuid,nodev "$1" 2>/dev/null ||
    mount -o remount,bind,ro,nosuid,nodev,noexec "$1"
}
see() {
  if [ -h "$1" ]; then ln -s "$(readlink "$1")" ".$1"
  elif [ -d "$1" ]; then mkdir -p ".$1"; mount --rbind "$1" ".$1"; seal ".$1"
  elif [ -e "$1" ]; then mkdir -p ".${1%/*}"; : >".$1"; mount --bind "$1" ".$1"; seal ".$1"; fi
}
for path in ${pistage_system:?}; do see "$path"; done
seen=$(pwd -P)
# shellcheck disable=SC2034 # only the mount point is used
while read -r a b c d point rest; do
  case $point in *\\*) point=$(printf '%b.' "$point"); point=${point%.} ;; esac  # a blank is \040 there
  case $point in "$seen"/?*) seal "$point" ;; esac
done </proc/self/mountinfo
mkdir -p etc; for name in ${pistage_etc:?}; do see "/etc/$name"; done
mkdir -p proc dev tmp workspace .old
mount -t proc proc proc
for name in ${pistage_kernel:?}; do
  [ ! -e "proc/$name" ] || { mount --bind "proc/$name" "proc/$name"; seal "proc/$name"; }
done
mount -t tmpfs -o mode=0755 dev dev
for name in null zero full random urandom; do : >"dev/$name"; mount --bind "/dev/$name" "dev/$name"; done
ln -s /proc/self/fd dev/fd; ln -s fd/0 dev/stdin; ln -s fd/1 dev/stdout; ln -s fd/2 dev/stderr; mkdir -m 1777 dev/shm
if [ "${pistage_terminals?}" ]; then
  mkdir dev/pts; mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts; ln -s pts/ptmx dev/ptmx
  : >dev/tty; mount --bind /dev/tty dev/tty
fi
mount --bind "$room/tmp" tmp
mount --bind "$room/workspace" workspace
while [ "$1" != -- ]; do
  if [ -d "$1" ]; then mkdir -p ".$2"; else mkdir -p ".${2%/*}"; : >>".$2"; fi
  mount --bind "$1" ".$2"; [ "$3" = rw ] || seal ".$2"; shift 3
done
shift
pivot_root . .old
cd /
umount -l /.old
rmdir /.old
mount -o remount,bind,ro /
hostname pistage 2>/dev/null || :
ip link set lo up 2>/dev/null || :
cd /workspace
set +e
setpriv --no-new-privs --bounding-set=-all --inh-caps=-all -- "$@"
exit $?
