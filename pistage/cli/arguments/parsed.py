"""A click parameter type that converts an option's value with a custom parser function."""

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
