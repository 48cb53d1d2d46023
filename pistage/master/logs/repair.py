"""Repair of damaged logs: fetches an attempt's log files from another master that has the same index.

A run's log index has one fixed-size record for each chunk of output. The output itself is in one file for each step and
stream of an attempt. Once an attempt's logs are archived, a master keeps only a "stub": a pointer into the archive.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from pistage import raft
from pistage.errors import Code, PistageError
from pistage.master.logs import run_index
from pistage.master.logs.compacted_file import expand_compacted
from pistage.master.logs.follower_feed import ReplicationTransport
from pistage.master.logs.run_index import RECORD_BYTES
from pistage.wire.log_replication import Fetch, Fetched

_FETCH_S = 15.0


class RepairGroup(Protocol):
    """The cluster information that log repair needs. `Replica` implements it."""

    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def leader(self) -> str | None: ...
    @property
    def membership(self) -> raft.Membership: ...


class OutputRepair:
    """Fetches logs from other masters, to replace damaged files under `directory`."""

    def __init__(self, group: RepairGroup, transport: ReplicationTransport, directory: Path) -> None:
        self._group = group
        self._transport = transport
        self._directory = directory

    @property
    def sources(self) -> Sequence[str]:
        """Return the other masters from which to fetch intact copies of damaged logs, leader first.

        The list is empty while there is no leader.
        """
        group = self._group
        if group.leader is None:
            return ()
        # Try the leader first, because it has the most data.
        return sorted(set(group.membership.members) - {group.node_id}, key=lambda node_id: node_id != group.leader)

    async def fetch(self, node_id: str, run_id: str, attempt_id: str, into: Path) -> None:
        """Fetch an attempt's logs from the master `node_id` as plain files, into the new directory `into`.

        Raises PistageError if that master does not respond, has a different index, or lacks some of the data.
        """
        try:
            await self._fetch(node_id, run_id, attempt_id, into)
        except OSError as error:  # not fatal here: if the disk has failed, the next write finds out
            raise PistageError(Code.UNAVAILABLE, f"the fetched logs could not be written: {error.strerror}") from None

    async def _fetch(self, node_id: str, run_id: str, attempt_id: str, into: Path) -> None:
        index = self._directory / run_id / "index"
        await asyncio.to_thread(_create_empty, into)
        start, end = await asyncio.to_thread(_range_of, index, attempt_id)
        while start < end:
            # The other master compares the preceding record with its own, to check that the two indexes match.
            previous_record = run_index.read_raw(index, start - 1, 1) if start else b""
            # A `Fetch` makes the other master promise to reject leaders of earlier terms. That is harmless here,
            # because the request carries the current leader's term.
            question = Fetch(self._group.term, run_id, start, previous_record)
            answer = await self._transport.ask(node_id, question, _FETCH_S)
            assert isinstance(answer, Fetched)
            start += await asyncio.to_thread(_write_attempt, answer, index, start, attempt_id, into)
            stub = dict(answer.stubs).get(attempt_id)
            if stub:  # the other master has archived the attempt's logs, and holds only a pointer to them
                return await asyncio.to_thread(_write_archived, stub, into)


def _create_empty(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()


def _range_of(index: Path, attempt_id: str) -> tuple[int, int]:
    """Return the half-open range of index record numbers that covers all records of the attempt."""
    numbers = [number for number, record in enumerate(run_index.all_records(index)) if record.attempt_id == attempt_id]
    return (numbers[0], numbers[-1] + 1) if numbers else (0, 0)


def _write_attempt(answer: Fetched, index: Path, start: int, attempt_id: str, into: Path) -> int:
    """Append one attempt's log data, as fetched from another master, to its files in the directory `into`.

    Returns the number of index records in the response `answer`. Raises PistageError `unavailable` if they differ from
    the local index.
    """
    count = len(answer.records) // RECORD_BYTES
    # `fit.is_taken` means that the other master accepted the preceding record of the request.
    if not answer.fit.is_taken or not count or run_index.read_raw(index, start, count) != answer.records:
        raise PistageError(Code.UNAVAILABLE, f"its index differs from record {start} on")
    data = memoryview(answer.data)
    at = 0
    stubs = dict(answer.stubs)
    # The response has no data for archived attempts, which have a stub instead.
    records_with_data = [record for record in run_index.unpack(answer.records) if record.attempt_id not in stubs]
    # `data` is the output of these records, concatenated. It includes other attempts' output, which is skipped.
    for (of_attempt, step, stream), _file_offset, length in run_index.spans(records_with_data):
        if of_attempt == attempt_id:
            with (into / f"{step}.{stream}").open("ab") as file:
                file.write(data[at : at + length])
        at += length
    return count


def _write_archived(stub: bytes, into: Path) -> None:
    """Download an attempt's logs from the archive, and write them uncompressed into the directory `into`.

    `stub` is the content of the local file that points to the archived logs.
    """
    (into / "stub").write_bytes(stub)
    expand_compacted(into / "stub", into / "whole")
    for path in (into / "whole").iterdir():
        path.replace(into / path.name)
