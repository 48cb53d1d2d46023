"""The name under which a browser saves output and files."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

_CHARS_MAX: Final = 120
_NOT_IN_NAMES: Final = frozenset('/\\:*?"<>|#%')


def attachment(parts: Iterable[str], ending: str = ".log") -> str:
    """The header Content-Disposition for a file named after these texts, with that `ending`.

    See https://www.rfc-editor.org/rfc/rfc6266: clients that know `filename*` ignore the other name, which is in ASCII.
    """
    kept = ["".join(map(_kept, part)).strip(" .-") for part in parts]
    name = "-".join(filter(None, kept))[:_CHARS_MAX].rstrip(" .-") or "output"
    plain = re.sub(r"[^A-Za-z0-9._]+", "-", name).strip("-") or "output"
    return f"attachment; filename=\"{plain}{ending}\"; filename*=UTF-8''{quote(name, safe='')}{ending}"


def _kept(character: str) -> str:
    # Marks that turn the direction of text around are not printable, either: they could hide how a name ends.
    return character if character.isprintable() and character not in _NOT_IN_NAMES else "-"
