"""Packs one repository of a working tree: its files, its listing, and what the agent needs to build `.git`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

from pistage.background import run_in_thread
from pistage.cli.local.packed_contents import StagedFiles, find_files
from pistage.cli.local.packed_files import ScannedFile
from pistage.cli.local.packed_history import MergeBase, WrittenPack, objects_of, shared_history, write_pack
from pistage.core.repositories.submodule_urls import public_url, submodule_url
from pistage.git.history import History
from pistage.git.local_repository import LocalRepository, LocalSubmodules, describe_gaps
from pistage.git.objects import Listing, difference, parse_listing, tree_objects
from pistage.git.working_files import TreeListing, WorkingFile, colliding_paths, list_tree, working_files
from pistage.value import Frozen, replace
from pistage.wire.uploaded_tree import UploadedHistory, UploadedRepository

_FULL_HISTORY: Final = 0  # as a value of `checkout.depth`
_NO_REMOTE: Final = (
    "the checkout lacks the repository's branches, since no remote has its address; add one with `git remote add -f`"
)


class WantedRepository(Frozen):
    """Says which repository to pack, and what the run's tasks need of it."""

    prefix: str  # a submodule's path with a trailing slash, or "" for the top repository
    commit: str  # HEAD, or "" if there are no commits yet
    remote_name: str
    base: MergeBase | None = None
    depths: frozenset[int]  # the tasks' values of `checkout.depth`; 0 means the full history
    has_submodules: bool
    has_lfs: bool
    new_parents: tuple[str, ...] | None = None  # set if `commit` was made of the edits, so that Git lacks its tree


class PackedHistory(Frozen):
    """The history for one depth. `pack` has the objects that the shorter histories lack, if there are any."""

    depth: int
    history: History
    pack: WrittenPack | None


class PackedRepository(Frozen):
    """What is sent of one repository. Paths are relative to it.

    `listing` has the mode and object id of each path, as if all changes in the working tree were committed.
    The top repository gets a commit of that listing as its HEAD. For a submodule, `committed` has the differences
    between the listing and HEAD's, so that the agent can restore HEAD's tree.
    `untracked` has the size of each file that Git does not track.
    """

    described: UploadedRepository
    listing: Listing
    committed: Listing
    files: Mapping[str, ScannedFile]
    links: Mapping[str, bytes]
    lfs: Mapping[str, ScannedFile]  # the contents of those `files` that are LFS pointers
    untracked: Mapping[str, int]
    histories: tuple[PackedHistory, ...]
    submodules: LocalSubmodules
    warnings: tuple[str, ...]


async def pack_repository(
    repository: LocalRepository, wanted: WantedRepository, scratch: Path, check_sizes: Callable[[dict[str, int]], None]
) -> PackedRepository:
    """Pack a repository with the help of the empty directory `scratch`. `check_sizes` is called before any reading.

    The files pass through these stages:

    1. `listed` has the paths that Git reports. Its `others` are the untracked files.
    2. `entries` has the working files at those paths.
    3. `found` has the files to send and their sizes, before they are read.
    4. `staged` has their contents and object ids, as if all changes were committed.
    """
    listed = await list_tree(repository.git)
    entries = await run_in_thread(lambda: {one.path: one for one in working_files(repository.top, listed)})
    found = await find_files(repository, entries, has_lfs=wanted.has_lfs)
    check_sizes({wanted.prefix + path: size for path, size in found.sizes.items()})
    algorithm = (await repository.git("rev-parse", "--show-object-format")).decode().strip()
    head = parse_listing(await repository.git("ls-tree", "-r", "-z", wanted.commit)) if wanted.commit else {}
    staged = StagedFiles(repository, algorithm, found)
    await staged.scan(listed, head, scratch)
    links = staged.checked_links()
    if not wanted.prefix and (commit := await _commit_edits(repository, staged, wanted.commit, head)) != wanted.commit:
        wanted = replace(wanted, commit=commit, new_parents=tuple(await repository.parents(wanted.commit)))
        head = staged.listing
    histories = await _pack_histories(repository, wanted, staged, head, scratch)
    submodules = await _declared_submodules(repository, listed, entries) if wanted.has_submodules else LocalSubmodules()
    warnings = describe_gaps(
        wanted.prefix,
        listed,
        colliding=await run_in_thread(colliding_paths, repository.top, entries),
        unfetched=submodules.unfetched,
        pointers=await staged.pointers() if wanted.has_lfs else (),
        is_short=histories[-1].history.is_short,
        overlooked=await staged.overlooked_edits(),  # not sent, because of Git's assume-unchanged or skip-worktree
    )
    if _FULL_HISTORY in wanted.depths and not wanted.remote_name:
        warnings.append(_NO_REMOTE)
    sent = staged.files | staged.lfs
    return PackedRepository(
        described=await _describe(repository, wanted, algorithm, histories, submodules),
        listing=staged.listing,
        committed=difference(staged.listing, head) if wanted.commit else {},
        files=staged.files,
        links=links,
        lfs=staged.lfs,
        untracked={path: sent[path].size if path in sent else 0 for path in entries if path in listed.others},
        histories=histories,
        submodules=submodules,
        warnings=tuple(warnings),
    )


