"""Dataclasses that are finished when they are first used: a process uses a fourth of those that it imports.

Such a class has its slots and its own methods at once, and can make its `first_instances`. `dataclasses` adds the rest
when something asks for it.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from pistage.cli.process.first_instances import first_init
from pistage.cli.process.late_methods import late_methods

_MARKS: Final = ("ClassVar", "InitVar", "KW_ONLY")  # annotations of something else than a field


@contextmanager
def late_classes() -> Iterator[None]:
    """Postpone the work of `dataclasses.dataclass` for slotted classes without bases that are defined in this block."""
    decorate: Any = dataclasses.dataclass

    def dataclass(cls: type | None = None, /, **options: Any) -> Any:
        if cls is None:
            return lambda cls: dataclass(cls, **options)
        return _late_class(cls, decorate, options) if _can_wait(cls, options) else decorate(cls, **options)

    dataclasses.dataclass = dataclass
    try:
        yield
    finally:
        dataclasses.dataclass = decorate


def _can_wait(cls: type, options: dict[str, Any]) -> bool:
    kinds = getattr(cls, "__annotations__", {}).values()
    return (
        bool(options.get("slots"))
        and options.keys() <= {"slots", "frozen", "kw_only", "eq"}
        and "__init__" not in vars(cls)
        and cls.__bases__ == (object,)
        and type(cls) is type
        and all(isinstance(kind, str) and not any(mark in kind for mark in _MARKS) for kind in kinds)
    )


def _late_class(cls: type, decorate: Any, options: dict[str, Any]) -> type:
    fields = getattr(cls, "__annotations__", {})
    own = {name: value for name, value in vars(cls).items() if name not in fields}
    del own["__dict__"], own["__weakref__"]
    if own.get("__hash__", True) is None:  # set by Python because the class has an __eq__
        del own["__hash__"]
    added: dict[str, Any] = {}

    def real_init() -> Any:
        _finish(late)
        setattr(late, "__init__", added["__init__"])  # noqa: B010 - types forbid the assignment
        return added["__init__"]

    def finish() -> None:
        with late_methods():
            added.update(vars(decorate(cls, **options)))
        for name, value in added.items():
            if name not in own and name not in fields and name not in {"__slots__", "__init__"}:
                setattr(late, name, value)
        for name in stubs.keys() - added.keys():
            delattr(late, name)

    stubs = _FROZEN_STUBS if options.get("frozen") else _STUBS
    init = first_init(cls, is_keyword_only=options.get("kw_only", False), real=real_init)
    shape = {"__init__": init, "__slots__": tuple(fields), "__qualname__": cls.__qualname__}
    late = type(cls.__name__, (object,), stubs | own | shape)
    _unfinished[late] = finish
    return late


_unfinished: Final[dict[type, Callable[[], None]]] = {}
_lock: Final = threading.RLock()


def _finish(kind: type) -> None:
    """Finish the class of which `kind` is one, unless another thread has."""
    with _lock:
        for one in kind.__mro__:
            if one in _unfinished:
                _unfinished[one]()
                del _unfinished[one]


def _stub(name: str) -> Callable[..., Any]:
    def method(self: Any, /, *given: Any, **named: Any) -> Any:
        _finish(type(self))
        return getattr(type(self), name)(self, *given, **named)

    return method


class _LateAttribute:
    """An attribute of the class that its fields decide."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        _finish(owner)
        return getattr(owner, self._name)


_STUBS: Final[dict[str, Any]] = {
    **{name: _stub(name) for name in ("__repr__", "__eq__", "__hash__", "__getstate__", "__setstate__")},
    **{name: _LateAttribute(name) for name in ("__dataclass_fields__", "__dataclass_params__", "__match_args__")},
    "__replace__": _LateAttribute("__replace__"),  # of Python 3.13
}
_FROZEN_STUBS: Final = _STUBS | {name: _stub(name) for name in ("__setattr__", "__delattr__")}
