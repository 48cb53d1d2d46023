"""The journal: a write-ahead log of attempts, from which the next agent process resumes them.

All attempts share one file (a `Segment`), so concurrent attempts share an fsync. Every record is written before it
takes effect, which is enough if only the agent process is killed. To survive a power failure, a record must also be
flushed to disk. The agent flushes only where it could not recover from a lost record, for example:

- before it creates anything for a new assignment;
- before it starts a command in a container that also runs other commands, or of a task that must not be repeated;
- before it removes the container of a finished step.

A power failure may lose the other records, but the agent can recover without them. It finds a container by its name,
it knows that a host process has died with the machine, and the masters ignore an event that is reported twice.

An attempt's records become obsolete once the master has acknowledged its result and its resources are removed. When all
records are obsolete, the file is truncated. If the file grows too large or a write fails, the live records are copied
to a new file.

A record is a list that starts with an attempt id and a type:

    [id, "whole", assignment, boot id, events, notes]   the attempt's complete state
    [id, "event", event]                                an event to report to the masters
    [id, "note", key, value]                            a value saved with `JournalEntry.write`
    [id, "dropped"]                                     the attempt is obsolete
    ["", "room", padding]                               a test for free space, which a replay ignores

The journal may contain registry credentials, so only the agent's user can read it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pistage.agent.journal.segment import Segment
from pistage.core import codec, ids, limits
from pistage.core.attempt_events import AttemptEvent, Finished, StepFinished
from pistage.wire import Assign, pack_message, unpack_message
from pistage.wire.clock import boot_id

log = logging.getLogger(__name__)

_SEGMENT_BYTES_MAX = 8 * limits.MIB
_ROOM_BYTES = 256 * limits.KIB  # free space that the journal needs for a few assignments and their records
_SUFFIX = ".journal"
_DRAFT_SUFFIX = ".draft"


class JournalError(Exception):
    """Raised when the journal cannot be written. The record was not stored, or may not be durable."""


def journal_error_in(error: Exception) -> JournalError | None:
    """Return `error` if it is a JournalError, looking inside exception groups. Otherwise return None."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error if isinstance(error, JournalError) else None


@contextmanager
def _as_journal_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise JournalError(f"the agent's journal cannot be written: {error.strerror or error}") from error


