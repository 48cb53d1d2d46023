"""Rules that are for some branches and tags of a repository: those of secrets, and `after`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.paths.selection import fits_whole
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS

_KINDS: Final = {BRANCHES: "branch", TAGS: "tag", PULL_REQUESTS: "pull request"}
#: How a pattern is written, for hints.
REF_PATTERNS: Final = "write a name such as main, or a pattern such as release/* or v*"


def is_among(ref: str, branches: Sequence[str], tags: Sequence[str]) -> bool:
    """Whether a ref is a branch or a tag that fits one of their patterns. A pull request is neither."""
    kinds = ((BRANCHES, branches), (TAGS, tags))
    return any(ref.startswith(kind) and fits_whole(patterns, ref.removeprefix(kind)) for kind, patterns in kinds)


def is_ref_pattern(text: str) -> bool:
    """Whether a text can be the pattern of branches or tags. None excludes, and none begins with `refs/`."""
    is_word = 0 < len(text) <= limits.NAME_CHARS_MAX and text.isprintable() and " " not in text
    return is_word and all(text.split("/")) and not text.startswith(("!", "refs/"))


def ref_text(ref: str) -> str:
    """A ref in words: "branch main", "tag v1", "pull request 7"."""
    return next((f"{word} {ref.removeprefix(kind)}" for kind, word in _KINDS.items() if ref.startswith(kind)), ref)


def refs_text(branches: Sequence[str], tags: Sequence[str]) -> str:
    """Patterns in words: "branch main or tag v*"."""
    return " or ".join([*(f"branch {one}" for one in branches), *(f"tag {one}" for one in tags)])
