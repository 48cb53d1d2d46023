"""The platform check: masters and agents need Linux, while commands that only contact a master work on any Unix."""

from __future__ import annotations

import sys

from pistage.errors import Code, PistageError


def refuse_unless_linux() -> None:
    """Raise PistageError `usage` unless this is Linux. Call this before importing a master, an agent or a runtime."""
    if not sys.platform.startswith("linux"):
        raise PistageError(
            Code.USAGE,
            f"masters and agents need Linux, and this is {sys.platform}: use --server to connect to a remote cluster",
        )
