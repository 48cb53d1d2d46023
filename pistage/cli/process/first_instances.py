"""The first instances of a dataclass, made without compiling its `__init__`: of most classes a process makes few."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field
from typing import Any, Final

FIRST_INSTANCES: Final = 100


def first_init(cls: type, *, is_keyword_only: bool, real: Callable[[], Callable[..., None]]) -> Callable[..., None]:
    """An `__init__` for the class that `cls` declares. Wrong calls, and all after the first ones, go to `real()`."""
    declared = {name: vars(cls).get(name, MISSING) for name in getattr(cls, "__annotations__", {})}
    is_plain = all(one.init and one.kw_only is MISSING for one in declared.values() if isinstance(one, Field))
    left = iter(range(FIRST_INSTANCES if is_plain else 0))

    def init(self: Any, /, *placed: Any, **named: Any) -> None:
        is_first = next(left, None) is not None and not (placed and is_keyword_only)
        if not is_first or (values := _values(declared, placed, named)) is None:
            real()(self, *placed, **named)
            return
        for name, value in values.items():
            object.__setattr__(self, name, value)
        if hasattr(cls, "__post_init__"):
            self.__post_init__()

    return init


def _values(declared: Mapping[str, Any], placed: tuple[Any, ...], named: dict[str, Any]) -> dict[str, Any] | None:
    """The value of each field; None if one is missing, unknown or given twice."""
    values = dict(zip(declared, placed, strict=False)) | named
    if len(values) < len(placed) + len(named) or not values.keys() <= declared.keys():
        return None
    for name, default in declared.items():
        if name not in values:
            values[name] = _default_of(default) if isinstance(default, Field) else default
    return None if any(value is MISSING for value in values.values()) else values


def _default_of(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()
