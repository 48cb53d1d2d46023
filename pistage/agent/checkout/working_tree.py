"""Checkouts of a local working tree, including uncommitted changes, for runs on the user's own machine.

Nothing is written to the working tree or its repository.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from pistage.agent.checkout.files import CheckoutFiles, refusal
from pistage.agent.checkout.history import CheckoutRepository, add_history, write_history
from pistage.background import run_in_thread
from pistage.core.plans.git import BRANCHES, TAGS, Checkout, GitFacts
from pistage.core.repositories.submodule_urls import public_url, submodule_url
from pistage.git.history import is_commit_name
from pistage.git.local_repository import LocalRepository, LocalSubmodules, describe_gaps
from pistage.git.working_files import (
    EXECUTABLE,
    LINK,
    SUBMODULE,
    TreeListing,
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
        if git.commit and not is_commit_name(git.commit):
            raise refusal("the commit id is not valid")
        main = CheckoutRepository(branch=git.branch, default_branch=git.default_branch)
        waiting = [_WaitingRepository(place=main, commit=git.commit, depth=checkout.depth)]
        for repository in waiting:  # submodules are appended during the loop
            place = repository.place
            tree = LocalRepository(self._top / place.prefix, self._timeout_s)
            own_checkout = replace(checkout, depth=repository.depth)
            submodules = await _add_repository(files, tree, place, repository.commit, own_checkout)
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


async def _add_repository(
    files: CheckoutFiles, tree: LocalRepository, place: CheckoutRepository, commit: str, checkout: Checkout
) -> dict[str, bool]:
    """Add the working files of one local repository to the checkout, and build a `.git` directory.

    Return the repository's submodules, which the caller must add next. The result maps each submodule's path to whether
    the submodule is shallow.
    """
    listed = await list_tree(tree.git)
    copied = await run_in_thread(_add_files, files, tree.top, place.prefix, listed)
    scratch = Path(tempfile.mkdtemp(dir=files.scratch))
    history = await tree.history(commit, checkout.depth, (BRANCHES, TAGS, "refs/remotes/"))
    # Stage the copied files in a private index. From here on, `tree.git` writes its index and new objects to `scratch`
    # instead of the user's repository. `write-tree` gives the id of the staged tree.
    await tree.stage(scratch, listed, copied)
    history = replace(history, staged=(await tree.git("write-tree")).decode().strip())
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
        copied,
        colliding=await run_in_thread(colliding_paths, tree.top, copied),
        unfetched=submodules.unfetched,
        pointers=pointers if checkout.has_lfs else (),
        is_short=history.is_short,
    )
    return {path: submodules.is_shallow(path) for path in submodules.fetched}


def _add_files(files: CheckoutFiles, top: Path, prefix: str, listed: TreeListing) -> set[str]:
    """Add the paths in `listed` from the local working tree at `top` to the checkout, under `prefix`.

    Paths that no longer exist are skipped. Return those that were added.
    """
    added = set()
    for path, mode, target in working_files(top, listed):
        files.add_parents(prefix + path)
        if mode == LINK:
            files.add_link(prefix + path, target)
        elif mode == SUBMODULE:
            files.add_directory(prefix + path)
        else:  # the user may edit the file in place, so `may_change` has it copied instead of hard-linked
            files.add_file(prefix + path, top / path, is_executable=mode == EXECUTABLE, may_change=True)
        added.add(path)
    return added
