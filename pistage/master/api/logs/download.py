"""Builds the file names under which browsers save downloaded logs and artifacts."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

_CHARS_MAX: Final = 120
_NOT_IN_NAMES: Final = frozenset('/\\:*?"<>|#%')


def attachment(parts: Iterable[str], ending: str = ".log") -> str:
    """Return a Content-Disposition header for a file whose name is built from `parts` and `ending`.

    See https://www.rfc-editor.org/rfc/rfc6266: clients that support `filename*` ignore the ASCII fallback name.
    """
    safe_parts = ["".join(map(_safe_character, part)).strip(" .-") for part in parts]
    joined = "-".join(part for part in safe_parts if part)
    name = joined[:_CHARS_MAX].rstrip(" .-") or "output"
    ascii_name = re.sub(r"[^A-Za-z0-9._]+", "-", name).strip("-") or "output"
    return f"attachment; filename=\"{ascii_name}{ending}\"; filename*=UTF-8''{quote(name, safe='')}{ending}"


def _safe_character(character: str) -> str:
    # Bidirectional control characters also count as unprintable. They could disguise the file extension.
    return character if character.isprintable() and character not in _NOT_IN_NAMES else "-"
