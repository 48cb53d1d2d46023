"""Builds the commands that run a process in its own Linux namespaces, with bubblewrap or util-linux `unshare`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from pistage.value import Frozen

#: The host paths that a sandbox sees read-only. From /etc it gets only what programs need to start and to verify
#: certificates.
SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32", "/opt")
ETC = (
    "alternatives",
    "ca-certificates",
    "group",
    "ld.so.cache",
    "ld.so.conf",
    "ld.so.conf.d",
    "localtime",
    "nsswitch.conf",
    "passwd",
    "pki",
    "protocols",
    "services",
    "ssl",
    "mime.types",
)

#: The /proc entries that are mounted read-only. Some kernel settings check only for user id 0, not for a capability. If
#: the host's root creates a sandbox, its user 0 is the real root, and bubblewrap 0.8 leaves /proc/sys writable for it.
KERNEL = ("sys", "sysrq-trigger", "irq", "bus", "fs")


class SandboxMounts(Frozen):
    """The local directories that are mounted in a sandbox.

    `directory` contains the sandbox's workspace, its /tmp and its root directory. `volumes` lists any additional
    mounts.
    """

    directory: Path
    volumes: Sequence[tuple[Path, str, bool]] = ()  # (host directory, mount point, read-only)
    has_terminals: bool = False  # bubblewrap always provides terminals


#: Wraps a command so that it runs in a sandbox.
Wrapper = Callable[[SandboxMounts, Sequence[str]], list[str]]


def bubblewrapped(room: SandboxMounts, words: Sequence[str]) -> list[str]:
    """Wrap a command with bubblewrap."""
    argv = ["bwrap", "--unshare-all", "--die-with-parent", "--new-session", "--cap-drop", "ALL"]
    argv += ["--hostname", "pistage"]
    for path in SYSTEM:
        if Path(path).is_symlink():
            argv += ["--symlink", str(Path(path).readlink()), path]
        else:
            argv += ["--ro-bind-try", path, path]
    for name in ETC:
        argv += ["--ro-bind-try", f"/etc/{name}", f"/etc/{name}"]
    argv += ["--proc", "/proc", "--dev", "/dev"]
    for name in KERNEL:
        argv += ["--ro-bind-try", f"/proc/{name}", f"/proc/{name}"]
    argv += ["--bind", str(room.directory / "tmp"), "/tmp"]
    argv += ["--bind", str(room.directory / "workspace"), "/workspace"]
    for source, target, is_read_only in room.volumes:
        argv += ["--ro-bind" if is_read_only else "--bind", str(source), target]
    # The mount points that bubblewrap created must not be writable either.
    return [*argv, "--remount-ro", "/", "--chdir", "/workspace", "--", *words]


#: The equivalent of the bubblewrap setup as a shell script, which runs as PID 1 of the sandbox. Its arguments are the
#: directory, the volume triples terminated by "--", and the command. A mount with flags (nosuid, nodev) can be
#: remounted read-only only if the flags are repeated.
_SETUP = r"""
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
for path in SYSTEM; do see "$path"; done
seen=$(pwd -P)
while read -r a b c d point rest; do
  case $point in *\\*) point=$(printf '%b.' "$point"); point=${point%.} ;; esac  # a blank is \040 there
  case $point in "$seen"/?*) seal "$point" ;; esac
done </proc/self/mountinfo
mkdir -p etc; for name in ETC; do see "/etc/$name"; done
mkdir -p proc dev tmp workspace .old
mount -t proc proc proc
for name in KERNEL; do
  [ ! -e "proc/$name" ] || { mount --bind "proc/$name" "proc/$name"; seal "proc/$name"; }
done
mount -t tmpfs -o mode=0755 dev dev
for name in null zero full random urandom; do : >"dev/$name"; mount --bind "/dev/$name" "dev/$name"; done
ln -s /proc/self/fd dev/fd; ln -s fd/0 dev/stdin; ln -s fd/1 dev/stdout; ln -s fd/2 dev/stderr; mkdir -m 1777 dev/shm
TERMINALS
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
"""
_TERMINALS = "mkdir dev/pts; mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts; ln -s pts/ptmx dev/ptmx"
_TERMINALS += "; : >dev/tty; mount --bind /dev/tty dev/tty"


def unshared(room: SandboxMounts, words: Sequence[str]) -> list[str]:
    """Wrap a command with util-linux `unshare`."""
    (room.directory / "root").mkdir(exist_ok=True)
    setup = _SETUP.replace("SYSTEM", " ".join(SYSTEM)).replace("ETC", " ".join(ETC)).replace("KERNEL", " ".join(KERNEL))
    setup = setup.replace("TERMINALS", _TERMINALS if room.has_terminals else "")
    argv = ["unshare", "--user", "--map-root-user", "--mount", "--propagation", "private", "--pid", "--net", "--ipc"]
    argv += ["--uts", "--fork", "--kill-child=KILL", "--", "/bin/sh", "-c", setup, "sh", str(room.directory)]
    for source, target, is_read_only in room.volumes:
        argv += [str(source), target, "ro" if is_read_only else "rw"]
    return [*argv, "--", *words]
