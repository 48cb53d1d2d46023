"""Selects the commits and refs of a checkout with a given depth."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, Protocol

from pistage.file_status import exists
from pistage.value import Frozen, field

#: The ref prefix of the server's branches, in both mirrors and checkouts.
REMOTE_BRANCHES: Final = "refs/remotes/origin/"
_COMMIT: Final = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_SHA1_CHARS: Final = 40
_LISTING_GROWTH_FACTOR: Final = 8


class RunGit(Protocol):
    """A function that runs `git` in one repository and returns its stdout. Raises GitError on failure."""

    async def __call__(self, *words: str, stdin: bytes = b"", variables: Mapping[str, str] | None = None) -> bytes:
        """Run `git` with the arguments `words`. `variables` are added to its environment."""


class History(Frozen):
    """Describes which Git commits a checkout's `.git` contains: those reachable from `commit` and `refs`.

    In a shallow checkout, `boundary` lists the commits whose parents are left out, and `commits` lists all included
    commits. `is_short` means that the source repository lacks some of the requested commits. `staged` is the id of the
    tree to put in the Git index, if it differs from the tree of `commit`.
    """

    commit: str
    refs: Mapping[str, str] = field(default_factory=dict)
    boundary: tuple[str, ...] = ()
    is_short: bool = False
    commits: tuple[str, ...] = ()
    staged: str = ""


def is_commit_name(text: str) -> bool:
    """Return whether `text` is a full SHA-1 or SHA-256 object id."""
    return _COMMIT.fullmatch(text) is not None


def object_format(commit: str) -> str:
    """Return the repository's hash algorithm, based on the length of a commit id."""
    return "sha256" if len(commit) > _SHA1_CHARS else "sha1"


def read_shallow_commits(shallow: Path) -> frozenset[str]:
    """Read a repository's `shallow` file, which lists the commits whose parents are missing."""
    return frozenset(shallow.read_text(encoding="ascii", errors="replace").split() if exists(shallow) else ())


def as_lines(lines: Iterable[str]) -> bytes:
    """Return the input of a Git command that reads one name from each line."""
    return "".join(f"{line}\n" for line in lines).encode()


async def history_of(git: RunGit, commit: str, depth: int, cut: frozenset[str], places: Sequence[str]) -> History:
    """Determine which commits and refs to include in the `.git` directory of a checkout of `commit`.

    `depth` limits the history as in `git clone --depth`. A `depth` of 0 selects the full history, plus all refs that
    start with a prefix in `places`, such as `refs/tags/`. If the source repository is itself shallow, `cut` lists the
    commits whose parents the source lacks.
    """
    if depth:
        return await _shallow_history(git, commit, depth, source_boundary=cut)
    return await _full_history(git, commit, ref_prefixes=places, source_boundary=cut)


async def _full_history(
    git: RunGit, commit: str, ref_prefixes: Sequence[str], source_boundary: frozenset[str]
) -> History:
    """Return all the history that the source repository has for `commit` and for the refs under `ref_prefixes`."""
    listed = await git("for-each-ref", "--format=%(refname) %(objectname)", *ref_prefixes)
    refs = dict(line.split(" ") for line in os.fsdecode(listed).split("\n") if line)
    tips = as_lines([commit, *refs.values()])
    # The reachable commits matter only for a shallow source. Otherwise the command only checks that the tips exist.
    limit = () if source_boundary else ("--max-count=1",)
    reached = (await git("rev-list", "--stdin", *limit, stdin=tips)).decode().split()
    boundary = tuple(sorted(source_boundary.intersection(reached)))
    return History(commit=commit, refs=refs, boundary=boundary, is_short=bool(boundary))


async def _shallow_history(git: RunGit, commit: str, depth: int, source_boundary: frozenset[str]) -> History:
    """Return the history that a shallow clone of `commit` with this `depth` would have.

    `git rev-list` orders commits by date, not by distance from `commit`. The command is therefore repeated with a
    growing limit until its output covers the whole depth.
    """
    count = depth
    while True:
        listed = await git("rev-list", "--parents", f"--max-count={count}", commit, "--")
        parents = {child: its_parents for child, *its_parents in map(str.split, listed.decode().splitlines())}
        oldest, newer = _walk_generations(commit, depth, parents)
        is_depth_covered = oldest <= parents.keys()
        is_history_exhausted = len(parents) < count
        if is_depth_covered or is_history_exhausted:
            break
        count *= _LISTING_GROWTH_FACTOR

    included = newer | oldest
    cut_by_depth = {one for one in oldest if parents.get(one)}  # a root commit has no parents to leave out
    cut_by_source = source_boundary & included
    source_ends_early = bool(source_boundary & newer)
    return History(
        commit=commit,
        boundary=tuple(sorted(cut_by_depth | cut_by_source)),
        is_short=source_ends_early,
        commits=tuple(sorted(included)),
    )


def _walk_generations(commit: str, depth: int, parents: Mapping[str, Sequence[str]]) -> tuple[set[str], set[str]]:
    """Walk back from `commit`, and return the commits of the oldest generation reached and those of all newer ones.

    `commit` is generation 1, its parents are generation 2, and so on. The walk stops at generation `depth`, or earlier
    at a generation that is empty or has a commit that `parents` does not list.
    """
    newer: set[str] = set()
    generation = {commit}
    for _ in range(depth - 1):
        if not generation or not generation <= parents.keys():
            break
        newer |= generation
        generation = {parent for child in generation for parent in parents[child]} - newer
    return generation, newer
