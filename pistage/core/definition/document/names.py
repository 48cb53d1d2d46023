"""Validation of the names of pipelines, tasks, schedules and similar objects, in any writing system."""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from pistage.core import limits
from pistage.core.values.nodes import ScalarNode
from pistage.value import replace

#: The zero-width non-joiner and joiner. Persian and Indic scripts need them within words, and emoji to combine.
_JOINERS: Final = "\u200c\u200d"
#: The flag emoji of England, Scotland and Wales: a black flag, invisible tag letters and an end mark.
_FLAG = re.compile("\U0001f3f4[\U000e0020-\U000e007e]+\U000e007f")
#: The Unicode categories of control characters, surrogates, and line and paragraph separators.
_UNSHOWABLE_CATEGORIES: Final = frozenset({"Cc", "Cs", "Zl", "Zp"})
HINT: Final = "a name is one line of printable characters"


def with_plain_spaces(name: str) -> str:
    """Replace every kind of Unicode space in a name with a plain space, so that the name can be typed."""
    if name.isascii():
        return name
    return "".join(" " if unicodedata.category(char) == "Zs" else char for char in name)


def normalised_reference(node: ScalarNode) -> ScalarNode:
    """Replace unusual Unicode spaces with plain ones in a reference to a named object, such as a task.

    Names are normalized in the same way, so the two still match.
    """
    return node if node.text.isascii() else replace(node, text=with_plain_spaces(node.text))


def problem_of_name(text: str) -> str | None:
    """Return the reason why `text` is not a valid name, or None if it is valid."""
    if len(text) > limits.NAME_CHARS_MAX:
        return f"has {len(text)} characters; at most {limits.NAME_CHARS_MAX} are allowed"
    problem = None if text.isprintable() else _problem_of_characters(text)
    if problem is not None:
        return problem
    if text != text.strip():
        return "starts or ends with a space"
    return f"cannot be '{text}'" if text in ("", ".", "..") else None


def _problem_of_characters(text: str) -> str | None:
    """Return a problem if `text` has invisible characters, which could make different names look alike.

    Characters that Python does not know are accepted.
    """
    without_tags = _FLAG.sub("\U0001f3f4", text)
    for place, char in enumerate(without_tags):
        category = unicodedata.category(char)
        if category in _UNSHOWABLE_CATEGORIES:
            return "contains a character that cannot be shown on one line"
        is_inside = 0 < place < len(without_tags) - 1
        if category == "Cf" and not (char in _JOINERS and is_inside):  # "Cf" has the invisible format characters
            return f"contains U+{ord(char):04X} ({unicodedata.name(char, 'unnamed').lower()}), which is invisible"
    return None
