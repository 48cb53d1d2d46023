"""Glob matching: selects the files of a directory tree by include and exclude patterns.

`*` matches any characters within a name, `?` one character, `[abc]` one of the listed characters, and `**` any number
of directories. Everything below a matching directory matches too. Names that start with a dot are not special.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Sequence
from typing import Final

from pistage.core.bounded_cache import compile_regex

_SPECIAL: Final = re.compile(r"[*?\[]")
#: A character class such as `[abc]` or `[!a-z]`. The groups are the negation and the members, which may start with `]`.
_CLASS: Final = re.compile(r"\[(!?)(\]?[^\]/]*)\]")
#: One member of a class: a range with its two ends, or a single character.
_MEMBER: Final = re.compile(r"(.)-(.)|(.)", re.DOTALL)
_ANY: Final = "**"


class Selection:
    """The set of files that match one of the globs in `patterns` and none in `exclude`.

    Paths and patterns are relative to the same directory.
    """

    def __init__(self, patterns: Iterable[str], exclude: Iterable[str] = ()) -> None:
        clean = [_clean(pattern) for pattern in patterns]
        unwanted = [_clean(pattern) for pattern in exclude]
        #: The literal prefix of each pattern, up to its first wildcard.
        self.starts: Sequence[str] = tuple(map(root_of, clean))
        #: The directories and files that must be scanned, recursively, to find all matches.
        self.roots: Sequence[str] = _outermost(self.starts)
        self._wanted = _expression(_translate(pattern) for pattern in clean)
        self._unwanted = _expression(_translate(pattern) for pattern in unwanted)
        self._has_unwanted = bool(unwanted)
        # Matches the directories on the way to a wanted file.
        self._parents = _expression((part for pattern in clean for part in _parent_expressions(pattern)), is_whole=True)

    def takes(self, path: str) -> bool:
        """Return whether the file or directory `path` is selected."""
        if self._wanted.fullmatch(path) is None:
            return False
        return not self._has_unwanted or self._unwanted.fullmatch(path) is None

    def enters(self, directory: str) -> bool:
        """Return whether `directory` may contain a selected file, and so must be scanned."""
        if self._unwanted.fullmatch(directory) is not None:
            return False
        return self._wanted.fullmatch(directory) is not None or self._parents.fullmatch(directory) is not None


def matches_in_full(patterns: Iterable[str], name: str) -> bool:
    """Return whether a slash-separated name, such as a branch name, matches one of the patterns in full.

    Unlike for files, a match of a parent directory does not count.
    """
    texts = (_translate(pattern) for pattern in patterns if pattern)
    return bool(name) and _expression(texts, is_whole=True).fullmatch(name) is not None


def expression_of(pattern: str, *, is_whole: bool) -> re.Pattern[str]:
    """Compile a normalized glob to a regular expression, to be used with `fullmatch`.

    Unless `is_whole` is set, it also matches everything below a matching directory.
    """
    return _expression([_translate(pattern)], is_whole=is_whole)


def root_of(pattern: str) -> str:
    """Return the leading components of `pattern` that have no wildcard. Every match is at or below this path."""
    parts = pattern.split("/")
    first_wildcard = next((at for at, part in enumerate(parts) if _SPECIAL.search(part)), len(parts))
    return "/".join(parts[:first_wildcard])


def leaves(pattern: str) -> bool:
    """Return whether the glob `pattern` points outside its base directory, by being absolute or through `..`."""
    return pattern.startswith("/") or posixpath.normpath(pattern).split("/")[0] == ".."


def _clean(pattern: str) -> str:
    """Normalize a glob to a relative one. The base directory itself becomes "", which matches everything."""
    path = posixpath.normpath(pattern).lstrip("/")
    return "" if path == "." else path


def _outermost(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the paths that are not inside another of `paths`. The path "" is the base directory, and contains all."""
    kept: list[str] = []
    # Sorted by components, the paths inside a directory come right after it.
    for path in sorted(set(paths), key=lambda one: one.split("/") if one else []):
        is_inside_previous = bool(kept) and (kept[-1] == "" or f"{path}/".startswith(f"{kept[-1]}/"))
        if not is_inside_previous:
            kept.append(path)
    return tuple(kept)