async def _commit_edits(repository: LocalRepository, staged: StagedFiles, commit: str, head: Listing) -> str:
    """Return what HEAD would be after `git add -A && git commit`. At present it is `commit`, with the files `head`."""
    is_merging = len(await repository.parents(commit)) > 1
    if staged.listing == head and not is_merging:
        return commit
    trees = await run_in_thread(tree_objects, staged.listing, staged.algorithm)
    return await repository.commit(next(reversed(trees)).decode(), commit)  # the root comes last


async def _declared_submodules(
    repository: LocalRepository, listed: TreeListing, entries: Mapping[str, WorkingFile]
) -> LocalSubmodules:
    """Find the submodules that a clone would fetch. The others, as with `update = none`, may be private or huge."""
    submodules = await repository.submodules(listed, entries.keys())
    return replace(submodules, fetched=tuple(sorted({one.path for one in submodules.declared})))


async def _pack_histories(
    repository: LocalRepository, wanted: WantedRepository, staged: StagedFiles, head: Listing, scratch: Path
) -> tuple[PackedHistory, ...]:
    """Pack the history of each depth, from the shortest to the full one. No object is packed twice."""
    known = await run_in_thread(staged.rebuilt, head)  # objects that the agent computes itself, so they are not packed
    converted = staged.converted()  # blobs that the agent cannot compute from their files
    histories = []
    for depth in sorted(wanted.depths, key=lambda depth: (depth == _FULL_HISTORY, depth)):
        history = await shared_history(repository, wanted.commit, depth, wanted.remote_name, wanted.base)
        needed = dict.fromkeys([*await objects_of(repository, history, wanted.new_parents, scratch), *converted])
        new = [name for name in needed if name not in known]
        known.update(new)
        pack = await write_pack(repository, new, staged.algorithm, scratch / f"depth-{depth}") if new else None
        histories.append(PackedHistory(depth=depth, history=history, pack=pack))
    return tuple(histories)


async def _describe(
    repository: LocalRepository,
    wanted: WantedRepository,
    algorithm: str,
    histories: Iterable[PackedHistory],
    submodules: LocalSubmodules,
) -> UploadedRepository:
    origin = await _origin_url(repository, wanted.remote_name)
    # Use each submodule's HTTP(S) URL. If it cannot be converted to one, send it as written, but without credentials.
    urls = {one.name: submodule_url(one.url, origin) or _without_login(one.url) for one in submodules.declared}
    return UploadedRepository(
        prefix=os.fsencode(wanted.prefix),
        commit=wanted.commit,
        is_sha256=algorithm == "sha256",
        histories=tuple(UploadedHistory(depth=one.depth, boundary=one.history.boundary) for one in histories),
        url=os.fsencode(origin),
        submodules=tuple((os.fsencode(name), os.fsencode(url)) for name, url in urls.items()),
    )


async def _origin_url(repository: LocalRepository, remote_name: str) -> str:
    """Return a remote's URL without credentials.

    A URL other than HTTP(S) may be an abbreviation. It is expanded here, because the agent lacks the `insteadOf` rules.
    """
    configured = public_url(await repository.setting(f"remote.{remote_name}.url"))
    if not configured or configured.startswith(("http://", "https://")):
        return configured
    expanded = await repository.git("ls-remote", "--get-url", "--", remote_name)
    return public_url(os.fsdecode(expanded).strip()) or configured


def _without_login(url: str) -> str:
    return url if url.startswith(("./", "../", "/")) else public_url(url)
