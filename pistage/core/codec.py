"""Converts dataclasses to plain values (dict, list, str, int, float, bool, bytes, None) and JSON, and back.

Values are validated when they are read.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any

from pydantic import TypeAdapter, ValidationError

from pistage.errors import Code, PistageError

# Made once: json.dumps makes a new encoder for each call with options.
_CANONICAL = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False)


@cache
def _adapter(kind: Any) -> TypeAdapter[Any]:
    """Built at the first use of `kind`: a process converts few of the classes that it imports."""
    return TypeAdapter(kind)


def to_plain(kind: Any, value: Any) -> Any:
    """`value`, an instance of `kind` (a dataclass or a union of them), as plain values; `bytes` stay bytes."""
    return _adapter(kind).serializer.to_python(value, mode="python")


def to_plain_without(kind: Any, value: Any, field: str) -> Any:
    """The same, without one field."""
    return _adapter(kind).serializer.to_python(value, mode="python", exclude={field})


def from_plain(kind: Any, plain: Any) -> Any:
    """The instance of `kind` that `plain` describes; PistageError `invalid` names the first field that is wrong."""
    try:
        return _adapter(kind).validator.validate_python(plain)
    except ValidationError as error:
        raise _refusal(kind, error) from None


def to_json(kind: Any, value: Any) -> str:
    """`value` as canonical JSON: the same value gives the same text on every machine."""
    return canonical_json(_adapter(kind).serializer.to_python(value, mode="json"))


def canonical_json(plain: object) -> str:
    """Plain values as JSON without spaces, keys sorted."""
    return _CANONICAL.encode(plain)


def to_jsonable(kind: Any, value: Any) -> Any:
    """`value` as plain values that JSON can hold."""
    return _adapter(kind).serializer.to_python(value, mode="json")


def from_json(kind: Any, text: str | bytes) -> Any:
    """Read what `to_json` wrote; PistageError `internal` if it is not valid any more."""
    try:
        return _adapter(kind).validator.validate_json(text)
    except ValidationError as error:
        raise _refusal(kind, error, Code.INTERNAL) from None


def from_json_or_none(kind: Any, text: str | bytes) -> Any:
    """Like `from_json`, but None if the text is invalid: one damaged row must not affect others."""
    try:
        return from_json(kind, text)
    except PistageError:
        return None


def _refusal(kind: Any, error: ValidationError, code: Code = Code.INVALID) -> PistageError:
    first = error.errors(include_url=False, include_input=False)[0]
    where = ".".join(str(part) for part in first["loc"]) or "the value"
    name = getattr(kind, "__name__", str(kind))
    return PistageError(code, f"not a valid {name}: {where}: {first['msg']}")
