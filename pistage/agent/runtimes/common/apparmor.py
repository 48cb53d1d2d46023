"""Detects AppArmor's restriction of unprivileged user namespaces, which is the default since Ubuntu 24.04.

Under it, an ordinary user has no capabilities in a new user namespace, so the sandbox and rootless `oci` fail.
"""

from __future__ import annotations

import os
from typing import Final

from pistage import platforms

_HINT: Final = (
    "AppArmor restricts user namespaces on this machine: allow them with"
    " `sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0`, or use a Docker engine"
)


def restriction_hint() -> str:
    """Return how to lift the restriction, or "" if it does not apply to this user."""
    try:
        is_on = platforms.APPARMOR_USERNS_SETTING.read_text(encoding="ascii").strip() == "1"
    except OSError:
        return ""
    return _HINT if is_on and os.geteuid() != 0 else ""
