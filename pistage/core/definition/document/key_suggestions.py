"""Suggests valid keys for an unknown key that is more than a typo away from all of them."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Final

from pistage.core.definition.document.declaration import Level

_REFERENCE_PAGE: Final = "docs/reference/pipeline-keys.md"
_LISTED_KEYS_MAX: Final = 10  # a hint lists all keys of a mapping that has no more than these
_NEAREST_KEYS_MAX: Final = 3
_SIMILARITY_MIN: Final = 0.25  # the shared fraction of two keys' letter pairs
_COMPARED_CHARS_MAX: Final = 100  # of an unknown key, which can be of any length


def normalize_key(key: str) -> str:
    """Normalize a key so that `runs-on`, `runs_on` and `runsOn` are equal."""
    return key.replace("-", "").replace("_", "").lower()


def hint_of_valid_keys(key: str, level: Level) -> str:
    """List the keys of a small mapping. For a large one, name only those nearest to `key`, and the reference page."""
    custom = "custom keys start with 'x-'"
    if len(level.keys) <= _LISTED_KEYS_MAX:
        return f"{level.what} can have {', '.join(sorted(level.keys))}; {custom}"
    hint = f"see {_REFERENCE_PAGE} for all keys; {custom}"
    ineffective_keys = {declared.name for declared in level.declared if not declared.has_effect}
    nearest = [f"'{name}'" for name in _nearest_keys(key, level.keys - ineffective_keys)]
    if not nearest:
        return hint
    subject = "the nearest key is" if len(nearest) == 1 else "the nearest keys are"
    return f"{subject} {', '.join(nearest)}; {hint}"


def _nearest_keys(key: str, known: Iterable[str]) -> list[str]:
    """Return the few `known` keys that share the most pairs of letters with `key`, relative to their length.

    Unlike `closest_match`, this also finds keys that are more than a typo away, such as `timeout` for `time_limit`.
    """
    pairs = _letter_pairs(key[:_COMPARED_CHARS_MAX])
    similarity = {}
    for name in sorted(known):
        other = _letter_pairs(name)
        shared = pairs & other
        share = len(shared) / len(pairs | other)
        if len(shared) > 2 and share >= _SIMILARITY_MIN:  # a common ending such as "er" already gives two pairs
            similarity[name] = share
    return sorted(similarity, key=lambda name: -similarity[name])[:_NEAREST_KEYS_MAX]


def _letter_pairs(key: str) -> set[tuple[str, str]]:
    """Return the pairs of adjacent letters in a key. The first and the last letter also pair with a space."""
    return set(pairwise(f" {normalize_key(key)} "))
