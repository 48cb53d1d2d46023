"""Decodes JSON like Go's `encoding/json`, which engines use to read images and image authors test against.

Keys match fields case-insensitively. For repeated keys the last value wins, and objects are merged. `null` empties a
list, a mapping or an object whose type hint is `X | None`, and leaves other fields unchanged. Missing fields get their
zero value.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from types import NoneType
from typing import Annotated, Any, Final, get_args, get_origin

from pistage.core.values.json_depth import bounded_loads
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
        return _decode_field(kind, [bounded_loads(content.decode(errors="replace"), object_pairs_hook=tuple)])
    except ValueError:
        raise InvalidValueError("expected JSON") from None


def _decode_field(hint: Any, values: Sequence[object]) -> object:
    """Decode one JSON field as Go's decoder would, for a field of the Python type `hint`.

    A JSON object may repeat a key, so `values` lists every value given for the field's key. As in Go, each value is
    decoded on top of the previous result. In `values`, a JSON object is a tuple of (key, value) pairs.
    """
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin is Annotated:
        inner_hint, *markers = arguments
        return _decode_field(inner_hint, _with_markers_applied(markers, values))
    if NoneType in arguments:  # the hint is `X | None`
        inner_hint = arguments[0]
        # In Go, a null resets a list, a map or a pointer, which discards its earlier values. It has no effect on a
        # string.
        remaining = values if inner_hint is str else _after_last_null(values)
        return _decode_field(inner_hint, remaining) if remaining else None
    non_null = [one for one in values if one is not None]
    objects = [one for one in non_null if isinstance(one, tuple)]
    has_only_objects = len(objects) == len(non_null)  # also true if there are no values
    merged_pairs = [pair for one in objects for pair in one]
    if has_only_objects and isinstance(hint, type) and issubclass(hint, Frozen):
        return _struct(hint, merged_pairs)
    if has_only_objects and origin is dict:
        _key_hint, value_hint = arguments
        return {_text(key): _decode_field(value_hint, [value]) for key, value in merged_pairs}
    # The field is a list or a scalar, or a value has the wrong type. Nothing is merged, and the last value wins.
    last = non_null[-1] if non_null else _ZERO.get(hint)
    if origin in (list, tuple) and isinstance(last, list):
        element_hint = arguments[0]
        return [_decode_field(element_hint, [one]) for one in last]
    return _scalar(last)


def _with_markers_applied(markers: Sequence[object], values: Sequence[object]) -> Sequence[object]:
    if MAY_BE_UNKNOWN in markers:
        values = [0 if one == -1 else one for one in values]
    if OR_ONE in markers:
        values = [[one] if isinstance(one, str) else one for one in values]
    return values


def _after_last_null(values: Sequence[object]) -> Sequence[object]:
    """Return the values that follow the last null, or all values if there is no null."""
    null_positions = [position for position, one in enumerate(values) if one is None]
    return values[null_positions[-1] + 1 :] if null_positions else values


def _scalar(value: object) -> object:
    """Return a value that needs no further decoding. A JSON object becomes `{}`, so that it is not taken for a list."""
    if isinstance(value, str):
        return _text(value)
    return {} if isinstance(value, tuple) else value


def _struct(kind: Any, pairs: Sequence[tuple[str, object]]) -> dict[str, object]:
    """Decode the (key, value) pairs of a JSON object into the fields of the class `kind`, ignoring case."""
    values_by_key: defaultdict[str, list[object]] = defaultdict(list)
    for key, value in pairs:
        # Go's case folding also matches the long s with "s", which `lower` does not.
        values_by_key[key.replace("\N{LATIN SMALL LETTER LONG S}", "s").lower()].append(value)
    return {one.encode_name: _decode_field(one.type, values_by_key[one.encode_name.lower()]) for one in fields(kind)}


def _text(text: str) -> str:
    """Replace unpaired surrogates, as Go does."""
    return _SURROGATE.sub("\N{REPLACEMENT CHARACTER}", text)
