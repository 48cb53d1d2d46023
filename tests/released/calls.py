"""Records the client's call signatures. With a release's Python: `python calls.py >calls-NAME.txt`.

Each line has a function, method or value class, and its parameters: `*` marks keyword-only ones, `=` optional ones.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pistage.client


def calls() -> Iterator[str]:
    for name in pistage.client.__all__:
        found = getattr(pistage.client, name)
        if hasattr(found, "record_fields"):
            yield " ".join([name, *(field + "=" * hasattr(found, field) for field in found.record_fields)])
        elif not hasattr(found, "__total__"):  # a TypedDict accepts any arguments
            yield _line(name, found)
        for member, function in inspect.getmembers(found, inspect.isfunction):
            if not member.startswith("_"):
                yield _line(f"{name}.{member}", function)


def _line(name: str, function: Callable[..., Any]) -> str:
    words = (
        "*" * (one.kind is one.KEYWORD_ONLY) + one.name + "=" * (one.default is not one.empty)
        for one in inspect.signature(function).parameters.values()
        if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
    )
    return " ".join([name, *words])


if __name__ == "__main__":
    print("\n".join(calls()))
