"""Builds the commands that run a process in its own Linux namespaces, with bubblewrap or util-linux `unshare`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from pistage.agent.shell_programs import load_shell_program, with_shell_variables
from pistage.file_status import is_symlink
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
    has_terminals: bool = False  # whether `unshared` provides pseudo-terminals; bubblewrap always does


#: Wraps a command so that it runs in a sandbox.
Wrapper = Callable[[SandboxMounts, Sequence[str]], list[str]]


def bubblewrapped(room: SandboxMounts, words: Sequence[str]) -> list[str]:
    """Wrap a command with bubblewrap."""
    argv = ["bwrap", "--unshare-all", "--die-with-parent", "--new-session", "--cap-drop", "ALL"]
    argv += ["--hostname", "pistage"]
    for path in SYSTEM:
        if is_symlink(Path(path)):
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


_SETUP = load_shell_program("runtimes/process/namespaces.sh")


def unshared(room: SandboxMounts, words: Sequence[str]) -> list[str]:
    """Wrap a command with util-linux `unshare`."""
    (room.directory / "root").mkdir(exist_ok=True)
    setup = with_shell_variables(
        _SETUP,
        pistage_system=" ".join(SYSTEM),
        pistage_etc=" ".join(ETC),
        pistage_kernel=" ".join(KERNEL),
        pistage_terminals="yes" if room.has_terminals else "",
    )
    argv = ["unshare", "--user", "--map-root-user", "--mount", "--propagation", "private", "--pid", "--net", "--ipc"]
    argv += ["--uts", "--fork", "--kill-child=KILL", "--", "/bin/sh", "-c", setup, "sh", str(room.directory)]
    for source, target, is_read_only in room.volumes:
        argv += [str(source), target, "ro" if is_read_only else "rw"]
    return [*argv, "--", *words]
