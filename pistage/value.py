"""Base classes for value objects.

They are built on `msgspec.Struct`, because its classes are much faster to create than dataclasses.

Fields are keyword-only unless a class sets `kw_only=False`. The class option `not_compared` takes field names,
separated by spaces, and excludes these fields from comparisons and the hash. `asdict` and `astuple` do not convert
nested values; use `codec.to_plain` for that.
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
lazy import dataclasses

from msgspec import NODEFAULT, Struct, StructMeta, field
from msgspec.structs import asdict, astuple, fields

if TYPE_CHECKING:
    from dataclasses import replace  # same signature, and mypy checks the names and types of its arguments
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
    "fields_of",
    "replace",
]

_T = TypeVar("_T")
_HIDDEN: Final = object()
#: Returns the fields of a class. It is cached because `fields` evaluates all annotations on each call.
fields_of: Final[Any] = cache(fields)

#: Marks a field that holds a secret. `repr` omits the field, so that it appears in no log or traceback. `Hidden` must
#: be the outermost type: `Hidden[str | None]`.
Hidden: TypeAlias = Annotated[_T, _HIDDEN]  # noqa: UP040 - a `type` alias would conceal the marker from `_is_hidden`


def _comparisons(key: Callable[[Any], Any], *, is_ordered: bool) -> dict[str, Any]:
    """Build methods such as `__eq__` and `__hash__`, by name, that compare objects of one class by `key` alone."""

    def method_using(compare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        return lambda self, other: compare(key(self), key(other)) if type(other) is type(self) else NotImplemented

    names = ("eq", "ne", "lt", "le", "gt", "ge") if is_ordered else ("eq", "ne")
    methods: dict[str, Any] = {f"__{name}__": method_using(getattr(operator, name)) for name in names}
    methods["__hash__"] = lambda self: hash(key(self))
    return methods


class KeywordOnly(StructMeta):
    """Metaclass for msgspec-based value classes that makes their fields keyword-only by default.

    A metaclass is needed because msgspec does not inherit the option `kw_only` from a base class.

    The metaclass also adds the class option `not_compared`, which excludes the named fields from comparisons.
    """

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> KeywordOnly:
        options.setdefault("kw_only", True)
        ignored = options.pop("not_compared", "").split()
        made = super().__new__(mcs, name, bases, namespace, **options)
        if ignored:
            key = operator.attrgetter(*(one for one in made.__struct_fields__ if one not in ignored))
            for method_name, method in _comparisons(key, is_ordered=options.get("order", False)).items():
                setattr(made, method_name, method)
        return made


class _OfKind(KeywordOnly):
    """Metaclass of `Tagged`, the base class for the variants of a tagged union, such as protocol messages.

    The metaclass stores each class's tag in the attribute `kind`. Passing `kind=...` to a constructor creates the
    variant with that tag, even if it is another class: if `Ping` and `Pong` are subclasses of `Message`, both
    `Message(kind="pong")` and `Ping(kind="pong")` return a `Pong`.

    The class option `since` is the version that introduced the variant, and is stored in the attribute `first_version`.
    """

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **options: Any) -> Any:
        tagged = {"kind": options["tag"]} if "tag" in options else {}
        tagged["first_version"] = options.pop("since", 1)
        return super().__new__(mcs, name, bases, namespace | tagged, **options)

    def __call__(cls: Any, *arguments: Any, kind: str | None = None, **named: Any) -> Any:
        if kind is None or kind == cls.__struct_config__.tag:
            return super().__call__(*arguments, **named)
        # The base class whose subclasses are the possible kinds: `Message` in the example above.
        family = cls if cls.__base__ is Tagged else cls.__base__
        for member in family.__subclasses__():
            if member.kind == kind:
                return member(*arguments, **named)
        raise TypeError(f"{cls.__name__} has no kind {kind!r}")


class _DataclassFields:
    """Descriptor that lets the functions of `dataclasses` accept value objects, which were dataclasses in earlier
    releases.
    """

    def __get__(self, instance: object, kind: type[Struct]) -> Any:
        return dataclass_fields_of(kind)


class _Shown:
    """Mixin that gives the value classes `Frozen` and `Mutable` a `repr` that omits secret fields.

    The mixin also lets functions such as `dataclasses.fields` treat these classes as dataclasses.
    """

    __slots__ = ()
    __dataclass_fields__: ClassVar[Any] = _DataclassFields()

    def __repr__(self) -> str:
        shown = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"{type(self).__qualname__}({shown})"

    def __rich_repr__(self: Any) -> list[tuple[str, Any]]:
        return [(name, getattr(self, name)) for name in shown_fields(self.__class__)]


@dataclass_transform(field_specifiers=(field,), kw_only_default=True, frozen_default=True)
class Frozen(_Shown, Struct, metaclass=KeywordOnly, frozen=True):
    """Base class of immutable value objects. Use `replace` to make a modified copy."""


@dataclass_transform(field_specifiers=(field,), kw_only_default=True)
class Mutable(_Shown, Struct, metaclass=KeywordOnly):
    """Base class of value objects whose fields can be modified in place."""


class Tagged(Frozen, metaclass=_OfKind, tag_field="kind"):
    """Base class for the members of a tagged union.

    `class Ping(Tagged, tag="ping")` is serialized with `"kind": "ping"` as its first key.
    """

    kind: ClassVar[str]
    #: The Raft command version that introduced the class: `class Ping(Tagged, tag="ping", since=4)`.
    first_version: ClassVar[int]


def default_of(kind: type[Struct], name: str) -> Any:
    """Return the default value of a field, or `msgspec.NODEFAULT` if it has none."""
    found = next(one for one in fields_of(kind) if one.name == name)
    return found.default if found.default_factory is NODEFAULT else found.default_factory()


@cache
def shown_fields(kind: Any) -> tuple[str, ...]:
    """Return the field names of the class `kind` that `repr` may show: all except secrets marked `Hidden`."""
    hints = {name: hint for base in reversed(kind.__mro__) for name, hint in get_annotations(base).items()}
    return tuple(name for name in kind.__struct_fields__ if not _is_hidden(hints[name]))


def _is_hidden(hint: object) -> bool:
    """Return whether a field's type annotation is `Hidden[...]`, which marks a secret that `repr` must omit.

    A string annotation is not evaluated, because it may use names that are only imported for mypy, and `repr` must not
    fail.
    """
    return hint.startswith("Hidden[") if isinstance(hint, str) else _HIDDEN in getattr(hint, "__metadata__", ())


@cache
def dataclass_fields_of(kind: type[Struct]) -> dict[str, Any]:
    """Build `__dataclass_fields__` for a msgspec struct class, so that the `dataclasses` module can treat it as a
    dataclass.

    The struct's tag, if it has one, appears as a field named `kind`.
    """
    tag = kind.__struct_config__.tag
    described: list[Any] = []  # for `make_dataclass`: each field as (name, type, options), or only its name
    if tag is not None:
        described.append(("kind", str, dataclasses.field(default=tag)))
    try:
        for one in fields(kind):
            given = {"default": one.default, "default_factory": one.default_factory}
            defaults: Any = {key: value for key, value in given.items() if value is not NODEFAULT}
            is_shown = one.name in shown_fields(kind)
            described.append((one.name, one.type, dataclasses.field(repr=is_shown, **defaults)))
    except NameError:  # an annotation uses a type that is only imported for mypy
        described += kind.__struct_fields__
    equivalent = dataclasses.make_dataclass(kind.__name__, described, kw_only=True)
    return {one.name: one for one in dataclasses.fields(equivalent)}
