"""Digests of the input files in a reuse key: the files of a commit or working tree that `reuse.paths` selects."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple

from pistage.core import limits
from pistage.core.paths.filters import NOT, expression_of_list, reached_submodules
from pistage.core.paths.selection import Selection, root_of
from pistage.errors import Code, PistageError

#: The prefix of the input names that denote single files.
FILE: Final = "the file "
_ATTRIBUTES: Final = ".gitattributes"
_SUBMODULE: Final = "160000"  # the mode with which a submodule's line starts; a line is `MODE TYPE HASH<TAB>PATH`
# Pairs of suffixes that turn a path into two ranges of the sorted paths. For `src`, the range from "src" to "src\0"
# has only `src` itself. The range from "src/" to "src0" has everything below it, because "0" follows "/" in ASCII.
_AT_OR_BELOW: Final = (("", "\0"), ("/", "0"))
_AT_ONCE: Final = 5_000  # lines that are joined and hashed at once, limited because joining them holds the GIL
_CHUNK_BYTES: Final = 1 << 19  # bytes of a listing that are decoded at once, for the same reason
_NAMED_MAX: Final = 2_000  # files of a working tree that are named individually; more are grouped by directory


class _Listing(NamedTuple):
    """A commit's paths in sorted order, and the line of `git ls-tree` output for each."""

    paths: list[str]
    lines: list[str]


class CommitFiles:
    """Computes digests of the files in a commit, from the output of `git ls-tree -r -z`.

    The work is proportional to the size of that listing, so use this class in a thread. Results are cached by "term":
    an include pattern with the exclusions that follow it, such as `("src/**", "!**/*.md")`.
    """

    def __init__(self, listed: bytes) -> None:
        self._listed = listed
        self._digests: dict[tuple[str, ...], str] = {}
        self._empty: dict[tuple[str, ...], bool] = {}
        self._matches_left = limits.REUSE_MATCHES_MAX

    def digest(self, patterns: Sequence[str]) -> str:
        """Return a digest of everything that affects the checkout of the files that `patterns` select.

        Raise a `too_large` error if matching exceeds the limit.
        """
        # A list that starts with an exclusion excludes from all files.
        patterns = ("**", *patterns) if patterns[0].startswith(NOT) else tuple(patterns)
        if patterns == ("**",):
            return hashlib.sha256(self._listed).hexdigest()
        submodules = reached_submodules(patterns, self._submodules)
        term_digests = [self._digest_of_term(term) for term in _terms_of(patterns)]
        settings_files = [path for path in self._special if shapes_checkout(patterns, path, submodules)]
        special_lines = [self._special[path] for path in (*submodules, *settings_files)]
        return _hashed([*term_digests, *special_lines])

    def paths(self) -> list[str]:
        """Return the paths of the files and links, without submodules."""
        paths, lines = self._sorted
        return [path for path, line in zip(paths, lines, strict=True) if not line.startswith(_SUBMODULE)]

    def empty_patterns(self, patterns: Sequence[str]) -> tuple[str, ...]:
        """Return the patterns that select no file.

        A pattern is assumed to select files if it reaches into a submodule. Raise a `too_large` error if matching
        exceeds the limit.
        """
        terms = (term for term in _terms_of(patterns) if term != ("**",))
        return tuple(term[0] for term in terms if self._is_empty(term))

    def _is_empty(self, term: tuple[str, ...]) -> bool:
        if term in self._digests:  # the cached digest gives the answer, so no matching is needed
            digest_of_nothing = _hashed(())
            self._empty[term] = self._digests[term] == digest_of_nothing
        elif term not in self._empty:
            self._empty[term] = not self._selects_a_file(term)
        return self._empty[term] and not reached_submodules(term, self._submodules)

    def _selects_a_file(self, term: tuple[str, ...]) -> bool:
        paths = self._sorted.paths
        passes = expression_of_list(term).fullmatch
        for span in self._spans_of(root_of(term[0])):
            for at in range(span.start, span.stop):
                if passes(paths[at]):
                    return True
                self._count_matches(len(term))
        return False

    def _count_matches(self, count: int) -> None:
        """Charge `count` pattern matches to a budget that limits the time spent matching a run's file globs.

        Raise a `too_large` error once the budget is exceeded.
        """
        self._matches_left -= count
        if self._matches_left < 0:
            hint = "start each pattern with a directory"
            raise PistageError(Code.TOO_LARGE, "the run's patterns take too long to match", hint=hint)

    def _spans_of(self, root: str) -> list[slice]:
        """Return the slices of the sorted listing that have the files at or below the path `root`."""
        paths = self._sorted.paths
        if not root:
            return [slice(0, len(paths))]
        return [slice(bisect_left(paths, root + low), bisect_left(paths, root + high)) for low, high in _AT_OR_BELOW]

    def _digest_of_term(self, term: tuple[str, ...]) -> str:
        if term not in self._digests:
            self._digests[term] = _hashed(self._lines_selected_by(term))
        return self._digests[term]

    def _lines_selected_by(self, term: tuple[str, ...]) -> list[str]:
        root = root_of(term[0])
        lines = self._at_or_below(root, self._sorted.lines)
        if term == (root,):  # a path without wildcards or exclusions
            return lines
        self._count_matches(len(lines) * len(term))
        passes = expression_of_list(term).fullmatch
        paths = self._at_or_below(root, self._sorted.paths)
        return [line for path, line in zip(paths, lines, strict=True) if passes(path)]

    def _at_or_below(self, root: str, column: list[str]) -> list[str]:
        """Return those of the listing's paths, or of its lines, that belong to files at or below `root`."""
        if not root:
            return column
        return [entry for span in self._spans_of(root) for entry in column[span]]

    @cached_property
    def _sorted(self) -> _Listing:
        lines = [line for batch in _lines_of(self._listed) for line in batch]
        paths = [line.partition("\t")[2] for line in lines]  # the path follows the tab
        is_sorted = all(one < other for one, other in pairwise(paths))
        if is_sorted:  # this is usual, but Git does not guarantee it
            return _Listing(paths, lines)
        return _Listing(sorted(paths), [line for _, line in sorted(zip(paths, lines, strict=True))])

    @cached_property
    def _special(self) -> dict[str, str]:
        """Map the paths of the commit's submodules and possible Git settings files to their lines in the listing.

        Any path that contains ".git" counts here. `shapes_checkout` later picks `.gitattributes` and `.gitmodules`.
        """
        pairs = zip(self._sorted.paths, self._sorted.lines, strict=True)
        return {path: line for path, line in pairs if line.startswith(_SUBMODULE) or ".git" in path}

    @cached_property
    def _submodules(self) -> list[str]:
        return [path for path, line in self._special.items() if line.startswith(_SUBMODULE)]


