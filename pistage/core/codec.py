"""Converts values to plain ones (dict, list, str, int, float, bool, bytes, None) and JSON, and back.

Values are validated when they are read. They are written by their own class, so `kind` only documents what is written.
"""

from __future__ import annotations

import json
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from pistage.errors import Code, PistageError
from pistage.value import Tagged

# Made once: json.dumps makes a new encoder for each call with options. Not msgspec's, which writes 1e-05 as 1e-5.
_CANONICAL = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False)


def to_plain(kind: Any, value: Any) -> Any:
    """`value` as plain values; `bytes` stay bytes."""
    return msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=_as_builtin)


def from_plain(kind: Any, plain: Any) -> Any:
    """The instance of `kind` that `plain` describes; PistageError `invalid` names the first field that is wrong."""
    try:
        return msgspec.convert(plain, _readable(kind), strict=False)
    except (msgspec.ValidationError, RecursionError) as error:
        raise _refusal(kind, error) from None


def to_json(kind: Any, value: Any) -> str:
    """`value` as canonical JSON: the same value gives the same text on every machine."""
    return canonical_json(to_plain(kind, value))


def canonical_json(plain: object) -> str:
    """Plain values as JSON without spaces, keys sorted."""
    return _CANONICAL.encode(plain)


def to_jsonable(kind: Any, value: Any) -> Any:
    """`value` as plain values that JSON gives back the same: with lists for tuples."""
    return json.loads(json.dumps(to_plain(kind, value)))


def from_json(kind: Any, text: str | bytes) -> Any:
    """Read what `to_json` wrote; PistageError `internal` if it is not valid any more."""
    try:
        return msgspec.json.decode(text, type=_readable(kind), strict=False)
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:  # also if it is not UTF-8, or no text
        raise _refusal(kind, error, Code.INTERNAL) from None


def from_json_or_none(kind: Any, text: str | bytes) -> Any:
    """Like `from_json`, but None if the text is invalid: one damaged row must not affect others."""
    try:
        return from_json(kind, text)
    except PistageError:
        return None


def _readable(kind: Any) -> Any:
    """A class with a subclass for each kind is read as their union."""
    is_family = isinstance(kind, type(Tagged)) and not hasattr(kind, "kind")
    return reduce(or_, kind.__subclasses__()) if is_family else kind


def _as_builtin(value: object) -> object:
    """msgspec itself takes no subclass of these types."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    raise TypeError(f"a {type(value).__name__} cannot be stored or sent")


def _refusal(kind: Any, error: Exception, code: Code = Code.INVALID) -> PistageError:
    problem, _, path = str(error).partition(" - at `$")
    where = path.removesuffix("`").removeprefix(".") or "the value"
    return PistageError(code, f"not a valid {getattr(kind, '__name__', 'value')}: {where}: {problem[:200]}")
