"""The file listings of uploaded working trees, and their differences from the commits of a repository."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress

from pistage.core import limits
from pistage.core.plans.git import GitFacts
from pistage.core.reuse.files import differing_paths
from pistage.errors import Code, PistageError
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.repositories.history import QUERY_S, CommitHistory
from pistage.wire.uploaded_tree import damaged_tree, listing_size


async def read_listing(bundles: BundleReader, bundle: str) -> bytes:
    """Return the output of `git ls-tree -r -z` for an uploaded tree. Raises PistageError.

    The tree is stored as a bundle, which has a list of file entries and the concatenated contents of those files. The
    listing is always the first file.
    """
    root = await bundles.root(bundle)
    first_entries = await bundles.entries(root, number=0) if root.entries else []
    size = listing_size(first_entries)
    if size > sum(block.length for block in root.contents):
        raise damaged_tree("its listing is incomplete")
    async with aclosing(bundles.contents(root, 0, size)) as parts:
        listed = b"".join([bytes(part) async for part in parts])
    if listed and not listed.endswith(b"\0"):
        raise damaged_tree("its listing is incomplete")
    return listed


class UploadedCommit:
    """Compares an uploaded tree with a repository's commits, as if it were the commit `git.commit`.

    That commit is the HEAD of the user's working tree. Its id comes from the user, so it is never fetched from the Git
    server. Methods raise PistageError.
    """

    def __init__(self, listed: bytes, history: CommitHistory, git: GitFacts) -> None:
        self._listed = listed
        self._history = history
        self._git = git

    async def list_files(self, commit: str) -> bytes:
        assert commit == self._git.commit, "only the tree's own files are listed"
        return self._listed

    async def list_earlier_files(self, commit: str, other: str | None) -> bytes:
        """List the files of a repository's commit.

        If `other` is set, list those of the merge base of `commit` and the uploaded tree instead. The value of `other`
        is not needed, because it always stands for the tree.
        """
        return await self._list_commit(commit if other is None else await self._base_of(commit))

    async def changed_paths(self, since: str, commit: str, *, from_merge_base: bool) -> tuple[str, ...] | None:
        """Return the paths in which the tree differs from `since`, or None if they are too many or unknown."""
        try:
            earlier = await self.list_earlier_files(since, commit if from_merge_base else None)
        except PistageError:
            return None
        paths = await asyncio.to_thread(differing_paths, earlier, self._listed)
        return paths if len(paths) <= limits.CHANGED_PATHS_MAX else None

    async def _base_of(self, commit: str) -> str:
        """Return the merge base of `commit` and the tree, or `commit` itself if the masters know none."""
        known = (self._git.commit, self._git.remote.base_commit if self._git.remote else "")
        for ancestor in filter(None, known):  # HEAD may never have been pushed
            with suppress(PistageError):
                return await self._history.without_fetches().merge_base(commit, ancestor)
        return commit

    async def _list_commit(self, commit: str) -> bytes:
        try:
            async with asyncio.timeout(QUERY_S):
                return await self._history.list_files(commit)
        except TimeoutError:
            raise PistageError(Code.UNAVAILABLE, f"the commit was not fetched within {QUERY_S:g} s") from None
