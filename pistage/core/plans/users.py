"""The users of steps, as definitions and images write them: USER or USER:GROUP, by name or by number."""

from __future__ import annotations

import re
from typing import Final

_NUMBERS: Final = re.compile(r"([0-9]{1,10})(?::([0-9]{1,10}))?")
_ID_MAX: Final = 2**31 - 1  # the largest that Kubernetes accepts


def is_root(user: str | None) -> bool:
    """Whether it is root, which is the default."""
    return (user or "").partition(":")[0] in {"", "0", "root"}


def numbers_of(user: str) -> tuple[int, int | None] | None:
    """The numbers of the user and of the group, if that is given; None if one of them is a name."""
    found = _NUMBERS.fullmatch(user)
    if found is None or any(int(one) > _ID_MAX for one in found.groups("0")):
        return None
    return int(found[1]), None if found[2] is None else int(found[2])
