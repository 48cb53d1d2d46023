"""Stores the checkout of a deployment on the masters, and restores it for a rollback without the Git server.

The files are taken before they reach a workspace, so they are the same on every runtime, and no step has changed them.
"""

from __future__ import annotations

import asyncio
import stat
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from os import fsencode
from pathlib import Path
from typing import Any, Final

from pistage.agent.checkout.files import CheckoutFiles
from pistage.agent.files.chunking import regrouped
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import Contents
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.background import run_in_thread
from pistage.core.attempt_events import ArtifactStored, AttemptEvent
from pistage.core.paths.selection import Selection
from pistage.value import Frozen
from pistage.wire import Assign, now_ms
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.stored_files import UploadRequest

_UPLOAD_S: Final = 600.0
_CONFIG: Final = ".git/config"


class StoredCheckout(Frozen, kw_only=False):
    """Transfers one attempt's checkout, if its assignment says so. A failed transfer causes only a warning."""

    assign: Assign
    transfers: FileTransfers
    report: Callable[[AttemptEvent], Awaitable[None]]

    async def collect(self, files: CheckoutFiles, fetch: Callable[[], Awaitable[None]]) -> None:
        """Fill `files` from the stored checkout. Without one, let `fetch` fill them from Git, and store them."""
        if not await self._restore(files):
            await fetch()
            await self._store(files)

    async def _store(self, files: CheckoutFiles) -> None:
        """Upload the collected `files` as a hidden artifact, which expires once no rollback needs its run."""
        if not (name := self.assign.stores_checkout_as):
            return
        attempt: dict[str, Any] = {"attempt_id": self.assign.attempt_id, "fence": self.assign.fence}
        # A restore ignores modification times, so all are 0. `is_open` would make the files writable by all users.
        entries = await run_in_thread(partial(files.entries, at_s=0, is_open=False))
        try:
            # Use at most a quarter of the task's timeout, so that the steps have enough time left.
            async with asyncio.timeout(min(_UPLOAD_S, self.assign.task.timeout_s / 4)):
                await self.transfers.announce(
                    UploadRequest(**attempt, size=files.size, files=len(entries), artifact=name)
                )
                # Cutting the upload into blocks by path makes later versions of the files cheaper to upload.
                sent = await self.transfers.send(_Reader(files), entries, is_cut_by_path=True)
        except (ExecutionError, TimeoutError) as error:
            reason = error.reason if isinstance(error, ExecutionError) else "the upload timed out"
            files.remarks.append(f"the checkout was not stored, so a rollback will need the Git server: {reason}")
            return
        stored = ArtifactStored(
            **attempt,
            name=name,
            bundle=sent.name,
            files=sent.files,
            size=sent.size,
            at=now_ms(),
            keep_ms=0,  # no retention period of its own: it is kept only while a rollback needs the run
        )
        await self.report(stored)

    async def _restore(self, files: CheckoutFiles) -> bool:
        """Add the stored checkout to the empty `files`. Return False if they must be fetched with Git instead."""
        if not self.assign.stored_checkout:
            return False
        directory = files.scratch / "stored"
        directory.mkdir()
        # `names` and `home` are paths as a step sees them. No step sees this directory, so they are placeholders.
        tree = DirectoryTree([MappedDirectory(directory=directory)], names=(), home="/")
        try:
            await self.transfers.put(self.assign.stored_checkout, tree)  # downloads the artifact into `tree`
        except ExecutionError as error:
            files.remarks.append(f"the stored checkout is unavailable, so Git was used: {error.reason}")
            return False
        await run_in_thread(_add_all, files, directory, (await tree.find(Selection(["**"]))).entries)
        return True


class _Reader(Frozen, kw_only=False):
    """Lets `FileTransfers.send` read the contents of a checkout's files."""

    checkout: CheckoutFiles

    def read(self, files: Sequence[BundleEntry], lengths: Sequence[int]) -> Contents:
        return regrouped(self.checkout.contents(files), lengths)


def _add_all(files: CheckoutFiles, directory: Path, entries: Sequence[BundleEntry]) -> None:
    """Add the `entries` that were downloaded to `directory`, and record each repository's hash algorithm."""
    # The copies of LFS files in `.git` do not count towards the size limit, just as in `add_lfs_objects`.
    files.raise_limit(sum(one.size for one in entries if "/.git/lfs/" in f"/{one.path}"))
    for one in entries:
        if one.kind is FileKind.DIRECTORY:
            files.add_directory(one.path)
        elif one.kind is FileKind.LINK:
            files.add_link(one.path, fsencode(one.target))
        else:
            files.add_file(one.path, directory / one.path, is_executable=bool(one.mode & stat.S_IXUSR))
            if f"/{one.path}".endswith(f"/{_CONFIG}"):
                _record_hash_algorithm(files, one.path)


def _record_hash_algorithm(files: CheckoutFiles, config_path: str) -> None:
    """Record whether a repository uses SHA-1 or SHA-256. `config_path` is a path such as "vendor/lib/.git/config"."""
    is_sha256 = b"\n\tobjectformat = sha256\n" in files.read(config_path)
    prefix = config_path.removesuffix(_CONFIG)
    files.repositories[prefix] = "sha256" if is_sha256 else "sha1"
