"""Runs a command as an unprivileged user, with private subordinate ids and devices. The host is not changed."""

from __future__ import annotations

import os
import pwd
import shlex
import stat
import sys
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.suite.needs import require

USER = pwd.getpwnam("nobody")
FIRST_SUBORDINATE_ID = 300_000


def as_ordinary_user(home: Path, *, has_subordinate_ids: bool = True, has_tun: bool = True) -> list[str]:
    """Return a command prefix that runs as the user `nobody`, who owns `home` and can read this project.

    No intermediate process remains, so signals reach the command. Skips the test unless it runs as root.
    """
    require("root")
    home.mkdir(parents=True, exist_ok=True)
    os.chown(home, USER.pw_uid, USER.pw_gid)
    ranges = f"{USER.pw_name}:{FIRST_SUBORDINATE_ID}:65536" if has_subordinate_ids else ""
    lines = [
        "umask 022",
        "mount -t tmpfs -o mode=755 net /dev/net",
        f"mknod -m {666 if has_tun else 600} /dev/net/tun c 10 200",
        f"echo {ranges} >/dev/net/ids",
        "mount --bind /dev/net/ids /etc/subuid",
        "mount --bind /dev/net/ids /etc/subgid",
        *_opened([home, ROOT, Path(sys.prefix), Path(sys.base_prefix)]),
        f'exec setpriv --reuid={USER.pw_uid} --regid={USER.pw_gid} --clear-groups -- "$@"',
    ]
    variables = [f"HOME={home}", f"USER={USER.pw_name}", f"LOGNAME={USER.pw_name}"]
    return ["env", *variables, "unshare", "--mount", "--", "/bin/sh", "-ec", "\n".join(lines), "sh"]


def _opened(directories: list[Path]) -> list[str]:
    """Return commands that mount over inaccessible parents of these directories (such as pytest's) and bind the
    directories back in.
    """
    hidden = sorted({path.resolve() for path in directories if _closed_above(path.resolve())})
    covers = sorted({str(_closed_above(path)) for path in hidden})
    names = [shlex.quote(str(path)) for path in hidden]
    return [
        *(f"exec {number}<{name}" for number, name in enumerate(names, 3)),
        *(f"mount -t tmpfs -o mode=755 cover {shlex.quote(cover)}" for cover in covers),
        *(
            f"mkdir -p {name}; mount --no-canonicalize --bind /proc/self/fd/{number} {name}; exec {number}<&-"
            for number, name in enumerate(names, 3)
        ),
        'cd "$PWD" 2>/dev/null || cd /',
    ]


def _closed_above(path: Path) -> Path | None:
    return next((above for above in reversed(path.parents) if not above.stat().st_mode & stat.S_IXOTH), None)
