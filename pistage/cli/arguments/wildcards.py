"""Expands wildcards in FILE arguments on Windows, whose shells leave that to each program."""

from __future__ import annotations

lazy import glob

import click

from pistage.platforms import IS_WINDOWS


def expand_wildcards(ctx: click.Context, param: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    """Replace each name that has `*` or `?` with its matches, if there are any. Use this as a click callback."""
    if not IS_WINDOWS:
        return names
    found: list[str] = []
    for name in names:
        pattern = name.replace("[", "[[]")  # escape brackets: unlike `*` and `?`, they may be part of a file name
        matches = sorted(glob.glob(pattern))  # noqa: PTH207 - the pattern may be absolute
        found += matches or [name]
    return tuple(found)
