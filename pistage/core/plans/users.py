"""Parsing of the container user of a step, as pipeline files and images give it: USER or USER:GROUP.

Each part is a name or a number.
"""

from __future__ import annotations

import re
from typing import Final

_NUMBERS: Final = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")
_ID_MAX: Final = 2**31 - 1  # the largest that Kubernetes accepts


def is_root(user: str | None) -> bool:
    """Return whether `user` is root, which is the default."""
    return (user or "").partition(":")[0] in {"", "0", "root"}


def numbers_of(user: str) -> tuple[int, int | None] | None:
    """Return the numeric user ID and the optional group ID, or None if either is a name or too large."""
    found = _NUMBERS.fullmatch(user)
    if found is None or any(int(one) > _ID_MAX for one in found.groups(default="0")):
        return None
    group_id = None if found[2] is None else int(found[2])
    return int(found[1]), group_id
