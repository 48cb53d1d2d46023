"""Expands wildcards in FILE arguments on Windows, whose shells leave that to each program."""

from __future__ import annotations

import click

from pistage.platforms import IS_WINDOWS


def expand_wildcards(ctx: click.Context, param: click.Parameter, names: tuple[str, ...]) -> tuple[str, ...]:
    """Replace each name that has `*` or `?` with its matches, if there are any. Use this as a click callback."""
    if not IS_WINDOWS:
        return names
    import glob

    found: list[str] = []
    for name in names:  # unlike `*` and `?`, a bracket may be part of a file name
        found += sorted(glob.glob(name.replace("[", "[[]"))) or [name]  # noqa: PTH207 - the pattern may be absolute
    return tuple(found)
