"""Versioning of the fields in Raft commands, for clusters whose masters run different releases.

`Since` marks a field with the command version that introduced it, and `versions_in` finds the versions that a value
requires.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from operator import ne
from typing import Annotated, Any

from pistage.value import Frozen, default_of, fields


class Since(Frozen, kw_only=False):
    """A type annotation that marks a field of a Raft command as new in the command version `version`.

    Masters of older releases would ignore the field, so a command that sets the field to a non-default value requires
    that version. With the predicate `is_new`, only the values for which the predicate is true require the version.
    """

    version: int
    is_new: Callable[[Any], bool] | None = None


#: A field of a command that creates or replaces: unless it is empty, the command is refused instead of replacing.
#: Only a retry of the same request has the same key.
CreateKey = Annotated[str, Since(8)]


def versions_in(value: object) -> Iterator[int]:
    """Yield the versions of the Raft command format that a master must support to understand `value`.

    `value` is searched recursively. Each object yields the version that introduced its class, and the version of each
    `Since` field that the object uses.
    """
    inner: list[Any] = [value]
    for one in inner:
        if isinstance(one, Frozen):
            yield getattr(one, "first_version", 1)
            yield from (version for name, version, is_new in _marks_of(one.__class__) if is_new(getattr(one, name)))
            inner += (part for name in one.__struct_fields__ if (part := getattr(one, name)) and type(part) is not str)
        elif isinstance(one, tuple | list | Mapping):
            inner += one.values() if isinstance(one, Mapping) else one


@cache
def _marks_of(kind: Any) -> list[tuple[str, int, Callable[[Any], bool]]]:
    marks = [(one.name, note) for one in fields(kind) for note in getattr(one.type, "__metadata__", ())]
    return [
        (name, mark.version, mark.is_new or partial(ne, default_of(kind, name)))
        for name, mark in marks
        if isinstance(mark, Since)
    ]
