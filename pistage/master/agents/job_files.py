"""Checks the artifacts that a task receives, on behalf of agents up to version 0.5.0, which cannot do so themselves.

If several matrix jobs stored different contents at one path, such an agent silently keeps the last job's file. It also
silently omits an artifact's file times, and its links that point outside the artifact. The leader detects both cases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from pistage.core import limits
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from pistage.errors import TRANSIENT_CODES, Code, PistageError
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.files.store import BlockStore
from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry, BundleRoot
from pistage.wire.job_files import find_conflict


class JobFileCheck:
    """Checks one assignment at a time, to bound the leader's memory."""

    def __init__(self, blocks: BlockStore) -> None:
        self._blocks = blocks
        self._reader = BundleReader(blocks)
        self._turn = asyncio.Lock()

    async def refusal_of(self, files: Sequence[StoredFiles]) -> Result | None:
        """Return the result of an attempt that must not start with these files, or None."""
        counts: dict[str, int] = {}  # the number of entries read so far, by bundle

        async def read_index(bundle: str) -> tuple[BundleRoot, list[BundleEntry]]:
            """Read the list of files of a bundle, which is one stored artifact. The list spans several blocks."""
            root = await self._reader.root(bundle)
            entries = list[BundleEntry]()
            for number in range(len(root.entries)):
                entries += await self._reader.entries(root, number)
                counts[bundle] = len(entries)
                if sum(counts.values()) > limits.COMPARED_FILES_MAX:
                    raise PistageError(Code.INVALID, f"there are over {limits.COMPARED_FILES_MAX}; upgrade the agent")
            return root, entries

        try:
            async with self._turn:
                reason = await find_conflict(files, read_index, lambda name: self._blocks.get(bytes.fromhex(name)))
        except (PistageError, ValueError) as error:  # bundle digests come from agents, so they may be malformed
            reason = f"the files of the matrix jobs cannot be compared: {error}"
            if isinstance(error, PistageError) and error.code in TRANSIENT_CODES:
                return Result(state=State.LOST, failure=FailureClass.LOST, reason=reason)
        if reason is None:
            return None
        return Result(state=State.FAILED, failure=FailureClass.REFUSED, reason=reason[: limits.REASON_CHARS_MAX])

    async def omissions_of(self, files: Sequence[StoredFiles]) -> list[str]:
        """Describe what an older agent does not restore. Raises PistageError or ValueError for an unreadable bundle."""
        found = []
        for one in files:
            root = await self._reader.root(one.bundle)
            artifact = one.source or one.directory  # a checkpoint has neither
            name = artifact or "a checkpoint"
            if root.outer_links:
                found.append(f"omits the links that point outside {name}")
            if root.keeps_times and artifact:
                found.append(f"ignores `touch: false` of {name}")
        return list(dict.fromkeys(found))
