"""The files in a key: those of a commit or a working tree that `reuse.paths` select."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.paths.filters import NOT, expression_of_list, reached_submodules
from pistage.core.paths.selection import Selection, root_of
from pistage.errors import Code, PistageError

#: How the names of single files begin among the inputs.
FILE: Final = "the file "
_ATTRIBUTES: Final = ".gitattributes"
_SUBMODULE: Final = "160000"
_AT_ONCE: Final = 5_000  # paths in one call, which holds the interpreter's lock
_CHUNK_BYTES: Final = 1 << 19  # the same
_NAMED_MAX: Final = 5_000  # files of a working tree; more are named by their directories


class CommitFiles:
    """The output of `git ls-tree -r -z`. It takes time in proportion to that, so use it on a thread."""

    def __init__(self, listed: bytes) -> None:
        self._objects: dict[str, str] = {}  # mode, type and id by path
        for lines in _lines_of(listed):
            self._objects.update({path: about for about, _, path in [line.partition("\t") for line in lines]})
        self._paths = sorted(self._objects)  # Git does not check the order of a tree that it lists
        self._attributes = [path for path in self._paths if path.endswith(_ATTRIBUTES)]
        self._submodules = [path for path, about in self._objects.items() if about.startswith(_SUBMODULE)]
        self._matches_left = limits.REUSE_MATCHES_MAX

    def digest(self, patterns: Sequence[str]) -> str:
        """Changes with whatever the checkout of these files depends on. PistageError `too_large`."""
        submodules = reached_submodules(patterns, self._submodules)
        of_git = [path for path in (*self._attributes, ".gitmodules") if shapes_checkout(patterns, path, submodules)]
        paths = [*self._selected(patterns), *submodules, *(path for path in of_git if path in self._objects)]
        return digest_of_files(paths, self._objects)

    def _selected(self, patterns: Sequence[str]) -> Iterator[str]:
        near = [path for root in _roots_of(patterns) for path in self._at_or_below(root)]
        if all(one == "**" or (root_of(one) == one and not one.startswith(NOT)) for one in patterns):
            yield from near
            return
        self._matches_left -= len(near) * len(patterns)
        if self._matches_left < 0:
            hint = "begin the patterns with a directory"
            raise PistageError(Code.TOO_LARGE, "the run's reuse.paths take too long to match", hint=hint)
        passes = expression_of_list(patterns).fullmatch
        for at in range(0, len(near), _AT_ONCE):
            yield from list(filter(passes, near[at : at + _AT_ONCE]))

    def _at_or_below(self, root: str) -> list[str]:
        if not root:
            return self._paths
        below = self._paths[bisect_left(self._paths, f"{root}/") : bisect_left(self._paths, f"{root}0")]  # 0 follows /
        return [root, *below] if root in self._objects else below


def shapes_checkout(patterns: Sequence[str], path: str, submodules: Sequence[str] = ()) -> bool:
    """Whether Git reads this file to check out the selected ones, which include these submodules."""
    directory, _, name = path.rpartition("/")
    if name != _ATTRIBUTES:
        return path == ".gitmodules" and bool(submodules)
    roots = _roots_of(patterns)
    return any(not root or not directory or _is_within(root, directory) or _is_within(path, root) for root in roots)


def digest_of_files(paths: Sequence[str], contents: Mapping[str, str]) -> str:
    """One digest of these paths, in this order, and of the texts that stand for their contents."""
    digest = hashlib.sha256()
    for at in range(0, len(paths), _AT_ONCE):
        some = paths[at : at + _AT_ONCE]
        text = "\0".join([*some, *map(contents.__getitem__, some), ""])
        digest.update(text.encode(errors="surrogateescape"))
    return digest.hexdigest()


def digest_of_file(mode: int, target: str, content: Iterable[bytes]) -> str:
    """A text that changes with the mode, the content, or the `target` of a link."""
    digest = hashlib.blake2b(f"{mode} {target}\0".encode(errors="surrogateescape"), digest_size=12)
    for part in content:
        digest.update(part)
    return digest.hexdigest()


def named_files(digests: Mapping[str, str]) -> dict[str, str]:
    """The files of a working tree as inputs, for explanations: unlike those of a commit, they cannot be read later."""
    groups = {path: [path] for path in digests}
    depth = max((path.count("/") for path in digests), default=0)
    while len(groups) > _NAMED_MAX and depth:
        merged: defaultdict[str, list[str]] = defaultdict(list)
        for path in sorted(digests):
            names = path.split("/")
            merged[path if len(names) <= depth else "/".join([*names[:depth], "**"])].append(path)
        groups, depth = merged, depth - 1
    few = groups if len(groups) <= _NAMED_MAX else {}
    return {FILE + printable(name): digest_of_files(paths, digests)[:8] for name, paths in few.items()}


def printable(path: str) -> str:
    """A path as text that JSON and SQLite take, even if its bytes are not UTF-8."""
    return path.encode(errors="surrogateescape").decode(errors="backslashreplace")


def _roots_of(patterns: Sequence[str]) -> Sequence[str]:
    return ("",) if patterns[0].startswith(NOT) else Selection(one for one in patterns if one[0] != NOT).roots


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _lines_of(listed: bytes) -> Iterator[list[str]]:
    at = 0
    while at < len(listed):
        end = listed.find(b"\0", min(at + _CHUNK_BYTES, len(listed) - 1))
        yield listed[at:end].decode(errors="surrogateescape").split("\0")
        at = end + 1
