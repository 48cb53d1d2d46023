"""Converts artifact names and file globs that contain `${{ }}` expressions, for uploads, downloads and releases.

A string such as `logs-${{ matrix.os }}` consists of "terms": literal text and expressions. The importer can compute a
`KnownTerm`, whose `texts` has one value for each matrix job. `step.scope.jobs` lists the matrix jobs that run the step.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.importers.github.drafts import ActionStep
from pistage.importers.github.expressions import KnownTerm, VariesError

#: The directory of the workspace into which scripts copy the files to upload.
UPLOADS: Final = "_uploads"
WILDCARD: Final = re.compile(r"(?<!\\)[*?\[]")


def has_optional_paths(paths: Sequence[str]) -> bool:
    """Return whether Pistage would require one of an artifact's `paths`, although any other is enough on GitHub.

    Pistage requires each path without a wildcard. The paths are templates, and a leading `!` marks an exclusion.
    """
    included = [re.sub(r"\{\{.{0,500}?\}\}", "", path) for path in paths if not path.startswith("!")]
    return len(included) > 1 and not all(map(WILDCARD.search, included))


def name_pattern_of(step: ActionStep, source: str) -> str:
    """Return `source` with `*` for each expression that is not a constant: `logs-${{ matrix.os }}` gives `logs-*`."""
    pattern = ""
    for term in step.scope.terms(source):
        if isinstance(term, KnownTerm) and step.scope.is_constant(term):
            pattern += term.texts[step.scope.jobs[0]]
        else:
            pattern += "*"
    return pattern


def shell_glob(step: ActionStep, source: str) -> str:
    """Convert a glob with expressions to one shell word."""
    parts = []
    for term in step.scope.terms(source):
        texts = term.texts if isinstance(term, KnownTerm) else {}
        if len(set(texts.values())) == 1:  # the same text in all matrix jobs: escape it, except for its wildcards
            parts.append(re.sub(r"[^\w/.*?\[\]~@+,=-]", r"\\\g<0>", texts[step.scope.jobs[0]]))
        elif any(map(WILDCARD.search, texts.values())):  # the quotes below would disable these wildcards
            raise VariesError(texts)  # the importer then writes one copy of the step for each text
        else:
            parts.append(f'"{step.scope.word(term)}"')
    return "".join(parts)
