"""The base classes of values. They are `msgspec.Struct`s, whose classes take far less time to build than dataclasses.

Fields are keyword-only, unless a class says `kw_only=False`.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Final,
    TypeAlias,
    TypeVar,
    dataclass_transform,
    get_type_hints,
)

from msgspec import Struct, StructMeta, field
from msgspec.structs import asdict, astuple, fields

if TYPE_CHECKING:
    from dataclasses import replace  # it has the same signature, and mypy checks the names and types of its changes
else:
    from msgspec.structs import replace

__all__ = ["Hidden", "Mutable", "Tagged", "Value", "asdict", "astuple", "field", "fields", "replace"]

_T = TypeVar("_T")
_HIDDEN: Final = object()

#: The type of a field that holds a secret. `repr` leaves the field out, so that no log or traceback shows it.
Hidden: TypeAlias = Annotated[_T, _HIDDEN]


class _KeywordOnly(StructMeta):
    """Makes `kw_only` the default, which msgspec does not inherit."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> _KeywordOnly:
        options.setdefault("kw_only", True)
        return super().__new__(mcs, name, bases, namespace, **options)


class _OfKind(_KeywordOnly):
    """Shows the tag as the attribute `kind`, and accepts it as an argument."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        tagged = {"kind": options["tag"]} if "tag" in options else {}
        return super().__new__(mcs, name, bases, namespace | tagged, **options)

    def __call__(cls: Any, *arguments: Any, kind: str | None = None, **named: Any) -> Any:
        if kind is None or kind == cls.__struct_config__.tag:
            return super().__call__(*arguments, **named)
        for subclass in cls.__subclasses__():
            if getattr(subclass, "kind", None) == kind:
                return subclass(*arguments, **named)
        raise TypeError(f"{cls.__name__} has no kind {kind!r}")


class _DataclassFields:
    """Released classes were dataclasses, so programs may still pass them to the functions of `dataclasses`."""

    def __get__(self, instance: object, kind: type[Struct]) -> Any:
        return import_module("pistage.former.dataclass_fields").fields_of(kind)


class _Shown:
    """What both base classes share."""

    __slots__ = ()
    __dataclass_fields__: ClassVar[Any] = _DataclassFields()

    def __repr__(self: Any) -> str:
        shown = ", ".join(f"{name}={getattr(self, name)!r}" for name in shown_fields(self.__class__))
        return f"{type(self).__qualname__}({shown})"


@dataclass_transform(field_specifiers=(field,), kw_only_default=True, frozen_default=True)
class Value(_Shown, Struct, metaclass=_KeywordOnly, frozen=True):
    """An immutable value. `replace` makes a copy with changes."""


@dataclass_transform(field_specifiers=(field,), kw_only_default=True)
class Mutable(_Shown, Struct, metaclass=_KeywordOnly):
    """Fields that their owner changes."""


class Tagged(Value, metaclass=_OfKind, tag_field="kind"):
    """A member of a union. `class Ping(Tagged, tag="ping")` is stored and sent with `kind` as its first key."""

    kind: ClassVar[str]


@cache
def shown_fields(kind: Any) -> tuple[str, ...]:
    """The names of the fields that are not `Hidden`."""
    hints = get_type_hints(kind, include_extras=True)
    return tuple(name for name in kind.__struct_fields__ if _HIDDEN not in getattr(hints[name], "__metadata__", ()))
