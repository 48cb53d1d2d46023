"""Removal and masking of registry passwords (`authConfig`) in the source of a pipeline file, which users can read."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import force_setattr

from pistage.core.definition.document.declaration import NOTE
from pistage.core.plans.secrets import KEPT_PASSWORD, SECRET_GIVEN
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, UnreadableError, is_null, text_values
from pistage.core.values.stable_unicode import mask_unassigned

_MASK: Final = "***"
_KEY: Final = re.compile("auth_?config", re.IGNORECASE)
#: Matches the keys of an `authConfig` that hold secrets. Pistage uses only `password`, but users paste Docker's whole
#: config. Underscores may follow any letter: "auth" becomes the pattern `a_*u_*t_*h_*`, and `identity_token` matches.
_SECRET_KEY: Final = re.compile(
    "|".join(f"{'_*'.join(key)}_*" for key in ("password", "auth", "identitytoken", "registrytoken")), re.IGNORECASE
)
#: Matches such a key in the source, unless its value was already replaced, as in `password: "given:password:…"`.
#: - The lookahead skips the first "password" there, whose value starts with `KEPT_PASSWORD` ("given:password:").
#: - The lookbehind skips the second, which follows `SECRET_GIVEN` ("given:").
_PLAIN: Final = re.compile(
    rf"(?<!{SECRET_GIVEN})(?:{_SECRET_KEY.pattern})\b(?!['\"]?\s*:\s*['\"]?{KEPT_PASSWORD})", re.IGNORECASE
)
_LINE_END: Final = re.compile(r"\r\n|\r|\n")
#: Matches a quoted scalar in YAML or JSON source.
_QUOTED: Final = re.compile(r'"(?:[^"\\]|\\.)*"' + r"|'(?:[^']|'')*'", re.DOTALL)
#: Matches the `|` or `>` that starts a YAML block scalar, with the rest of its line.
_HEAD_OF_BLOCK: Final = re.compile(r"[|>][^\r\n]*")


def has_passwords(text: str) -> bool:
    """Return whether the source may contain a plaintext registry password."""
    return _KEY.search(text) is not None and _PLAIN.search(mask_unassigned(text)) is not None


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
    changed = _replace_passwords(text, passwords, name_of)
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


def _replace_passwords(text: str, passwords: list[ScalarNode], name_of: Callable[[str], str]) -> str:
    """Return `text` with a quoted secret name in place of each password, and store that name in the password's node.

    `passwords` must be in the order of the source.
    """
    bom_length = len(text) - len(text.removeprefix("\ufeff"))
    line_starts = [bom_length, *(found.end() for found in _LINE_END.finditer(text))]
    parts = []
    end = 0
    for node in passwords:
        start = line_starts[node.line - 1] + node.column - 1  # lines and columns count from 1
        name = name_of(node.text)
        parts += [text[end:start], f'"{name}"']
        end = _end_of(node, text, start)
        force_setattr(node, "text", name)  # safe, because this tree is not shared
    return "".join([*parts, text[end:]])


class _PendingNode(NamedTuple):
    """A node that `_passwords_in` has yet to visit."""

    key: str  # "" for the root and for the items of a list
    node: Node
    is_in_auth_config: bool = False  # its key is directly in an `authConfig` mapping
    is_below_note: bool = False  # it is somewhere below an `x-` key


def _passwords_in(root: Node) -> list[ScalarNode]:
    """Return the nodes that hold registry passwords, without duplicates.

    A password is omitted if a YAML alias also uses it elsewhere, because that use needs the real value. Uses in the
    author's `x-` keys do not count.
    """
    passwords: dict[int, ScalarNode] = {}  # keyed by identity, since an alias shares its anchor's node
    others: set[int] = set()  # the identities of the scalars that are used as something other than a password
    pending = [_PendingNode("", root)]
    while pending:
        key, node, is_in_auth_config, is_below_note = pending.pop()
        is_note = is_below_note or re.match(NOTE, key) is not None
        match node:
            case MapNode():
                is_auth_config = _KEY.fullmatch(key) is not None
                pending += [_PendingNode(name, one, is_auth_config, is_note) for name, one in node.entries.items()]
            case ListNode():
                pending += [_PendingNode("", one, is_below_note=is_note) for one in node.items]
            case ScalarNode() if is_in_auth_config and _SECRET_KEY.fullmatch(key.lstrip("_")):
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
