"""Detects that the container engine may have discarded the last output of a container's main process.

That output can be lost in two ways:

- The pipes are blocked. Once the agent lags by `BLOCKING_BYTES`, the engine stops reading the container's pipes. A
  slow log driver has the same effect. `OUTPUT_GRACE_S` after the exit, Docker before 24.0 closes the pipes and
  discards their contents.
- The log is cut short. Every engine closes the container's log a little later, even if the log driver has not finished.
"""

from __future__ import annotations

import time
from datetime import datetime

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Sink
from pistage.agent.runtimes.docker.container_log import ContainerLog
from pistage.agent.runtimes.docker.engine.attached import (
    BLOCKING_BYTES,
    DRAINS_PIPES,
    OUTPUT_GRACE_S,
    AttachedOutput,
)
from pistage.agent.runtimes.docker.engine.client import Engine


class OutputLossCheck:
    """Compares the time of a container's exit with the time at which the agent caught up with its output.

    `is_inherited` means that an earlier agent process started the container, and was attached to it.
    """

    def __init__(self, engine: Engine, log: ContainerLog, *, is_inherited: bool) -> None:
        self._engine = engine
        self._log = log
        self._is_inherited = is_inherited
        # When the agent had read enough or disconnected, so that it could no longer block the pipes. An earlier agent
        # process has exited by now, so it blocks nothing.
        self._safe_ns = time.time_ns()
        self._was_behind = False  # whether slow reading may have been blocking the engine at `_safe_ns`

    def note_detached(self, attached: AttachedOutput) -> None:
        """Record how well the agent kept up with a stream that it has just closed."""
        self._safe_ns = attached.safe_ns
        self._was_behind = attached.was_behind

    async def has_exited_while_attached(self) -> bool:
        """Return whether the container is known to have exited before the agent detached from it."""
        finished_s = await self._finished_s()
        # The agent was attached at least until `_safe_s`.
        return _is_known_time(finished_s) and finished_s <= await self._safe_s()

    async def mark_possible_loss(self, sink: Sink, *, is_from_log: bool) -> None:
        """Mark a gap at the end of the step's log if the engine may have discarded the last output."""
        longest_bytes = max(map(sink.length_of, (STDOUT, STDERR)))
        # From the API version `DRAINS_PIPES` on, the engine waits until the pipes are empty.
        could_block = longest_bytes > BLOCKING_BYTES and self._engine.api_version < DRAINS_PIPES
        if sink.is_discarding or not (could_block or is_from_log):
            return
        if await self._may_have_lost_output(could_block=could_block, is_from_log=is_from_log):
            for number in (STDOUT, STDERR):
                await sink.note_gap(number, sink.length_of(number))

    async def _may_have_lost_output(self, *, could_block: bool, is_from_log: bool) -> bool:
        """Return whether the engine may have discarded the container's last output.

        `could_block` means that there was enough output to block the pipes, on an engine that closes blocked pipes.
        `is_from_log` means that the end of the output came from the engine's log, and not from the attached stream.

        There are three possible causes: this agent process read too slowly, an earlier one did, or the log driver
        lagged. The first was recorded while reading. The other two show only as late timestamps in the engine's log.
        """
        finished_s = await self._finished_s()
        reading_lag_s = await self._safe_s() - finished_s  # how long after the exit the agent stopped being an obstacle
        was_read_late = reading_lag_s > OUTPUT_GRACE_S
        may_have_closed_pipes = was_read_late and could_block  # the engine may have given up waiting for the agent
        if may_have_closed_pipes and self._was_behind:
            return True  # this agent process blocked the pipes
        if not _is_known_time(finished_s):
            return False  # the remaining checks need the time of the exit
        was_streamed_in_time = not (was_read_late or is_from_log)
        if was_streamed_in_time:
            return False
        if may_have_closed_pipes and self._is_inherited:
            return await self._log.may_have_been_blocked(finished_s)  # by an earlier process, or by the log driver
        return await self._log.may_be_truncated(finished_s, could_block=could_block)

    async def _finished_s(self) -> float:
        """Return when the container exited, on the engine's clock. Check the result with `_is_known_time`."""
        inspected = await self._engine.inspect(self._log.container) or {}
        try:
            return datetime.fromisoformat(inspected["State"]["FinishedAt"]).timestamp()
        except KeyError, ValueError:
            return 0.0

    async def _safe_s(self) -> float:
        """Return since when no agent process has been blocking the container's pipes, on the engine's clock."""
        return (self._safe_ns + await self._engine.clock_ahead_ns()) / 1e9


def _is_known_time(finished_s: float) -> bool:
    """Return whether `_finished_s` found an exit time. Its result is zero or negative if the engine has none."""
    return finished_s > 0
