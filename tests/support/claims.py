"""Helpers that check many small cases in one test and report every failure. This is much faster than one test per
case.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import Any


def assert_none(wrong: Iterable[str]) -> None:
    """Assert that `wrong` is empty; otherwise list its items, one per line."""
    found = list(wrong)
    assert not found, "\n".join(["", *found])


def each(
    name: str | tuple[str, ...], values: Sequence[Any], shown: Callable[[Any], object] = repr
) -> Callable[[Any], Any]:
    """Call the decorated test once per value, passed as argument `name`, within one test and with the same fixtures.

    With several names, each value is a tuple. All values are tried, and the failure lists those that failed, formatted
    by `shown`.
    """
    names = (name,) if isinstance(name, str) else name

    def arguments(value: Any) -> dict[str, Any]:
        return dict(zip(names, (value,) if isinstance(name, str) else value, strict=True))

    def decorate(test: Any) -> Any:
        @wraps(test)
        def calls_all(**fixtures: Any) -> None:
            failures = _Failures()
            for value in values:
                with failures.noted(f"{', '.join(names)} {shown(value)}"):
                    test(**fixtures, **arguments(value))
            failures.conclude()

        @wraps(test)
        async def awaits_all(**fixtures: Any) -> None:
            failures = _Failures()
            for value in values:
                with failures.noted(f"{', '.join(names)} {shown(value)}"):
                    await test(**fixtures, **arguments(value))
            failures.conclude()

        made: Any = awaits_all if inspect.iscoroutinefunction(test) else calls_all
        signature = inspect.signature(test)
        # The remaining parameters are fixtures, which pytest reads from the signature.
        made.__signature__ = signature.replace(
            parameters=[p for p in signature.parameters.values() if p.name not in names]
        )
        return made

    return decorate


class _Failures:
    def __init__(self) -> None:
        self._found: dict[str, Exception] = {}

    @contextmanager
    def noted(self, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            error.add_note(what)
            self._found[what] = error

    def conclude(self) -> None:
        if self._found:
            raise ExceptionGroup(f"{len(self._found)} failed: {', '.join(self._found)}", list(self._found.values()))
