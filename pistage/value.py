"""The base classes of values. They are `msgspec.Struct`s, whose classes take far less time to build than dataclasses.

Fields are keyword-only, unless a class says `kw_only=False`. Comparisons and the hash leave out the fields that it
names in `not_compared="one another"`. `asdict` and `astuple` leave inner values as they are; see `codec.to_plain`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache
from inspect import get_annotations
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Final,
    TypeAlias,
    TypeVar,
    dataclass_transform,
)

from msgspec import NODEFAULT, Struct, StructMeta, field
from msgspec.structs import asdict, astuple, fields

if TYPE_CHECKING:
    from dataclasses import replace  # it has the same signature, and mypy checks the names and types of its changes
else:
    from msgspec.structs import replace

__all__ = [
    "Frozen",
    "Hidden",
    "KeywordOnly",
    "Mutable",
    "Tagged",
    "asdict",
    "astuple",
    "default_of",
    "field",
    "fields",
    "replace",
]

_T = TypeVar("_T")
_HIDDEN: Final = object()
_fields_once: Final[Any] = cache(fields)  # it evaluates all annotations

#: The type of a field that holds a secret. `repr` leaves the field out, so that no log or traceback shows it. It
#: must be outermost: `Hidden[str | None]`.
Hidden: TypeAlias = Annotated[_T, _HIDDEN]


def _comparisons(key: Callable[[Any], Any], *, is_ordered: bool) -> dict[str, Any]:
    def by(compare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        return lambda self, other: compare(key(self), key(other)) if type(other) is type(self) else NotImplemented

    names = ("eq", "ne", "lt", "le", "gt", "ge") if is_ordered else ("eq", "ne")
    return {f"__{name}__": by(getattr(operator, name)) for name in names} | {"__hash__": lambda self: hash(key(self))}


class KeywordOnly(StructMeta):
    """Makes `kw_only` the default, which msgspec does not inherit, and adds `not_compared`."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> KeywordOnly:
        options.setdefault("kw_only", True)
        ignored = options.pop("not_compared", "").split()
        made = super().__new__(mcs, name, bases, namespace, **options)
        if ignored:
            key = operator.attrgetter(*(one for one in made.__struct_fields__ if one not in ignored))
            for called, method in _comparisons(key, is_ordered=options.get("order", False)).items():
                setattr(made, called, method)
        return made


class _OfKind(KeywordOnly):
    """Shows the tag as the attribute `kind`, and accepts it as an argument. Keeps `since` as `first_version`."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        tagged = {"kind": options["tag"]} if "tag" in options else {}
        tagged["first_version"] = options.pop("since", 1)
        return super().__new__(mcs, name, bases, namespace | tagged, **options)

    def __call__(cls: Any, *arguments: Any, kind: str | None = None, **named: Any) -> Any:
        if kind is None or kind == cls.__struct_config__.tag:
            return super().__call__(*arguments, **named)
        family = cls if cls.__base__ is Tagged else cls.__base__  # such as `Block`, which has a class for each kind
        for member in family.__subclasses__():
            if member.kind == kind:
                return member(*arguments, **named)
        raise TypeError(f"{cls.__name__} has no kind {kind!r}")


class _DataclassFields:
    """Released classes were dataclasses, so programs may still pass them to the functions of `dataclasses`."""

    def __get__(self, instance: object, kind: type[Struct]) -> Any:
        return dataclass_fields_of(kind)


class _Shown:
    """What both base classes share."""

    __slots__ = ()
    __dataclass_fields__: ClassVar[Any] = _DataclassFields()

    def __repr__(self) -> str:
        shown = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"{type(self).__qualname__}({shown})"

    def __rich_repr__(self: Any) -> list[tuple[str, Any]]:
        return [(name, getattr(self, name)) for name in shown_fields(self.__class__)]


@dataclass_transform(field_specifiers=(field,), kw_only_default=True, frozen_default=True)
class Frozen(_Shown, Struct, metaclass=KeywordOnly, frozen=True):
    """An immutable value. `replace` makes a copy with changes."""


@dataclass_transform(field_specifiers=(field,), kw_only_default=True)
class Mutable(_Shown, Struct, metaclass=KeywordOnly):
    """Fields that their owner changes."""


class Tagged(Frozen, metaclass=_OfKind, tag_field="kind"):
    """A member of a union. `class Ping(Tagged, tag="ping")` is stored and sent with `kind` as its first key."""

    kind: ClassVar[str]
    #: The version of the commands that brought it: `class Ping(Tagged, tag="ping", since=4)`.
    first_version: ClassVar[int]


def default_of(kind: type[Struct], name: str) -> Any:
    """The default of a field; `msgspec.NODEFAULT` if it has none."""
    found = next(one for one in _fields_once(kind) if one.name == name)
    return found.default if found.default_factory is NODEFAULT else found.default_factory()


@cache
def shown_fields(kind: Any) -> tuple[str, ...]:
    """The names of the fields that are not `Hidden`."""
    hints = {name: hint for base in reversed(kind.__mro__) for name, hint in get_annotations(base).items()}
    return tuple(name for name in kind.__struct_fields__ if not _is_hidden(hints[name]))


def _is_hidden(hint: object) -> bool:
    """Annotations are not evaluated: some name what only mypy imports, and `repr` must not fail."""
    return hint.startswith("Hidden[") if isinstance(hint, str) else _HIDDEN in getattr(hint, "__metadata__", ())


@cache
def dataclass_fields_of(kind: type[Struct]) -> dict[str, Any]:
    """Return the `__dataclass_fields__` of a dataclass with the same fields, and with the tag as the field `kind`."""
    import dataclasses  # noqa: PLC0415  # slow to import, and most commands do not need it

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
