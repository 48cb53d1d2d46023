"""Branch and tag patterns, as used in the rules of bound secrets and in `after` triggers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core import limits
from pistage.core.paths.selection import matches_in_full
from pistage.core.plans.git import BRANCHES, PULL_REQUESTS, TAGS

_KINDS: Final = {BRANCHES: "branch", TAGS: "tag", PULL_REQUESTS: "pull request"}
#: The hint for an invalid branch or tag pattern.
REF_PATTERNS: Final = "write a name such as main, or a pattern such as release/* or v*"


def is_among(ref: str, branches: Sequence[str], tags: Sequence[str]) -> bool:
    """Return whether `ref` matches one of the branch or tag patterns. A pull request never matches."""
    kinds = ((BRANCHES, branches), (TAGS, tags))
    return any(ref.startswith(kind) and matches_in_full(patterns, ref.removeprefix(kind)) for kind, patterns in kinds)


def is_ref_pattern(text: str) -> bool:
    """Return whether `text` is a valid branch or tag pattern. It must not start with `!` or `refs/`."""
    is_word = 0 < len(text) <= limits.NAME_CHARS_MAX and text.isprintable() and " " not in text
    return is_word and all(text.split("/")) and not text.startswith(("!", "refs/"))


def ref_text(ref: str) -> str:
    """Describe a ref for users: "branch main", "tag v1" or "pull request 7"."""
    for prefix, word in _KINDS.items():
        if ref.startswith(prefix):
            return f"{word} {ref.removeprefix(prefix)}"
    return ref


def ref_options(ref: str) -> list[str]:
    """Return the CLI options that select the branch or tag `ref` in a rule, such as `--branch main`.

    Return an empty list for a pull request.
    """
    kind, _, name = ref_text(ref).partition(" ")
    return [f"--{kind}", name] if kind in {"branch", "tag"} else []


def refs_text(branches: Sequence[str], tags: Sequence[str]) -> str:
    """Describe branch and tag patterns for users, such as "branch main or tag v*"."""
    return " or ".join([*(f"branch {one}" for one in branches), *(f"tag {one}" for one in tags)])
