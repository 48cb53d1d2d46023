"""Converts the values of options with parser functions: a click parameter type, and a parser that commands share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click


class ParsedParamType(click.ParamType):  # type: ignore[type-arg]  # generic only in the newest click
    """A parameter type that converts its string with `parse`. A ValueError from `parse` becomes a usage error."""

    name = "text"

    def __init__(self, parse: Callable[[str], Any]) -> None:
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def parse_run_limit(value: str, most: int) -> int:
    """Parse a limit of 1 to `most` runs. Raise ValueError for any other value; the caller handles `none` first."""
    digits = value.lstrip("0")
    is_positive_number = digits.isascii() and digits.isdigit()
    # The length is compared first, because `int` rejects very long strings with a message of its own.
    if not is_positive_number or len(digits) > len(str(most)) or int(digits) > most:
        raise ValueError(f"expected a number of runs, 1 to {most:,}, or none; got {value!r}")
    return int(digits)
