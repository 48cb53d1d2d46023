"""Packs the Git history that is uploaded together with a user's working tree.

It consists of the commits that HEAD and the branches of one remote can reach, and of the tags of those commits. Other
local branches, stashes and other remotes stay on the user's machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from pistage.background import run_in_thread
from pistage.git.history import REMOTE_BRANCHES, History, as_lines
from pistage.git.local_repository import LocalRepository
from pistage.git.program import GitError
from pistage.value import Frozen, replace


class WrittenPack(Frozen):
    """A pack file. `parts` has the sizes of its parts in file order: first `b"header"`, then each object by its id."""

    file: Path
    parts: dict[bytes, int]


class MergeBase(Frozen):
    """The commit at which the working tree's history leaves `branch` of the cluster's repository."""

    branch: str
    commit: str


async def shared_history(
    repository: LocalRepository, commit: str, depth: int, remote_name: str, base: MergeBase | None
) -> History:
    """Select the commits and refs for one `checkout.depth`, where 0 means the full history.

    In the full history, the branches of `remote_name` become those of `origin`. `commit` is HEAD, or "" if the
    repository has no commits yet.
    """
    place = f"refs/remotes/{remote_name}/"
    history = await repository.history(commit, depth, [place])
    is_shallow = depth != 0
    if is_shallow or not commit:
        return history
    refs = {REMOTE_BRANCHES + name.removeprefix(place): one for name, one in history.refs.items()}
    refs.pop(f"{REMOTE_BRANCHES}HEAD", None)
    if base is not None and not await _agrees(repository, refs.get(REMOTE_BRANCHES + base.branch), commit, base):
        # The clone's copy of the branch is outdated. `git diff origin/main...HEAD` must still find the right base.
        refs[REMOTE_BRANCHES + base.branch] = base.commit
    reached = await repository.git("rev-list", "--stdin", stdin=as_lines([commit, *refs.values()]))
    tags = await repository.tags()
    return replace(history, refs=refs | tags.within(reached.decode().split()))


async def objects_of(
    repository: LocalRepository, history: History, new_parents: Sequence[str] | None, scratch: Path
) -> list[bytes]:
    """Return the ids of all objects of a history, the most recent first.

    `new_parents` is set if the newest commit was made of the edits. Its trees and blobs are then left out.
    """
    if not history.commit:
        return []
    commits = list(history.commits or [history.commit, *(new_parents or ())])
    new = [] if new_parents is None else [history.commit]
    tips = as_lines([*(one for one in commits if one not in new), *history.refs.values()])
    words = ["rev-list", "--objects", "--no-object-names", "--missing=print", "--stdin"]
    if history.commits:  # a shallow history lists all its commits, so their parents must not be followed
        words.append("--no-walk")
    listed = (await repository.git(*words, stdin=tips)).split()
    # The objects that a partial clone lacks are listed as `?ID`. Packing them makes Git fetch them all at once, whereas
    # the walk would fetch them one by one. A fetched tree can reveal further missing objects.
    while missing := [name[1:] for name in listed if name.startswith(b"?")]:
        await repository.git("pack-objects", "--quiet", "--window=0", f"{scratch}/fetched", stdin=_lines(missing))
        listed = (await repository.git(*words, stdin=tips)).split()
    return [*map(str.encode, new), *listed]


async def write_pack(repository: LocalRepository, objects: Sequence[bytes], algorithm: str, base: Path) -> WrittenPack:
    """Write a pack in which no object depends on its offset, so that the next pack can share most of its blocks."""
    # Reuse existing deltas. Searching for new ones would take longer than copying the objects.
    name = await repository.git("pack-objects", "--quiet", "--window=0", str(base), stdin=_lines(objects))
    file = Path(f"{base}-{name.decode().strip()}.pack")
    index = await run_in_thread(file.with_suffix(".idx").read_bytes)
    size = (await run_in_thread(file.stat)).st_size
    listed = await repository.git("show-index", f"--object-format={algorithm}", stdin=index)
    return WrittenPack(file=file, parts=_part_sizes(listed, size))


async def _agrees(repository: LocalRepository, tip: str | None, commit: str, base: MergeBase) -> bool:
    """Return whether the clone's `tip` of a branch has the same merge base with `commit` as the cluster's."""
    if tip is None:
        return False
    try:
        return base.commit in (await repository.git("merge-base", "--all", tip, commit)).decode().split()
    except GitError:  # they have none
        return False


def _part_sizes(shown_index: bytes, pack_size: int) -> dict[bytes, int]:
    """Return `WrittenPack.parts`, given the output of `git show-index`. Each part ends where the next one starts."""
    object_starts = []
    for line in shown_index.splitlines():
        offset, object_id, *_ = line.split()
        object_starts.append((int(offset), object_id))
    starts = [(0, b"header"), *sorted(object_starts)]
    ends = [start for start, _ in starts[1:]] + [pack_size]
    return {part: end - start for (start, part), end in zip(starts, ends, strict=True)}


def _lines(names: Sequence[bytes]) -> bytes:
    return b"\n".join([*names, b""])