def checked_patterns(patterns: Sequence[str], *, without: Collection[str] = ()) -> tuple[str, ...]:
    """Select the file patterns to check for matching no file, which suggests that a pattern is outdated.

    Three kinds of pattern need no check: `!` exclusions, the patterns in `without`, and a `**` that no exclusion
    follows. The check itself is in `CommitFiles.empty_patterns`.
    """
    includes = [term[0] for term in _terms_of(patterns) if term != ("**",)]
    return tuple(pattern for pattern in includes if pattern not in without)


def selecting_patterns(patterns: Sequence[str], paths: Collection[str]) -> tuple[str, ...]:
    """Return the glob patterns that match at least one file in `paths`, taking `!` exclusions into account."""
    return tuple(term[0] for term in _terms_of(patterns) if any(map(expression_of_list(term).fullmatch, paths)))


def shapes_checkout(patterns: Sequence[str], path: str, submodules: Sequence[str] = ()) -> bool:
    """Return whether `path` is a Git settings file that can change how the selected files are checked out.

    `patterns` selects the files. A `.gitattributes` file counts if it may apply to any of them. `.gitmodules` counts if
    the selected files include submodules, which `submodules` lists.
    """
    directory, _, name = path.rpartition("/")
    if name != _ATTRIBUTES:
        return path == ".gitmodules" and bool(submodules)
    for root in _roots_of(patterns):
        # A `.gitattributes` applies to its directory and all below. "" is the top directory of the repository.
        is_at_or_above_root = not directory or _is_within(root, directory)
        is_below_root = not root or _is_within(path, root)
        if is_at_or_above_root or is_below_root:
            return True
    return False


