"""Matrix values in the patterns of `paths` and `reuse.paths`, as in `packages/{{ .matrix.name }}`.

A value is literal text. It is escaped, so it can never act as a wildcard or an exclusion.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core.paths.filters import NOT
from pistage.core.paths.patterns import PathPatternError, clean_pattern
from pistage.core.values.nodes import shortened

#: The groups are a name of the matrix and, if its values are mappings, a key.
MATRIX_VALUE: Final = re.compile(r"\{\{ *\.matrix\.(\w+)(?:\.(\w+))? *\}\}")


def has_matrix_values(patterns: Iterable[str]) -> bool:
    return any(map(MATRIX_VALUE.search, patterns))


def pattern_for_job(pattern: str, texts: Mapping[str, str]) -> str:
    """Insert a job's values, as `texts_of` returns them, into a pattern.

    Raise PathPatternError if a value is missing or empty, or if the result is not a path in the repository.
    """

    def escaped(found: re.Match[str]) -> str:
        name = "_".join(filter(None, found.groups()))  # `.matrix.os.name` is stored as `os_name`
        text = texts.get(name)
        if not text:
            raise PathPatternError(f"has no value for {found[0]}", "give every matrix job a single, non-empty value")
        return re.sub(r"[*?[]", r"[\g<0>]", text)  # a wildcard is literal inside a class: `*` becomes `[*]`

    if not MATRIX_VALUE.search(pattern):
        return pattern
    sign = NOT if pattern.startswith(NOT) else ""
    text = MATRIX_VALUE.sub(escaped, pattern.removeprefix(sign))
    try:
        if text.startswith("/"):
            raise PathPatternError("is absolute", "write it from the root of the repository")
        path = clean_pattern(f"./{text}")  # with `./`, a leading `!` is not rejected
    except PathPatternError as error:
        raise PathPatternError(f"becomes {shortened(text)!r}, which {error}", error.hint) from None
    # A leading `!` from a value must be escaped, or it would make an exclusion. Globs have no escape character, and
    # `[!]` would start a negated class. `[z-a!]` matches only `!`, because the reversed range `z-a` is empty.
    return sign + ("**" if path == "." else re.sub("^!", "[z-a!]", path))
