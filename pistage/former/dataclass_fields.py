"""Describes a Struct as `dataclasses.replace`, `asdict`, `astuple` and `fields` expect it."""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import Any

from msgspec import NODEFAULT, Struct

from pistage.value import fields, shown_fields


@cache
def fields_of(kind: type[Struct]) -> dict[str, dataclasses.Field[Any]]:
    """The `__dataclass_fields__` of a dataclass with the same fields, and with the tag as the field `kind`."""
    tag = kind.__struct_config__.tag
    described: list[Any] = [("kind", str, dataclasses.field(default=tag))] if tag is not None else []
    try:
        for one in fields(kind):
            given = {"default": one.default, "default_factory": one.default_factory}
            defaults: Any = {key: value for key, value in given.items() if value is not NODEFAULT}
            described.append((one.name, one.type, dataclasses.field(repr=one.name in shown_fields(kind), **defaults)))
    except NameError:  # a type that only mypy imports
        described += kind.__struct_fields__
    like = dataclasses.make_dataclass(kind.__name__, described, kw_only=True)
    return {one.name: one for one in dataclasses.fields(like)}
