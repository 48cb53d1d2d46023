"""Makes example names that match a glob pattern.

For `v[0-9]/*`, the samples are like `v0/x`, `v3/xxxx…`, `v7/x` and `v9/x`, where `x` is a character that only a
wildcard matches. If another pattern matches all samples, it probably matches everything that this one does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from string import printable
from typing import Final

from pistage.core.definition.repository.filters import CHARACTER_CLASS
from pistage.core.paths.selection import expression_of

_RARE: Final = "\ue000"  # a character that no pattern contains, so that only a wildcard can match it
#: For each sample: the text for each `*`, and the number of directories for `**`.
_SAMPLE_SHAPES: Final = (
    (_RARE, 1),  # short names, one directory deep
    (_RARE * 20, 8),  # long names, deeply nested
    ("", 0),  # each wildcard matches as little as it can
    (_RARE, 0),  # short names, not nested
)


def samples_of(pattern: str) -> Iterator[str]:
    """Yield a few example paths or ref names that match a glob pattern: short, long and deeply nested ones."""
    members = {one: _members_of(one) for one in dict.fromkeys(CHARACTER_CLASS.findall(pattern))}
    for sample_index, (star, depth) in enumerate(_SAMPLE_SHAPES):
        text = _with_members(pattern, members, sample_index)  # each sample uses another member of a character class
        parts: list[str] = []
        for part in text.split("/"):
            parts += ["*"] * depth if part == "**" else [part]
        if depth == 0 and text.endswith("**"):  # a final `**` matches at least one name
            parts.append("*")
        names = (part.replace("*", star).replace("?", _RARE) for part in parts)
        yield "/".join(name or _RARE for name in names)  # a name cannot be empty


def _members_of(character_class: str) -> list[str]:
    """Return some characters that a class such as `[a-z]` matches, or a stand-in if none is found."""
    rule = expression_of(character_class, is_whole=True)
    return [char for char in printable + character_class if rule.fullmatch(char)] or [_RARE]


def _with_members(pattern: str, members: dict[str, list[str]], sample_index: int) -> str:
    """Replace each character class in a pattern, such as `[a-z]`, with one of its characters.

    The samples are spread evenly over the class: for `[a-z]`, the first gets "a", the last gets "z", and the others
    get letters in between.
    """

    def chosen(found: re.Match[str]) -> str:
        characters = members[found[0]]
        last_index = len(characters) - 1
        last_sample_index = len(_SAMPLE_SHAPES) - 1
        return characters[last_index * sample_index // last_sample_index]

    return CHARACTER_CLASS.sub(chosen, pattern)
