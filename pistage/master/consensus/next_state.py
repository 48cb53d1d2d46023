"""The next generation of the state database, which is prepared beside the one in use.

It starts as a downloaded snapshot or as a rebuilt copy of the current state, and is then brought up to date with Raft
log entries. Every step survives a failure or a restart, so a retry continues the work.
"""

from __future__ import annotations

import asyncio
import shutil
import threading
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from pistage import platforms, raft
from pistage.background import finish_even_if_cancelled, run_in_thread
from pistage.core import limits
from pistage.file_status import exists
from pistage.master.consensus.kept_log import is_last_batch
from pistage.master.state import page_copy, snapshots
from pistage.master.state.database import StateDatabase
from pistage.master.state.directories import disk_full, sync_directory
from pistage.master.state.progress import ProgressLog

_MARKER = "incoming"  # distinguishes this directory from one that an interrupted `cluster recover` left behind


class NextState:
    """Prepares the state database at `path`. A call that is cancelled first waits for its thread."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.state: StateDatabase | None = None

    @property
    def is_started(self) -> bool:
        return exists(self.path.with_name(_MARKER))

    async def open(self, write: Callable[[Path], Awaitable[None]], progress: ProgressLog) -> StateDatabase:
        """Open the state database, and create its file first if no earlier call has done so.

        To create the file, this calls `write` with a temporary path. `write` must fill that file and sync it. The file
        may already hold partial content from an interrupted call.
        """
        if not self.is_started:
            await self.discard()
            await run_in_thread(self._start)
        if not exists(self.path):
            partial = self.path.with_suffix(".part")
            await write(partial)
            await run_in_thread(self._complete, partial)
        if self.state is None:
            progress.note("opening the state")
            opening = asyncio.get_running_loop().run_in_executor(None, StateDatabase.open_fetched, self.path)
            self.state = await finish_even_if_cancelled(opening, discard=StateDatabase.close)
        return self.state

    async def catch_up(self, load: Callable[[int], Awaitable[Sequence[raft.Entry]]], progress: ProgressLog) -> None:
        """Apply the entries that `load` returns for the state's index, until the state is nearly up to date.

        A small batch is the last one: it is applied so quickly that few new entries are committed in the meantime.
        """
        assert self.state is not None, "opened first"
        while True:
            entries = await load(self.state.position.index)
            for at in range(0, len(entries), limits.APPLY_BATCH_MAX):
                await run_in_thread(self.state.apply_or_fail, entries[at : at + limits.APPLY_BATCH_MAX])
            progress.note(f"applying the Raft log, at index {self.state.position.index}")
            if is_last_batch(entries):
                return

    async def make_durable(self) -> None:
        """Checkpoint the state, before the Raft log relies on it. Raise PistageError `storage` if the disk is full."""
        assert self.state is not None, "opened first"
        await run_in_thread(self.state.checkpoint)
        if self.state.durable_index < self.state.position.index:
            raise disk_full()

    async def discard(self) -> None:
        """Close the state and delete its files."""
        await self.close()
        self.path.with_name(_MARKER).unlink(missing_ok=True)
        ignore_errors = True
        await run_in_thread(shutil.rmtree, self.path.parent, ignore_errors)

    async def close(self) -> None:
        """Close the state, and keep its files."""
        if (state := self.state) is not None:
            self.state = None
            await run_in_thread(state.close)

    def _start(self) -> None:
        self.path.parent.mkdir(parents=True)
        self.path.with_name(_MARKER).touch()
        sync_directory(self.path.parent.parent)

    def _complete(self, partial: Path) -> None:
        partial.replace(self.path)
        sync_directory(self.path.parent)


async def write_rebuilt(state: StateDatabase, to: Path, progress: ProgressLog) -> None:
    """Rebuild the state in the file `to` and sync it. A cancellation interrupts the work."""
    is_cancelled = threading.Event()

    def write() -> None:
        snapshots.refuse_unless_copy_fits(state.path)
        state.verify(is_cancelled.is_set)  # the copy gets new checksums, which would hide any damage
        total_bytes = page_copy.copy_bytes(state.path)

        def report(done_bytes: int) -> bool:
            """Log the progress, and return True if the copy should be aborted."""
            progress.report(done_bytes, total_bytes)
            return is_cancelled.is_set()

        page_copy.rebuild(state.path, to, report)
        with to.open("rb") as file:
            platforms.sync_file(file.fileno())

    writing = asyncio.get_running_loop().run_in_executor(None, write)
    try:
        await asyncio.shield(writing)
    except asyncio.CancelledError:
        # Tell the thread to stop, and wait for it. Its error, which the interruption causes, is ignored.
        is_cancelled.set()
        await asyncio.gather(finish_even_if_cancelled(writing), return_exceptions=True)
        raise
