"""Rewrites simple regular expressions as string comparisons, which read better in the imported pipeline.

For example, a match of `.git.branch` with `^main$|^release/` becomes a choice of two tests:
`.git.branch == 'main'`, or `.git.branch | starts_with('release/')`.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.importers.conversion import atom, either, literal

#: Matches the source of a regular expression that has no operators, only plain characters and escaped punctuation.
_PLAIN: Final = re.compile(r"(?:\\[^\w\s]|[\w /:@#,-])*")


def as_comparisons(expression: str, source: str, *, ignores_case: bool) -> str | None:
    """Express a match of the regular expression `source` with string comparisons. Return None if that is impossible."""
    subject = atom(expression)
    if ignores_case:  # lowercase both sides, but not escapes such as \S
        source = re.sub(r"(?<!\\)[A-Z]", lambda letter: letter[0].lower(), source)
        subject = f"({subject} | lower)"
    comparisons = []
    for alternative in _alternatives_of(source):
        at_start = alternative.startswith("^") and not alternative.startswith("^.*")
        at_end = alternative.endswith("$") and not alternative.endswith(".*$")
        text = alternative.removeprefix("^").removeprefix(".*").removesuffix("$").removesuffix(".*")
        if not text or not _PLAIN.fullmatch(text):
            return None
        unescaped = re.sub(r"\\(.)", r"\1", text)
        comparisons.append(_comparison(subject, literal(unescaped), at_start=at_start, at_end=at_end))
    return either(comparisons)


def _alternatives_of(source: str) -> list[str]:
    """Split a regular expression at `|`. Anchors around a single group go to each part: `^(a|b)$` is `^a$`, `^b$`."""
    group = re.fullmatch(r"(\^?)\((?:\?:)?([^()]*)\)(\$?)", source)
    if group is None:
        return source.split("|")
    start_anchor, body, end_anchor = group.groups()
    return [f"{start_anchor}{part}{end_anchor}" for part in body.split("|")]


def _comparison(subject: str, text: str, *, at_start: bool, at_end: bool) -> str:
    if at_start and at_end:
        return f"{subject} == {text}"
    if at_start:
        return f"{subject} | starts_with({text})"
    if at_end:
        return f"{subject} | ends_with({text})"
    return f"{text} in {subject}"