def _expression(texts: Iterable[str], *, is_whole: bool = False) -> re.Pattern[str]:
    """Compile a regular expression that matches a path if any of the expressions in `texts` does.

    Unless `is_whole` is set, everything inside a matching directory matches too.
    """
    alternatives = dict.fromkeys(texts)
    if not alternatives:
        return compile_regex(r"(?!)", re.DOTALL)  # matches nothing
    anything_below = "" if is_whole else "(?:/.*)?"
    return compile_regex(f"(?:{'|'.join(alternatives)})" + anything_below, re.DOTALL)


def _translate(pattern: str) -> str:
    """Translate a glob to a regular expression."""
    if not pattern:
        return ".+"
    parts: list[str] = []
    for part in pattern.split("/"):
        repeats_any = part == _ANY and parts[-1:] == [_ANY]  # `**/**` means the same as `**`
        if not repeats_any:
            parts.append(part)
    pieces = [""]  # the expressions for the directories before, between and after each `**`
    for part in parts[:-1]:
        if part == _ANY:
            pieces.append("")
        else:
            pieces[-1] += f"{_translate_component(part)}/"
    directories = _join_with_wildcard(pieces, "(?:[^/]+/)*")
    last = ".+" if parts[-1] == _ANY else _translate_component(parts[-1])  # a final `**` matches files too
    return directories + last


def _parent_expressions(pattern: str) -> Iterable[str]:
    """Yield regular expressions for the directories that must be entered to find the files that match the glob
    `pattern`.

    For `a/b/*.py`, these are the base directory, `a` and `a/b`.
    """
    parts = pattern.split("/")
    yield ""
    for count in range(1, len(parts)):
        if _ANY in parts[:count]:  # every directory below a `**` may lead to a match
            yield _translate("/".join(parts[: parts.index(_ANY) + 1])) + "(?:/.*)?"
            return
        yield _translate("/".join(parts[:count]))


def _translate_component(part: str) -> str:
    """Translate one path component of a glob to a regular expression."""
    pieces = [""]  # the expressions before, between and after each `*`
    at = 0
    while at < len(part):
        found = _CLASS.match(part, at)
        if found is not None:
            negation, members = found.groups()
            if members:  # a `[` without members or without its `]` is an ordinary character
                pieces[-1] += _translate_class(members, is_negated=bool(negation))
                at = found.end()
                continue
        if part[at] == "*":
            pieces.append("")
        else:
            pieces[-1] += "[^/]" if part[at] == "?" else re.escape(part[at])
        at += 1
    return _join_with_wildcard(pieces, "[^/]*")


def _join_with_wildcard(pieces: Sequence[str], between: str) -> str:
    """Build the regular expression for a glob such as `a*b*c`, avoiding catastrophic backtracking.

    `pieces` holds the regular expressions for `a`, `b` and `c`, and `between` is the regular expression for `*`. Each
    part except the last is matched only at its earliest position. Later positions cannot produce more matches, and
    trying them all would take exponential time.
    """
    first, *others = pieces
    if not others:
        return first
    # The `?` makes the wildcard lazy, and the atomic group `(?>…)` keeps its first match.
    middle = "".join(f"(?>{between}?{piece})" for piece in others[:-1] if piece)
    return first + middle + between + others[-1]


def _translate_class(members: str, *, is_negated: bool) -> str:
    """Translate a glob character class to a regular expression, negated if `is_negated`. A reversed range is empty."""
    # A single character is treated as a range from itself to itself.
    ranges = [(first or single, last or single) for first, last, single in _MEMBER.findall(members)]
    text = "".join(f"{re.escape(first)}-{re.escape(last)}" for first, last in ranges if first <= last)
    if not text:
        return "[^/]" if is_negated else "(?!)"  # any character of a name, or nothing at all
    negation = "^" if is_negated else ""
    return f"(?!/)[{negation}{text}]"  # a class never matches a slash
