"""Patterns: which files of a directory are meant.

`*` stands for any characters of a name, `?` for one, `[abc]` for one of these, and `**` for any number of directories.
What is below a directory that fits is meant, too. Names that begin with a dot are like others.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence
from typing import Final

_SPECIAL: Final = re.compile(r"[*?\[]")
_CLASS: Final = re.compile(r"\[(!?)(\]?[^\]/]*)\]")
_MEMBER: Final = re.compile(r"(.)-(.)|(.)", re.DOTALL)
_ANY: Final = "**"


class Selection:
    """The files that fit one of `patterns` and none of `exclude`. Paths and patterns are relative to the same place."""

    def __init__(self, patterns: Iterable[str], exclude: Iterable[str] = ()) -> None:
        clean = [_clean(pattern) for pattern in patterns]
        unwanted = [_clean(pattern) for pattern in exclude]
        #: What each pattern names before its first wildcard.
        self.starts: Sequence[str] = tuple(map(root_of, clean))
        #: The directories and files that need to be looked at, with all that is below them.
        self.roots: Sequence[str] = _outermost(self.starts)
        self._wanted = _expression(_text(pattern) for pattern in clean)
        self._unwanted = _expression(_text(pattern) for pattern in unwanted)
        self._way = _expression((part for pattern in clean for part in _ways(pattern)), is_whole=True)

    def takes(self, path: str) -> bool:
        """Whether a file or directory is meant."""
        return self._wanted.fullmatch(path) is not None and self._unwanted.fullmatch(path) is None

    def enters(self, directory: str) -> bool:
        """Whether something below the directory may be meant."""
        if self._unwanted.fullmatch(directory) is not None:
            return False
        return self._wanted.fullmatch(directory) is not None or self._way.fullmatch(directory) is not None


def fits_whole(patterns: Iterable[str], name: str) -> bool:
    """Whether a name with slashes, such as that of a branch, fits a pattern. What is below one that fits does not."""
    texts = (_text(pattern) for pattern in patterns if pattern)
    return bool(name) and _expression(texts, is_whole=True).fullmatch(name) is not None


def expression_of(pattern: str, *, is_whole: bool) -> re.Pattern[str]:
    """What fits a clean pattern or, unless `is_whole`, is below something that does. Use its `fullmatch`."""
    return _expression([_text(pattern)], is_whole=is_whole)


def root_of(pattern: str) -> str:
    """The path above everything that fits the pattern, or the one that it names."""
    parts = pattern.split("/")
    fixed = next((at for at, part in enumerate(parts) if _SPECIAL.search(part)), len(parts))
    return "/".join(parts[:fixed])


def leaves(pattern: str) -> bool:
    """Whether a pattern leads out of the place that it starts from."""
    return pattern.startswith("/") or posixpath.normpath(pattern).split("/")[0] == ".."


def _clean(pattern: str) -> str:
    path = posixpath.normpath(pattern).lstrip("/")
    return "" if path == "." else path


def _outermost(paths: Iterable[str]) -> tuple[str, ...]:
    kept: list[str] = []
    for path in sorted(set(paths), key=lambda one: one.split("/") if one else []):
        if not kept or not (kept[-1] == "" or f"{path}/".startswith(f"{kept[-1]}/")):
            kept.append(path)
    return tuple(kept)


def _expression(texts: Iterable[str], *, is_whole: bool = False) -> re.Pattern[str]:
    """What fits one of the texts or, unless `is_whole`, is below something that does."""
    known = dict.fromkeys(texts)
    return re.compile(f"(?:{'|'.join(known)})" + ("" if is_whole else "(?:/.*)?") if known else r"(?!)", re.DOTALL)


def _text(pattern: str) -> str:
    """A pattern as a regular expression."""
    if not pattern:
        return ".+"
    names = pattern.split("/")
    parts = [part for at, part in enumerate(names) if [part] != names[at + 1 : at + 2] or part != _ANY]
    pieces = [""]
    for part in parts[:-1]:
        if part == _ANY:
            pieces.append("")
        else:
            pieces[-1] += f"{_name(part)}/"
    return _apart(pieces, "(?:[^/]+/)*") + (".+" if parts[-1] == _ANY else _name(parts[-1]))


def _ways(pattern: str) -> Iterable[str]:
    """The directories on the way to what fits a pattern, as regular expressions."""
    parts = pattern.split("/")
    yield ""
    for count in range(1, len(parts)):
        if _ANY in parts[:count]:
            yield _text("/".join(parts[: parts.index(_ANY) + 1])) + "(?:/.*)?"
            return
        yield _text("/".join(parts[:count]))


def _name(part: str) -> str:
    """One name of a pattern as a regular expression."""
    pieces, at = [""], 0
    while at < len(part):
        if (found := _CLASS.match(part, at)) is not None and found[2]:
            pieces[-1] += _one_of(found[2], is_other=bool(found[1]))
            at = found.end()
            continue
        if part[at] == "*":
            pieces.append("")
        else:
            pieces[-1] += "[^/]" if part[at] == "?" else re.escape(part[at])
        at += 1
    return _apart(pieces, "[^/]*")


def _apart(pieces: Sequence[str], between: str) -> str:
    """The pieces with anything that fits `between` them.

    Each but the last is only looked for at the first place where it fits: no later one could be better, and to try them
    all would take for ever.
    """
    first, *others = pieces
    if not others:
        return first
    return first + "".join(f"(?>{between}?{piece})" for piece in others[:-1] if piece) + between + others[-1]


def _one_of(members: str, *, is_other: bool) -> str:
    """A character among these and their ranges or, if it `is_other`, any but these. A range that runs back is empty."""
    ranges = [(found[1] or found[3], found[2] or found[3]) for found in _MEMBER.finditer(members)]
    text = "".join(f"{re.escape(first)}-{re.escape(last)}" for first, last in ranges if first <= last)
    return f"(?!/)[{'^' if is_other else ''}{text}]" if text else "[^/]" if is_other else "(?!)"
