"""Rules for the names of definitions, groups, tasks, schedules and the like, in any writing system."""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from pistage.core import limits
from pistage.core.values.nodes import ScalarNode
from pistage.value import replace

#: Persian and the scripts of India need these two within words, and emoji need them to combine.
_JOINERS: Final = "\u200c\u200d"
#: The flags of England, Scotland and Wales: a black flag, invisible letters, an end mark.
_FLAG = re.compile("\U0001f3f4[\U000e0020-\U000e007e]+\U000e007f")
_LINES: Final = frozenset({"Cc", "Cs", "Zl", "Zp"})
HINT: Final = "a name is one line of printable characters"


def with_plain_spaces(name: str) -> str:
    """The name with every kind of space replaced by a plain one, so that it can be typed."""
    if name.isascii():
        return name
    return "".join(" " if unicodedata.category(char) == "Zs" else char for char in name)


def normalised_reference(node: ScalarNode) -> ScalarNode:
    """A reference to a name, with its spaces replaced as in the name itself."""
    return node if node.text.isascii() else replace(node, text=with_plain_spaces(node.text))


def problem_of_name(text: str) -> str | None:
    """Why `text` cannot be a name, None if it can."""
    if len(text) > limits.NAME_CHARS_MAX:
        return f"has {len(text)} characters; at most {limits.NAME_CHARS_MAX} are allowed"
    if not text.isprintable() and (problem := _problem_of_characters(text)) is not None:
        return problem
    if text != text.strip():
        return "begins or ends with a space"
    return f"cannot be '{text}'" if text in ("", ".", "..") else None


def _problem_of_characters(text: str) -> str | None:
    """Refuse invisible characters, with which different names could look alike. Characters unknown to Python pass."""
    seen = _FLAG.sub("\U0001f3f4", text)
    for place, char in enumerate(seen):
        category = unicodedata.category(char)
        if category in _LINES:
            return "contains a character that cannot be shown on one line"
        is_inside = 0 < place < len(seen) - 1
        if category == "Cf" and not (char in _JOINERS and is_inside):
            return f"contains U+{ord(char):04X} ({unicodedata.name(char, 'unnamed').lower()}), which is invisible"
    return None
