"""Checkouts of a local working tree, including uncommitted changes, for runs on the user's own machine.

Nothing is written to the working tree or its repository.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from pathlib import Path

from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.history import CheckoutRepository, add_history, write_history
from pistage.background import run_in_thread
from pistage.core.plans.git import BRANCHES, TAGS, Checkout, GitFacts
from pistage.core.repositories.submodule_urls import public_url, submodule_url
from pistage.git.history import History, is_commit_name
from pistage.git.local_repository import LocalRepository, LocalSubmodules, describe_gaps
from pistage.git.working_files import (
    EXECUTABLE,
    LINK,
    SUBMODULE,
    WorkingFile,
    colliding_paths,
    list_tree,
    working_files,
)
from pistage.value import Frozen, replace
from pistage.wire import Assign

_FULL_HISTORY = 0  # the depth of a checkout that is not shallow


class WorkingTreeSource:
    """A `CheckoutSource` for the working tree at `top`: its tracked files, and untracked ones that are not ignored."""

    def __init__(self, top: Path, *, timeout_s: float) -> None:
        self._top = top
        self._timeout_s = timeout_s

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        if not all(map(is_commit_name, filter(None, (git.commit, git.tree_commit)))):
            raise refusal("the commit id is not valid")
        main = CheckoutRepository(branch=git.branch, default_branch=git.default_branch)
        waiting = [_WaitingRepository(place=main, commit=git.commit, depth=checkout.depth, planned=git.tree_commit)]
        for repository in waiting:  # submodules are appended during the loop
            place = repository.place
            tree = LocalRepository(self._top / place.prefix, self._timeout_s)
            submodules = await _add_repository(files, tree, repository, checkout)
            for path, is_shallow in submodules.items():
                head = await LocalRepository(tree.top / path, self._timeout_s).head()
                below = CheckoutRepository(prefix=f"{place.prefix}{path}/")
                depth = checkout.depth if is_shallow else _FULL_HISTORY
                waiting.append(_WaitingRepository(place=below, commit=head, depth=depth))


class _WaitingRepository(Frozen):
    """The main repository or a submodule, which has yet to be added to the checkout."""

    place: CheckoutRepository
    commit: str
    depth: int
    planned: str = ""  # `GitFacts.tree_commit`; without it, the edits are only staged


async def _add_repository(
    files: CheckoutFiles, tree: LocalRepository, repository: _WaitingRepository, checkout: Checkout
) -> dict[str, bool]:
    """Add the working files of one local repository to the checkout, and build a `.git` directory.

    Return the repository's submodules, which the caller must add next. The result maps each submodule's path to whether
    the submodule is shallow.
    """
    place = repository.place
    listed = await list_tree(tree.git)
    present = await run_in_thread(lambda: list(working_files(tree.top, listed)))
    copied = {one.path for one in present}
    scratch = Path(tempfile.mkdtemp(dir=files.scratch))
    # From here on, `tree.git` writes its index and new objects to `scratch` instead of the user's repository.
    staged = await tree.stage_tree(scratch, listed, present)
    overlooked = await tree.edited(staged)
    if staged.absent:
        await tree.fetch_files_of_head(scratch)
    restored = await tree.restore(overlooked | {one.path for one in staged.absent}, listed, scratch / "files")
    converted = await _restore_line_endings(tree, [one for one in present if one.path not in overlooked], scratch)
    not_from_disk = overlooked | {one.path for one in converted}
    from_disk = [one for one in present if one.path not in not_from_disk]
    await run_in_thread(_add_files, files, tree.top, place.prefix, from_disk)
    await run_in_thread(_add_files, files, scratch / "files", place.prefix, [*restored, *converted])
    history = await _history_with_edits(tree, repository)
    await write_history(tree.git, history, scratch)
    submodules = await tree.submodules(listed, copied) if checkout.has_submodules else LocalSubmodules()
    origin = public_url(await tree.setting("remote.origin.url"))
    urls = {one.name: submodule_url(one.url, origin) or one.url for one in submodules.declared}
    place = replace(place, url=origin, autocrlf=await tree.setting("core.autocrlf"))
    await run_in_thread(add_history, files, history, scratch, place, urls)
    # The result lists the Git LFS files that hold only a pointer instead of their content.
    pointers = await run_in_thread(files.add_lfs_objects, place.prefix, await tree.paths_with("filter=lfs"))
    files.remarks += describe_gaps(
        place.prefix,
        listed,
        colliding=await run_in_thread(colliding_paths, tree.top, copied),
        unfetched=submodules.unfetched,
        pointers=pointers if checkout.has_lfs else (),
        is_short=history.is_short,
        overlooked=overlooked,
    )
    return {path: submodules.is_shallow(path) for path in submodules.fetched}


async def _restore_line_endings(
    tree: LocalRepository, entries: Iterable[WorkingFile], scratch: Path
) -> list[WorkingFile]:
    """Write the `entries` that have CRLF only for the user's settings to `scratch`, as in a clone, and return them."""
    paths = await tree.with_added_cr()
    converted = [one for one in entries if one.path in paths and one.mode not in {LINK, SUBMODULE}]
    if converted:
        await tree.write_unfiltered([one.path for one in converted], scratch / "files", filters=())
    return converted


async def _history_with_edits(tree: LocalRepository, repository: _WaitingRepository) -> History:
    """Select the history of a repository whose files are staged."""
    staged = (await tree.git("write-tree")).decode().strip()
    planned = repository.planned
    commit = await tree.commit(staged, repository.commit) if planned else repository.commit
    history = await tree.history(commit, repository.depth, (BRANCHES, TAGS, "refs/remotes/"))
    refs = dict(history.refs)
    if planned not in {"", commit, repository.commit}:
        # The files were edited after the run was planned, as before a retry. `.git.commit` must still name them.
        refs[f"refs/replace/{planned}"] = commit
    return replace(history, staged=staged, refs=refs)


def _add_files(files: CheckoutFiles, top: Path, prefix: str, entries: Iterable[WorkingFile]) -> None:
    """Add `entries` from the directory `top` to the checkout, under `prefix`."""
    for path, mode, target in entries:
        files.add_parents(prefix + path)
        if mode == LINK:
            files.add_link(prefix + path, target)
        elif mode == SUBMODULE:
            files.add_directory(prefix + path)
        else:  # the user may edit the file in place, so `may_change` has it copied instead of hard-linked
            files.add_file(prefix + path, top / path, is_executable=mode == EXECUTABLE, may_change=True)
