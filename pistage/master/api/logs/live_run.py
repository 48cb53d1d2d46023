"""Tracks a run while its logs are read: how much is replicated, whether the run has finished, and what is missing."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from pistage.core.plans.calls import calls_around
from pistage.errors import Code, PistageError
from pistage.master.api.logs.request import OFFSET_MAX
from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.consensus.replica import Replica
from pistage.master.logs.reading import gaps
from pistage.master.logs.reading.files import OutputFiles
from pistage.master.logs.reading.gaps import MissingOutput
from pistage.master.logs.reading.locate import SelectionLayout
from pistage.master.logs.reading.selection import StreamSelection
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.run_index import FrameRecord, RecordKind
from pistage.master.logs.store import OutputStore
from pistage.master.state.queries import log_queries, run_queries
from pistage.master.state.queries.call_queries import callers_in
from pistage.master.state.timestamps import rfc3339
from pistage.value import Frozen, replace

#: The stream numbers of log records.
_STDOUT: Final = 1
_STDERR: Final = 2


class OutputContext(Frozen, kw_only=False):
    """The components of a master that are needed to check which of a run's logs are stored and replicated."""

    replica: Replica
    output_store: OutputStore
    replication: OutputReplication


class LiveRunStatus(Frozen):
    """Supplies the log reader with current information about a run, such as whether it has finished or has new output,
    while `sender` streams one response.

    It implements the `LiveRuns` protocol of `pistage.master.logs.reading.walk`.

    One response can include the logs of several runs, which `selection.sources` lists. `source` is an index into it.
    """

    context: OutputContext
    files: OutputFiles
    is_stale: bool  # whether the client accepts stale data
    includes_kept: bool  # whether to include the logs of earlier runs whose task results this run reuses
    has_gaps: bool  # whether the response format can report gaps
    sender: SlicedResponse | None = None

    def news(self, run_id: str) -> asyncio.Event:
        """Return an event that is set when the run gets more logs or finishes."""
        return self.context.output_store.signals.changed(run_id)

    async def readable(self, run_id: str) -> int:
        """Return how many of a run's log records this master may serve, given the progress of log replication.

        There is no limit if the client accepts stale data.

        Raises PistageError `unavailable` if this master lost leadership.
        """
        return OFFSET_MAX if self.is_stale else await self.context.replication.readable(run_id)

    async def is_over(self, run_id: str, news: asyncio.Event) -> bool:
        """Return whether the run has finished. This always reads the current state, so it does not need `news`."""
        return await self._has_ended(run_id)

    async def _has_ended(self, run_id: str) -> bool:
        async with self.context.replica.reader.snapshot() as snapshot:
            return await run_queries.is_over(snapshot, run_id)

    async def update_attempts(self, selection: StreamSelection) -> None:
        async with self.context.replica.reader.snapshot() as snapshot:
            selection.set_attempts(await log_queries.attempts_with_output(snapshot, selection.run_id))

    async def update_sources(self, selection: StreamSelection) -> None:
        """Add the earlier runs whose task results the run has reused to `selection`, if the client wants their logs."""
        if self.includes_kept:
            async with self.context.replica.reader.snapshot() as snapshot:
                sources = tuple(await log_queries.output_sources(snapshot, selection.run_id))
            if len(sources) > len(selection.sources):
                await self.update_attempts(selection)
                selection.sources = sources

    async def wait(self, news: asyncio.Event) -> None:
        assert self.sender is not None, "only a response follows a log"
        await self.sender.wait(news)

    async def lost(self, selection: StreamSelection, source: int) -> Sequence[tuple[FrameRecord, MissingOutput]]:
        """Return a gap for each selected stream of a finished run that has fewer bytes stored than it should.

        For example, if a step printed 100 bytes, 10 are already known to be missing and 60 are stored, the last 30
        bytes are reported as lost.
        """
        run_id = selection.sources[source]
        if not self.has_gaps or not self.is_read(selection, source) or not await self._has_ended(run_id):
            return ()
        async with self.context.replica.reader.snapshot() as snapshot:
            rows = await log_queries.ended_steps(snapshot, run_id)
        ends = []  # for each stream: an empty record at its final offset, and its count of bytes known to be missing
        for attempt_id, step_id, stdout_bytes, stdout_missing, stderr_bytes, stderr_missing, finished_at in rows:
            streams = ((_STDOUT, stdout_bytes, stdout_missing), (_STDERR, stderr_bytes, stderr_missing))
            for stream, printed, known_missing in streams:
                if printed and selection.includes(source, (attempt_id, step_id, stream)):
                    end = FrameRecord(attempt_id, step_id, stream, length=0, offset=printed, at=finished_at)
                    ends.append((end, known_missing))
        if not ends:
            return ()
        stored_bytes = (await self.layout(selection)).sizes[source]
        found = []
        for end, known_missing in ends:
            printed_bytes = end.offset
            stored = stored_bytes[end.key]
            lost_bytes = printed_bytes - known_missing - stored
            if lost_bytes > 0:
                gap_start = printed_bytes - lost_bytes
                # A record's `offset` is a position in what the step printed, and its `place` one in the stored file.
                record = replace(end, length=lost_bytes, offset=gap_start, place=stored, kind=RecordKind.GAP_LOST)
                found.append((record, gaps.lost(lost_bytes)))
        return [(record, missing) for record, missing in found if selection.query.includes_time(record.at)]

    async def refuse_if_lost(self, selection: StreamSelection) -> None:
        """Raise PistageError `storage` if any of the requested logs are lost because the masters that stored them are
        gone.

        Call this before sending an empty response, which would otherwise suggest that there was no output.
        """
        for source in range(len(selection.sources)):
            if lost := await replace(self, has_gaps=True).lost(selection, source):
                count = sum(record.length for record, _ in lost)
                raise PistageError(Code.STORAGE, f"the masters that had its {count:,} bytes are gone")

    async def layout(self, selection: StreamSelection) -> SelectionLayout:
        """Build an index of the requested logs, used to find positions in the logs and to get their sizes.

        The index covers only the log records that this master may currently serve.
        """
        readable = [
            await self.readable(run_id) if self.is_read(selection, source) else 0
            for source, run_id in enumerate(selection.sources)
        ]
        directories = [self.files.of(run_id) for run_id in selection.sources]
        return await self.files.do(lambda: SelectionLayout(selection, directories, readable))

    async def dropped(self, selection: StreamSelection, source: int) -> Sequence[tuple[FrameRecord, MissingOutput]]:
        """Return a gap for each selected task that was kept from an earlier run whose logs have been deleted."""
        run_id = selection.sources[source]
        if run_id == selection.run_id or not self.has_gaps or not self.is_read(selection, source):
            return ()
        async with self.context.replica.reader.snapshot() as snapshot:
            found = (await log_queries.output_dropped(snapshot, [run_id])).get(run_id)
            if found is None:
                return ()
            rows = await log_queries.kept_tasks(snapshot, selection.run_id, run_id)
            callers = await callers_in(snapshot, selection.run_id)
            title_of = await run_queries.run_titles(snapshot, [run_id])
            title = title_of(run_id)
        dropped_at, reason = found
        missing = gaps.dropped(title, str(rfc3339(dropped_at)), reason)
        found_gaps = []
        for row in rows:
            if not row["attempt_id"]:
                continue
            # A query can select a task by its own name, by that of its matrix (`leg_of`), or by a task that calls it.
            names = {row["name"], row["leg_of"], *calls_around(row["name"], callers)}
            if selection.query.task is None or selection.query.task in names:
                whole_attempt = FrameRecord(row["attempt_id"], step="", stream=0, length=0, offset=0, at=dropped_at)
                found_gaps.append((whole_attempt, missing))
        return found_gaps

    def is_read(self, selection: StreamSelection, source: int) -> bool:
        """Return whether a log response should include the logs of the run `selection.sources[source]`.

        The logs of the requested run are always included. The other sources are earlier runs whose task results the
        requested run reuses. Their logs are included only if the client asked for them.
        """
        return self.includes_kept or selection.sources[source] == selection.run_id
