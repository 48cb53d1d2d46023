"""The limit on the nesting of JSON from outside.

Python's parser stops only when the C stack is full, which depends on the machine and takes tens of thousands of levels.
Recursive Python code fails much earlier on the result.
"""

from __future__ import annotations

import json
from itertools import accumulate
from typing import Any, Final

from pistage.core import limits

#: Maps opening brackets to 1, and closing ones to -1 as a signed byte.
_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_IRRELEVANT: Final = bytes(byte for byte in range(256) if byte not in b'"[{]}')


class TooDeepError(ValueError):
    """Raised for JSON with too many levels of nesting."""


def bounded_loads(text: str | bytes, *, depth_max: int = limits.JSON_DEPTH_MAX, **options: Any) -> Any:
    """Call `json.loads` with `options`. Raise `TooDeepError` for more than `depth_max` levels of nesting."""
    decoded = text if isinstance(text, str) else text.decode(json.detect_encoding(text), "surrogatepass")
    check_depth(decoded, depth_max)
    return json.loads(decoded, **options)


def check_depth(text: str, depth_max: int = limits.JSON_DEPTH_MAX) -> None:
    """Raise `TooDeepError` if JSON has more than `depth_max` levels. This takes linear time, and checks no syntax."""
    if text.count("[") + text.count("{") <= depth_max:
        return
    unescaped = text.encode("ascii", "replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(_STEPS, _IRRELEVANT)
    pieces = marks.replace(b'""', b"").split(b'"')  # they alternate between the outside and the inside of strings
    steps = memoryview(b"".join(pieces[::2])).cast("b")
    if max(accumulate(steps), default=0) > depth_max:
        raise TooDeepError(f"it is nested deeper than {depth_max} levels")
