"""Sparse encoding: values as built-in types, without the fields that have their defaults.

Most fields of a plan have their defaults. If those took space, each new pipeline key would shrink the largest pipeline.
Digests and stored rows use the complete form of `codec` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final

from pistage.core import codec
from pistage.value import Frozen, default_of

_NEVER_OMITTED: Final = object()  # the default of a field that is never omitted
_Fields = tuple[tuple[str, object], ...]  # the name of each field, and the value at which it is omitted


def sparse_size(value: Frozen) -> int:
    """Return the size in bytes of `value` as JSON, without any field that has its default."""
    return len(codec.to_json(object, _pruned(value, _defaults_of)).encode())


def to_sparse(value: Frozen) -> Any:
    """Convert `value` like `codec.to_plain`, but omit each field that has an empty default, such as None, 0 or ().

    Every new field has an empty default, so an unused new field takes no space. A field whose default is not empty is
    always written, because the reader may be another release in which that field has a different default.
    """
    return codec.to_plain(object, _pruned(value, _empty_defaults_of))


def _pruned(value: Any, fields_of: Callable[[type[Frozen]], _Fields]) -> Any:
    """Convert `value` recursively to dicts and lists, and omit each field that has the value that `fields_of` gives."""
    if isinstance(value, Frozen):
        # msgspec tells the members of a union apart by a tag, which is stored like a field and is never omitted.
        config = value.__struct_config__
        kept = {} if config.tag_field is None else {config.tag_field: config.tag}
        for name, default in fields_of(type(value)):
            item = getattr(value, name)
            # The types are compared too: 0, 0.0 and False are equal, but differ in JSON.
            differs_from_default = type(item) is not type(default) or item != default
            if differs_from_default:
                # A string has nothing to prune, so the recursive call is saved.
                kept[name] = item if type(item) is str else _pruned(item, fields_of)
        return kept
    if isinstance(value, tuple | list):
        return [_pruned(item, fields_of) for item in value]
    if isinstance(value, Mapping):
        return {key: _pruned(item, fields_of) for key, item in value.items()}
    return value


@cache
def _defaults_of(kind: type[Frozen]) -> _Fields:
    return tuple((name, default_of(kind, name)) for name in kind.__struct_fields__)


@cache
def _empty_defaults_of(kind: type[Frozen]) -> _Fields:
    """Return each field with its default if that is empty, and otherwise with a value that no field can have."""
    return tuple((name, _NEVER_OMITTED if default else default) for name, default in _defaults_of(kind))
