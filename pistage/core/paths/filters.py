"""Gitignore-style filter lists of glob patterns: `!` excludes, and the last matching pattern wins."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

from pistage.core.bounded_cache import compile_regex
from pistage.core.paths.selection import Selection, expression_of

NOT: Final = "!"


def expression_of_list(patterns: Sequence[str], *, is_whole: bool = False) -> re.Pattern[str]:
    """Compile a list of globs with `!` exclusions to one regular expression, to be used with `fullmatch`.

    The last glob that matches a path decides. If the list starts with an exclusion, all other paths are included.
    """
    # Start with an expression that matches everything or nothing. Each glob then overrides the expression so far.
    text = ".*" if patterns[0].startswith(NOT) else "(?!)"
    for one in patterns:
        own = expression_of(one.removeprefix(NOT), is_whole=is_whole).pattern
        # An exclusion means "not this glob, and the earlier ones". An inclusion means "this glob, or the earlier ones".
        text = rf"(?!{own}\Z)(?:{text})" if one.startswith(NOT) else f"{own}|{text}"
    return compile_regex(text, re.DOTALL)


def reached_submodules(patterns: Sequence[str], submodules: Sequence[str]) -> list[str]:
    """Return the submodules that may contain a file that matches `patterns`, a list of globs with `!` exclusions."""
    if not submodules:
        return []
    passes = expression_of_list(patterns).fullmatch
    wanted = Selection(one for one in patterns if not one.startswith(NOT))
    # Only the exclusions at the end are certain, since a later pattern can include a file again.
    final_exclusions = takewhile(lambda one: one.startswith(NOT), reversed(patterns))
    unwanted = Selection(one.removeprefix(NOT) for one in final_exclusions)

    def is_reached(path: str) -> bool:
        """Return whether the submodule matches as a whole, or may contain a wanted file and is not excluded."""
        return bool(passes(path)) or (wanted.enters(path) and not unwanted.takes(path))

    return [path for path in submodules if is_reached(path)]
