"""Serialization of value objects to and from JSON and built-in types (dict, list, str, int, float, bool, bytes, None).

Values are validated when they are decoded. Encoding depends only on the value's own class, so the `kind` argument of
the encoders merely documents the type.
"""

from __future__ import annotations

import json
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from pistage.errors import Code, PistageError
from pistage.value import Tagged

# Shared because `json.dumps` creates a new encoder for each call with options. msgspec's encoder is not used because it
# writes 1e-05 as 1e-5.
_CANONICAL = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False)


def to_plain(kind: Any, value: Any) -> Any:
    """Convert `value` to built-in types. `bytes` values are left as bytes."""
    return msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=_as_builtin)


def from_plain(kind: Any, plain: Any) -> Any:
    """Convert built-in types to an instance of `kind`. Raise an `invalid` error that names the first invalid field."""
    try:
        return msgspec.convert(plain, _readable(kind), strict=False)
    except (msgspec.ValidationError, RecursionError) as error:
        raise _refusal(kind, error) from None


def to_json(kind: Any, value: Any) -> str:
    """Encode `value` as canonical JSON, which is identical for equal values on every machine."""
    return canonical_json(to_plain(kind, value))


def canonical_json(plain: object) -> str:
    """Encode built-in types as JSON with sorted keys and no spaces."""
    return _CANONICAL.encode(plain)


def to_jsonable(kind: Any, value: Any) -> Any:
    """Convert `value` to built-in types that survive a JSON round trip unchanged, with lists instead of tuples."""
    return json.loads(json.dumps(to_plain(kind, value)))


def from_json(kind: Any, text: str | bytes) -> Any:
    """Decode JSON that `to_json` produced. Raise an `internal` error if it is invalid."""
    try:
        return msgspec.json.decode(text, type=_readable(kind), strict=False)
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:  # also bad UTF-8, or not a string
        raise _refusal(kind, error, Code.INTERNAL) from None


def from_json_or_none(kind: Any, text: str | bytes) -> Any:
    """Decode JSON like `from_json`, but return None if it is invalid, so that a corrupt row affects no others."""
    try:
        return from_json(kind, text)
    except PistageError:
        return None


def _readable(kind: Any) -> Any:
    """Return the type that the JSON decoder needs in order to decode a value of the class `kind`.

    If `kind` is the base class of a tagged union, the result is the union of its subclasses, so that the tag can select
    a subclass. Any other type is returned unchanged.
    """
    # A subclass of `Tagged` that declares a tag stores that tag in an attribute named "kind". A base class has no tag.
    is_union_base = isinstance(kind, type(Tagged)) and not hasattr(kind, "kind")
    if is_union_base:
        return reduce(or_, kind.__subclasses__())  # First | Second | …
    return kind


def _as_builtin(value: object) -> object:
    """Convert an instance of a subclass of str, int or float to its base type, which msgspec requires."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    raise TypeError(f"a {type(value).__name__} cannot be stored or sent")


def _refusal(kind: Any, error: Exception, code: Code = Code.INVALID) -> PistageError:
    """Rephrase an error of msgspec, which has the form "Expected `int`, got `str` - at `$.tasks[0].retry`"."""
    problem, _, path = str(error).partition(" - at `$")
    where = path.removesuffix("`").removeprefix(".") or "the value"
    return PistageError(code, f"not a valid {getattr(kind, '__name__', 'value')}: {where}: {problem[:200]}")
