"""Captures one step's stdout and stderr across its commands, and marks gaps in them.

The runtime reports positions within the raw output of a single command ("engine offsets"). The masters expect positions
within the masked output of all the step's commands, concatenated ("stream offsets"). This module tracks the engine
offsets. It passes new output through `log_filters` to `log_streams`, which tracks the stream offsets.

The output of one command is a "part" of the log. The filter has three stages, each of which may withhold some bytes:

1. The scanner finds workflow commands, which are lines such as `::add-mask::VALUE`. `AddedMasks` holds these values.
2. The optional delay lets such a line on stdout take effect before its value is sent on stderr.
3. The masker hides secrets.

After an agent restart, the new process "reattaches" to a running command, and reads its output again from the start.
The master skips what it has already stored, so the filter must produce the same bytes as before.

Output can be missing in the middle of a log (a "gap") or at its end (the log is "cut off"). Both get a marker with
`GapReason.ENGINE`, which says that the output was lost in the runtime.

In names, "kept" means stored by the master.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.log_filters import FilterSettings, StreamFilter
from pistage.agent.attempt.log_streams import SentStream
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox, StreamKey
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.logs.workflow_commands import CommandLine
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.core.model import StreamEnd
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen
from pistage.wire import GapReason

_NO_GAP = -1  # less than every offset, so that a command's first gap always counts as new


class StepLogPosition(Frozen):
    """A position in a step's log, from which a restarted agent can continue writing the log.

    `commands` is the number of commands that the step had run, including retries and hooks. `kept` is how much of the
    log the master had stored by then. `kept` and `last_bytes` each have one element for stdout and one for stderr.
    A stream's last byte tells `StepOutput.say` whether the stream ends in the middle of a line.
    """

    commands: int
    kept: tuple[tuple[int, int], ...]  # (length, missing bytes) of each stream
    last_bytes: tuple[bytes, ...]


class StepOutput:
    """Captures one step's stdout and stderr, masks secrets in them, and sends them to the master.

    A step may run several commands, such as retries and hooks. Their output is appended to the same two logs. For
    each command, the caller calls `begin_part` and increases `commands`, the runtime calls `write`, and the caller
    finally calls `end_part`.

    `is_new` means that the master cannot have any of this log yet. Otherwise it is first asked how much it has.
    """

    is_discarding = False  # tells the runtime that the output it writes here is needed

    def __init__(
        self, outbox: Outbox, attempt_id: str, step: str, *, is_new: bool, masks: Masks, added: AddedMasks | None = None
    ) -> None:
        self._outbox = outbox
        self.settings = FilterSettings(masks=masks)
        self._added = added  # without it, workflow commands are ordinary output
        self.on_output: Callable[[int, bytes], None] | None = None  # receives each stream's chunks, before masking
        self.commands = 0  # commands started or reattached so far
        self.is_cut_off = False  # the end of a command's output may be missing
        self.has_gaps = False  # output is missing from the middle of any command, including earlier ones
        self._streams = {
            number: _Stream(
                SentStream(outbox, StreamKey(attempt_id, step, number), is_new=is_new), self.settings, added
            )
            for number in (STDOUT, STDERR)
        }

    @property
    def keys(self) -> Iterable[StreamKey]:
        return [stream.sent.key for stream in self._streams.values()]

    def begin_part(self) -> None:
        """Prepare to capture the output of the step's next command, such as a retry or a hook, by resetting the byte
        counts and the secret masking.
        """
        for stream in self._streams.values():
            stream.taken = 0
            stream.gap_at = _NO_GAP
            stream.filter.begin_command(self.commands)

    async def end_part(self) -> None:
        """Finish capturing the output of the step's current command.

        Its last bytes, withheld in case they were the start of a secret, are now sent. The filter's three stages are
        flushed in order, each for both streams, so that a last `::add-mask::` on stdout still applies to stderr.
        """
        for stream in self._streams.values():
            async with stream.lock:
                await stream.filter.flush_scanner()
        await self._flush_delay()
        for stream in self._streams.values():
            async with stream.lock:
                await stream.filter.flush_masker()
        if self._added is not None:
            await self._added.refresh()  # passes the added masks on, for use outside this log

    async def release_delayed(self) -> None:
        """Keep sending delayed output as it becomes due, until cancelled. Cancel this only after `end_part`."""
        if self.settings.delay is not None:
            await self.settings.delay.send_when_due()

    async def place(self) -> StepLogPosition:
        """Wait until the master has stored the step's log so far, and return the log's end position.

        A restarted agent can continue the log from that position. Call this only while none of the step's commands is
        running.
        """
        await self.kept()
        return StepLogPosition(
            commands=self.commands,
            kept=tuple(self._outbox.kept_of(key) for key in self.keys),
            last_bytes=tuple(stream.sent.tail[-1:] for stream in self._streams.values()),
        )

    def skip_to(self, place: StepLogPosition) -> None:
        """Continue the step's log after an agent restart, from the position `place` that the previous process saved.

        Call this before writing any output.
        """
        self.commands = place.commands
        for stream, kept, last in zip(self._streams.values(), place.kept, place.last_bytes, strict=True):
            stream.sent.skip_to(kept, last)

    async def say(self, line: str) -> None:
        """Insert a line from Pistage itself into the step's stderr log, between two of the step's commands.

        This waits until the master has stored the line, so that readers see it before the next command's output.
        """
        for stream in self._streams.values():
            if stream.sent.tail[-1:] not in {b"", b"\n"}:
                await stream.sent.send(b"\n")
        await self._streams[STDERR].sent.send(f"{self.settings.masks.in_text(line)}\n".encode())
        await self.kept()
        for key in self.keys:
            self._outbox.reopen(key)  # `kept` has ended the stream, but more output follows

    def length_of(self, stream: int) -> int:
        """Return how many bytes of stdout or stderr (`stream`) have been captured so far from the step's current
        command, before masking.
        """
        return self._streams[stream].taken

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        """Add a chunk of the current command's stdout or stderr to the step's log, with secrets masked.

        `offset` is the chunk's position in the command's output. Bytes that were already captured are skipped. Raises
        ExecutionError if bytes before `offset` are missing.
        """
        target = self._streams[stream]
        async with target.lock:
            skipped = target.taken - offset
            if skipped < 0:
                raise ExecutionError(FailureClass.LOST, f"the container engine lost {-skipped} bytes of the step's log")
            fresh = chunk[skipped:] if skipped else chunk
            target.taken += len(fresh)
            if self.on_output is not None:
                self.on_output(stream, fresh)
            await target.filter.feed(fresh)

    async def note_gap(self, stream: int, offset: int) -> None:
        """Mark in the step's log that output may be missing because the container engine was unreachable.

        `offset` is the number of bytes that the command had printed by then. A marker can go only at the current end of
        the log, so a call for any other offset is ignored. So is a second call for the same offset.
        """
        target = self._streams[stream]
        async with target.lock:
            is_new_gap = offset > target.gap_at
            if is_new_gap and offset == target.taken:
                target.gap_at = offset
                self.has_gaps = True
                await self._flush_delay()
                # The masker may be withholding bytes that could be the start of a secret. They are not flushed here,
                # and the gap goes before them. A restarted agent that reads this output without a gap must produce
                # exactly the same stream.
                self._outbox.note_gap(target.sent.key, target.sent.length, GapReason.ENGINE)

    async def complete(self, *, commands: int) -> None:
        """Finish the step's log, and wait until the master has stored it.

        If the agent did not read all of the step's output, the log ends with a marker for missing output. `commands` is
        the number of commands that the step has started, including retries and hooks. If the output of fewer commands
        was captured, the marker is added too.
        """
        await self.kept()
        # If the master has more than this process has read, an earlier agent process saw output that is now gone.
        is_behind = any(self._stored_length(stream.sent.key) > stream.sent.length for stream in self._streams.values())
        has_missed_commands = self.commands < commands
        if self.is_cut_off or is_behind or has_missed_commands:
            await self.note_cut_off()
            await self.kept()

    async def note_cut_off(self) -> None:
        """Add a marker to the end of the step's log to show that further output may be missing."""
        await self.kept()  # only the master knows the streams' full length
        ends = {key: self._stored_length(key) for key in self.keys}
        with_output = [key for key, end in ends.items() if end]
        marked = with_output or [self._streams[STDOUT].sent.key]  # an empty log gets one marker, in stdout
        for key in marked:
            self._outbox.note_gap(key, ends[key], GapReason.ENGINE)

    @property
    def tail_bytes(self) -> int:
        """Return how many of the last bytes of stderr stay in memory for `last_words`."""
        return self._streams[STDERR].sent.tail_bytes

    @tail_bytes.setter
    def tail_bytes(self, tail_bytes: int) -> None:
        self._streams[STDERR].sent.tail_bytes = tail_bytes

    def last_words(self) -> str:
        """Return the end of the step's stderr as a string, for diagnosing why the step failed."""
        return self._streams[STDERR].sent.tail.decode(errors="replace")

    async def kept(self) -> None:
        """End the step's stdout and stderr logs, and wait until the master has stored them.

        For a log that exceeds the size limit, wait only for the part that the master accepts. Raises OutputRefusedError
        if the master rejects either log.
        """
        for key in self.keys:
            self._outbox.end(key)
        for key in self.keys:
            await self._outbox.kept(key)

    def ends(self) -> tuple[StreamEnd, StreamEnd]:
        """Return the totals of the step's stdout and of its stderr: for each, the length, the checksum and the number
        of bytes missing from the log.
        """
        stdout, stderr = (self._streams[number].sent.end() for number in (STDOUT, STDERR))
        return stdout, stderr

    # The next three properties only forward to `settings`. They exist because release 0.5.0 had these attributes.

    @property
    def masks(self) -> Masks:
        return self.settings.masks

    @masks.setter
    def masks(self, masks: Masks) -> None:
        self.settings.masks = masks

    @property
    def delay(self) -> OutputDelay | None:
        return self.settings.delay

    @delay.setter
    def delay(self, delay: OutputDelay | None) -> None:
        self.settings.delay = delay

    @property
    def on_annotation(self) -> Callable[[CommandLine, Masks], None] | None:
        return self.settings.on_annotation

    @on_annotation.setter
    def on_annotation(self, on_annotation: Callable[[CommandLine, Masks], None] | None) -> None:
        self.settings.on_annotation = on_annotation

    def _stored_length(self, key: StreamKey) -> int:
        """Return the length in bytes up to which the master has stored the stream `key`."""
        length, _missing_bytes = self._outbox.kept_of(key)
        return length

    async def _flush_delay(self) -> None:
        if self.settings.delay is not None:
            await self.settings.delay.flush()


class _Stream:
    def __init__(self, sent: SentStream, settings: FilterSettings, added: AddedMasks | None) -> None:
        self.sent = sent
        self.filter = StreamFilter(sent, settings, added)
        self.taken = 0  # bytes the current command has printed
        self.gap_at = _NO_GAP  # offset of the latest gap in the current command's output
        self.lock = asyncio.Lock()
