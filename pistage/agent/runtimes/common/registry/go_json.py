"""Decodes JSON like Go's `encoding/json`, which engines use to read images and image authors test against.

Keys match fields case-insensitively. For repeated keys the last value wins, and objects are merged. `null` empties a
list, a mapping or an optional object, and leaves other fields unchanged. Missing fields get their zero value.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from types import NoneType
from typing import Annotated, Any, Final, get_args, get_origin

from pistage.validation import InvalidValueError
from pistage.value import Frozen, fields

#: An `Annotated` marker: a single string is accepted as a list with one element.
OR_ONE: Final = object()
#: An `Annotated` marker: -1, which Go programs write for an unknown number, is read as 0.
MAY_BE_UNKNOWN: Final = object()
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")
_ZERO: Final[dict[object, object]] = {str: "", int: 0}


def decode_for(kind: object, content: bytes) -> object:
    """Decode JSON as Go would, into plain values whose keys match the fields of the class `kind`.

    Types are not checked here, so pass the result to `validated`. Raises InvalidValueError for invalid JSON.
    """
    try:
        return _shaped(kind, [json.loads(content.decode(errors="replace"), object_pairs_hook=tuple)])
    except (ValueError, RecursionError):
        raise InvalidValueError("expected JSON") from None


def _shaped(hint: Any, values: Sequence[object]) -> object:
    """Decode one JSON field as Go's decoder would, for a field of the Python type `hint`.

    A JSON object may repeat a key, so `values` lists every value given for the field's key. As in Go, each value is
    decoded on top of the previous result. In `values`, a JSON object is a tuple of (key, value) pairs.
    """
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin is Annotated:
        if MAY_BE_UNKNOWN in parts:
            values = [0 if one == -1 else one for one in values]
        if OR_ONE in parts:
            values = [[one] if isinstance(one, str) else one for one in values]
        return _shaped(parts[0], values)
    if NoneType in parts:
        if parts[0] is not str:  # a null discards the earlier values, except those of a string
            last_null = max((at for at, one in enumerate(values) if one is None), default=-1)
            values = values[last_null + 1 :]
        return _shaped(parts[0], values) if values else None
    given = [one for one in values if one is not None]
    objects = [one for one in given if isinstance(one, tuple)]
    if len(objects) == len(given):
        pairs = [pair for one in objects for pair in one]
        if isinstance(hint, type) and issubclass(hint, Frozen):
            return _struct(hint, pairs)
        if origin is dict:
            return {_text(key): _shaped(parts[1], [value]) for key, value in pairs}
    last = given[-1] if given else _ZERO.get(hint)
    if origin in (list, tuple) and isinstance(last, list):
        return [_shaped(parts[0], [one]) for one in last]
    return _scalar(last)


def _scalar(value: object) -> object:
    if isinstance(value, str):
        return _text(value)
    return {} if isinstance(value, tuple) else value


def _struct(kind: Any, pairs: Sequence[tuple[str, object]]) -> dict[str, object]:
    given: defaultdict[str, list[object]] = defaultdict(list)
    for key, value in pairs:
        given[key.replace("\N{LATIN SMALL LETTER LONG S}", "s").lower()].append(value)
    return {one.encode_name: _shaped(one.type, given[one.encode_name.lower()]) for one in fields(kind)}


def _text(text: str) -> str:
    return _SURROGATE.sub("\N{REPLACEMENT CHARACTER}", text)
