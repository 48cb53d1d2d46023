"""The operating system that masters and agents need. Verbs that only ask a master work on any Unix."""

from __future__ import annotations

import sys

from pistage.errors import Code, PistageError


def refuse_unless_linux() -> None:
    """PistageError `usage` on another system; call it before a master, an agent or a runtime is imported."""
    if not sys.platform.startswith("linux"):
        raise PistageError(
            Code.USAGE,
            f"masters and agents need Linux, and this is {sys.platform}: use --server to connect to a remote cluster",
        )