class JournalEntry:
    """The journal's records of one attempt."""

    def __init__(self, journal: Journal, assign: Assign, *, boot: str) -> None:
        self.assign = assign
        self.events: list[AttemptEvent] = []
        self.is_inherited = False  # an earlier agent process began the attempt
        self._has_finished = False
        self._notes: dict[str, Any] = {}
        self._journal: Journal | None = journal  # None after `drop`
        self._boot = boot  # the machine's boot id when the attempt began, or "" if it is unknown

    @property
    def attempt_id(self) -> str:
        return self.assign.attempt_id

    @property
    def is_over(self) -> bool:
        """Return whether the attempt's result is recorded. Its containers or files may still exist."""
        return self._has_finished

    @property
    def is_of_this_boot(self) -> bool:
        """Return whether the attempt started after the machine's last boot."""
        return bool(self._boot) and self._boot == boot_id()

    def contexts_left(self) -> set[str]:
        """Return the ids of the attempt's execution environments that still have unfinished steps.

        Such an environment ("context" in identifiers) is a container, or a group of processes on the host.
        """
        ended = {event.step for event in self.events if isinstance(event, StepFinished)}
        return {step.context for step in self.assign.task.steps() if step.id not in ended}

    def add_event(self, event: AttemptEvent) -> None:
        """Record an event before it is reported. If this raises JournalError, the event must not be reported."""
        self._append("event", codec.to_plain(AttemptEvent, event))
        self._note_event(event)

    def read(self, key: str) -> Any:
        """Return the value that `write` saved under `key` in this attempt's write-ahead log, or None."""
        return self._notes.get(key)

    def write(self, key: str, note: Any) -> None:
        """Save a value of this attempt under `key` in the write-ahead log, so that it survives an agent restart.

        The value must be serializable with msgpack. Raises JournalError on failure.
        """
        self._append("note", key, note)
        self._notes[key] = note

    def notes(self, prefix: str) -> Iterator[tuple[str, Any]]:
        """Return the (key, value) pairs that were saved for this attempt with `write` and whose keys start with
        `prefix`.
        """
        return iter([(key, note) for key, note in self._notes.items() if key.startswith(prefix)])

    async def flush(self) -> None:
        """Wait until all records are durable. Raises JournalError on failure."""
        if self._journal is not None:
            await self._journal.flush()

    def drop(self) -> None:
        """Remove the attempt from the journal. Later writes to this entry are not persisted."""
        journal, self._journal = self._journal, None
        if journal is not None:
            journal.forget(self)

    def _append(self, kind: str, *fields: Any) -> None:
        if self._journal is not None:  # a dropped entry is never read again
            self._journal.append([self.attempt_id, kind, *fields])

    def _note_event(self, event: AttemptEvent) -> None:
        self.events.append(event)
        self._has_finished = self._has_finished or isinstance(event, Finished)

    # --- serialization ------------------------------------------------------------------------------------------

    def whole(self) -> list[Any]:
        """Return the attempt's complete state as one write-ahead log record.

        Being a single record, it is recovered either completely or not at all.
        """
        events = [codec.to_plain(AttemptEvent, event) for event in self.events]
        return [self.attempt_id, "whole", pack_message(self.assign), self._boot, events, self._notes]

    @classmethod
    def of_record(cls, journal: Journal, record: list[Any]) -> JournalEntry | None:
        """Rebuild an attempt's entry from a write-ahead log record that contains its complete state (record type
        "whole").

        Return None for any other type of record.
        """
        match record:
            case [attempt_id, "whole", bytes(packed), boot, events, notes]:
                assign = unpack_message(packed)
                if not isinstance(assign, Assign) or assign.attempt_id != attempt_id:
                    return None
                entry = cls(journal, assign, boot=boot)
                entry.is_inherited = True
                entry._notes |= notes
                for plain in events:
                    entry._note_event(codec.from_plain(AttemptEvent, plain))
                return entry
            case _:
                return None

    def replay(self, record: list[Any]) -> None:
        """Restore one event or one stored key-value pair of this attempt from a write-ahead log record, after an agent
        restart.
        """
        match record:
            case [_, "event", plain]:
                self._note_event(codec.from_plain(AttemptEvent, plain))
            case [_, "note", key, note]:
                self._notes[key] = note


