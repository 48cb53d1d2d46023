"""Removal and masking of registry passwords (`authConfig`) in the source of a pipeline file, which users can read."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import force_setattr

from pistage.core.definition.document.declaration import NOTE
from pistage.core.plans.secrets import KEPT_PASSWORD, SECRET_GIVEN
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, UnreadableError, is_null, text_values

_MASK: Final = "***"
_KEY: Final = re.compile("auth_?config", re.IGNORECASE)
#: Matches the keys of an `authConfig` that hold secrets, ignoring `_`. Pistage uses only `password`, but users paste
#: Docker's whole config.
_SECRET_KEY: Final = re.compile(
    "|".join(f"{'_*'.join(key)}_*" for key in ("password", "auth", "identitytoken", "registrytoken")), re.IGNORECASE
)
#: Matches such a key in the source, unless its value already is the name of a secret (`password: "KEPT_PASSWORD…"`).
#: The lookbehind skips the word "password" within that name itself.
_PLAIN: Final = re.compile(
    rf"(?<!{SECRET_GIVEN})(?:{_SECRET_KEY.pattern})\b(?!['\"]?\s*:\s*['\"]?{KEPT_PASSWORD})", re.IGNORECASE
)
_LINE_END: Final = re.compile(r"\r\n|\r|\n")
#: Matches a quoted scalar in YAML or JSON source.
_QUOTED: Final = re.compile(r'"(?:[^"\\]|\\.)*"' + r"|'(?:[^']|'')*'", re.DOTALL)
_HEAD_OF_BLOCK: Final = re.compile(r"[|>][^\r\n]*")


def has_passwords(text: str) -> bool:
    """Return whether the source may contain a plaintext registry password."""
    return _KEY.search(text) is not None and _PLAIN.search(text) is not None


def without_passwords(text: str, name_of: Callable[[str], str]) -> str:
    """Replace each registry password in the source with a secret name, leaving everything else unchanged.

    `name_of` returns the full secret name for a password. A source that cannot be parsed or safely rewritten is
    returned unchanged.
    """
    if not has_passwords(text):
        return text
    try:
        root = read_tree(text).root
    except UnreadableError:
        return text
    if root is None:
        return text
    passwords = sorted(_passwords_in(root), key=lambda node: (node.line, node.column))
    if not passwords:
        return text
    bom_length = len(text) - len(text.removeprefix("\ufeff"))
    line_starts = [bom_length, *(found.end() for found in _LINE_END.finditer(text))]
    parts = []
    end = 0
    for node in passwords:
        start = line_starts[node.line - 1] + node.column - 1
        name = name_of(node.text)
        parts += [text[end:start], f'"{name}"']
        end = _end_of(node, text, start)
        force_setattr(node, "text", name)  # safe, because this tree is not shared
    changed = "".join([*parts, text[end:]])
    # `root` now has the new names too, so the rewritten source must parse to the same values.
    try:
        read = read_tree(changed).root
    except UnreadableError:
        return text
    return changed if read is not None and text_values(read) == text_values(root) else text


def with_masked_passwords(text: str) -> str:
    """Mask the registry passwords in a repository's file for display.

    Return "" if the file may contain a password that cannot be masked.
    """
    if not has_passwords(text):
        return text
    masked = without_passwords(text, lambda _: _MASK)
    with suppress(UnreadableError):
        root = read_tree(masked).root
        if root is None or all(one.text == _MASK for one in _passwords_in(root)):
            return masked
    return ""


def _passwords_in(root: Node) -> list[ScalarNode]:
    """Return the nodes that hold registry passwords, without duplicates.

    A password is omitted if a YAML alias also uses it elsewhere, because that use needs the real value. Uses in the
    author's `x-` keys do not count.
    """
    passwords: dict[int, ScalarNode] = {}  # keyed by identity, since an alias shares its anchor's node
    others: set[int] = set()
    # Each item is a key, its node, whether the key is directly in an `authConfig`, and whether it is below an `x-` key.
    pending = [("", root, False, False)]
    while pending:
        key, node, is_login, is_note = pending.pop()
        is_note = is_note or re.match(NOTE, key) is not None
        match node:
            case MapNode():
                is_inner = _KEY.fullmatch(key) is not None
                pending += [(name, one, is_inner, is_note) for name, one in node.entries.items()]
            case ListNode():
                pending += [("", one, False, is_note) for one in node.items]
            case ScalarNode() if is_login and _SECRET_KEY.fullmatch(key.lstrip("_")):
                if node.text and not is_null(node) and not node.text.startswith(KEPT_PASSWORD):
                    passwords[id(node)] = node
            case ScalarNode() if not is_note:
                others.add(id(node))
    return [node for node in passwords.values() if id(node) not in others]


def _end_of(node: ScalarNode, text: str, start: int) -> int:
    """Return the offset in the source `text` at which the YAML scalar `node` ends, given its offset `start`.

    A quoted scalar ends at its closing quote. For any other scalar, the end is found by searching the source for each
    word of the value in turn.
    """
    if quoted := _QUOTED.match(text, start):
        return quoted.end()
    head = _HEAD_OF_BLOCK.match(text, start)
    end = head.end() if head else start
    for word in node.text.split():
        at = text.find(word, end)
        if at < 0:
            break
        end = at + len(word)
    return end