def differing_paths(one: bytes, other: bytes) -> tuple[str, ...]:
    """Return the sorted paths in which two outputs of `git ls-tree -r -z` differ.

    The path of a submodule gets a trailing slash.
    """
    lines = {line for batch in _lines_of(one) for line in batch}
    lines ^= {line for batch in _lines_of(other) for line in batch}  # keeps the lines that only one listing has
    paths = set()
    for line in lines:
        path = line.partition("\t")[2]
        paths.add(f"{path}/" if line.startswith(_SUBMODULE) else path)
    return tuple(sorted(paths))


def digest_of_files(paths: Sequence[str], contents: Mapping[str, str]) -> str:
    """Return a single digest of the names and contents of the files in `paths`, in that order.

    `contents` maps each path to the digest of its content.
    """
    return _hashed([f"{contents[path]}\t{path}" for path in paths])


def digest_of_file(mode: int, target: str, content: Iterable[bytes]) -> str:
    """Return a digest of a file's mode, its content, and its `target` if it is a symbolic link."""
    digest = hashlib.blake2b(f"{mode} {target}\0".encode(errors="surrogateescape"), digest_size=12)
    for part in content:
        digest.update(part)
    return digest.hexdigest()


def named_files(digests: Mapping[str, str]) -> dict[str, str]:
    """Return a short digest of each file in a working tree, to show later which file's change caused a rerun.

    If there are too many files, there is a digest per directory instead. The digests must be recorded now because a
    working tree, unlike a commit, cannot be read again later. Return {} if even the top directory has too many entries.
    """
    groups = {path: [path] for path in digests}
    depth = max((path.count("/") for path in digests), default=0)
    while len(groups) > _NAMED_MAX and depth > 0:
        groups = _grouped_by_directory(digests, depth)
        depth -= 1
    if len(groups) > _NAMED_MAX:
        return {}
    return {FILE + printable(name): digest_of_files(paths, digests)[:8] for name, paths in groups.items()}


def printable(path: str) -> str:
    """Escape a path that may not be UTF-8, so that JSON and SQLite accept it."""
    return path.encode(errors="surrogateescape").decode(errors="backslashreplace")


def _grouped_by_directory(paths: Iterable[str], depth: int) -> dict[str, list[str]]:
    """Group paths by their first `depth` directories.

    At the depth 2, `a/b/c/file` joins the group `a/b/**`, while the shorter path `a/file` is a group of its own.
    """
    groups: defaultdict[str, list[str]] = defaultdict(list)
    for path in sorted(paths):
        names = path.split("/")
        group = path if len(names) <= depth else "/".join([*names[:depth], "**"])
        groups[group].append(path)
    return groups


def _terms_of(patterns: Sequence[str]) -> Iterator[tuple[str, ...]]:
    """Split a list of file patterns into independent parts: each include pattern with all exclusions that follow it.

    For example, `[a, !b, c]` gives `(a, !b)` and `(c,)`. Different tasks often have such a part in common.
    """
    for at, one in enumerate(patterns):
        if not one.startswith(NOT):
            yield (one, *(later for later in patterns[at:] if later.startswith(NOT)))


def _hashed(lines: Sequence[str]) -> str:
    """Return the SHA-256 of the lines, each followed by a NUL."""
    digest = hashlib.sha256()
    for at in range(0, len(lines), _AT_ONCE):
        digest.update("\0".join([*lines[at : at + _AT_ONCE], ""]).encode(errors="surrogateescape"))
    return digest.hexdigest()


def _roots_of(patterns: Sequence[str]) -> Sequence[str]:
    """Return the paths at or below which the patterns can select files. "" stands for the whole repository."""
    if patterns[0].startswith(NOT):
        return ("",)
    return Selection(one for one in patterns if one[0] != NOT).roots


def _is_within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _lines_of(listed: bytes) -> Iterator[list[str]]:
    """Yield the lines of `git ls-tree -z` output in batches, so that other threads can run in between."""
    at = 0
    while at < len(listed):
        # Every line ends with a NUL. End the batch at the first one after `_CHUNK_BYTES`, or else at the last one.
        end = listed.find(b"\0", min(at + _CHUNK_BYTES, len(listed) - 1))
        yield listed[at:end].decode(errors="surrogateescape").split("\0")
        at = end + 1