class Journal:
    """The write-ahead log from which a restarted agent resumes its attempts.

    It is a directory with one file, or two while a new file replaces the old one. A write that fails raises
    JournalError, and the next write tries again.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._entries: dict[str, JournalEntry] = {}
        self._old: list[Segment] = []  # replaced files, which stay until the current one is flushed
        for draft in directory.glob(f"*{_DRAFT_SUFFIX}"):
            draft.unlink()
        numbers = sorted(int(file.stem) for file in directory.glob(f"*{_SUFFIX}") if file.stem.isdigit())
        for number in numbers[:-1]:  # left by an interrupted segment switch
            earlier = Segment(self._file(number))
            self._replay(earlier)
            self._old.append(earlier)
        self._number = numbers[-1] if numbers else 1
        self._segment = Segment(self._file(self._number))
        self._replay(self._segment)

    def load(self) -> list[JournalEntry]:
        """Return the entries recovered from the previous agent process, oldest first."""
        return [self._entries[attempt_id] for attempt_id in sorted(self._entries)]

    async def begin(self, assign: Assign) -> JournalEntry:
        """Durably record a newly assigned attempt in the write-ahead log, and return the attempt's entry.

        The caller may create resources for the attempt, such as containers, only after this method has returned. If
        JournalError is raised, the caller must create none.
        """
        assert ids.is_id(assign.attempt_id), "the attempt id must be valid"
        entry = JournalEntry(self, assign, boot=boot_id())
        with _as_journal_error():
            if self._segment.size > _SEGMENT_BYTES_MAX:
                self._switch_segment()
        self.append(entry.whole())
        self._entries[assign.attempt_id] = entry
        try:
            await self.flush()
        except JournalError:
            self.forget(entry)
            raise
        return entry

    async def flush(self) -> None:
        """Wait until everything in the agent's write-ahead log is safely on disk.

        If the fsync fails, the records are copied to a new file and flushed once more.
        """
        with _as_journal_error():
            try:
                await self._flush_segment()
            except OSError:
                await self._flush_segment()  # the segment is now marked as failed, so this switches to a new one

    async def _flush_segment(self) -> None:
        segment = self._healthy_segment()
        old = list(self._old)
        await segment.flush()
        for earlier in old:  # their live records were copied to the new segment
            if earlier in self._old:  # a concurrent flush may have removed it
                self._old.remove(earlier)
                earlier.supersede()

    def append(self, record: list[Any]) -> None:
        """Append a record to the agent's write-ahead log, without waiting for it to reach the disk.

        Raises JournalError on failure.
        """
        with _as_journal_error():
            self._healthy_segment().append(record)

    async def probe(self) -> None:
        """Check that the journal has space for more work and can be flushed. Raises JournalError if not."""
        self.append(["", "room", bytes(_ROOM_BYTES)])
        await self.flush()

    def forget(self, entry: JournalEntry) -> None:
        """Remove an attempt from the write-ahead log, so that a restarted agent does not resume it.

        If it was the last one, the file is truncated.
        """
        self._entries.pop(entry.attempt_id, None)
        # If this write fails, a restarted agent finds the attempt again, and the masters tell it to abandon it.
        with suppress(OSError):
            if not self._entries and not self._old:
                self._segment.clear()
            else:
                self._segment.append([entry.attempt_id, "dropped"])

    def close(self) -> None:
        """Close the files of the write-ahead log without deleting them, so that a restarted agent can read them."""
        for segment in (*self._old, self._segment):
            segment.close()

    def _healthy_segment(self) -> Segment:
        """Return the write-ahead log file to append to.

        If an earlier I/O error made the current file unusable, switch to a new one first.
        """
        if (failure := self._segment.failure) is not None:
            self._switch_segment()
            log.warning("journal=%s replaces one that could not be written: %s", self._segment.file, failure)
        return self._segment

    def _switch_segment(self) -> None:
        """Start a new write-ahead log file that contains only the attempts that are still tracked.

        The old file is removed once the new one is safely on disk.
        """
        file = self._file(self._number + 1)
        draft = file.with_suffix(_DRAFT_SUFFIX)
        draft.unlink(missing_ok=True)
        fresh = Segment(draft)
        try:
            for entry in self._entries.values():
                fresh.append(entry.whole())
            # Rename only when the copy is complete. The old segment may still receive writes, and replaying an
            # incomplete copy after it would revert attempts to an earlier state.
            fresh.rename(file)
        except OSError:
            fresh.discard()
            raise
        if self._segment.is_worthless:
            self._segment.discard()  # otherwise repeated failures would fill the disk
        else:
            self._old.append(self._segment)
        self._segment = fresh
        self._number += 1

    def _file(self, number: int) -> Path:
        return self._directory / f"{number:08}{_SUFFIX}"

    def _replay(self, segment: Segment) -> None:
        for record in segment.records:
            match record:
                case [str(attempt_id), "whole", *_]:
                    if (entry := JournalEntry.of_record(self, record)) is not None:
                        self._entries[attempt_id] = entry
                case [str(attempt_id), "dropped"]:
                    self._entries.pop(attempt_id, None)
                case [str(attempt_id), *_] if attempt_id in self._entries:
                    self._entries[attempt_id].replay(record)
        segment.records.clear()
