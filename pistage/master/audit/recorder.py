"""Writes audit log entries from any master.

An entry is either committed together with the Raft commands of its request, written immediately by its own command, or
buffered in memory and written later.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Final

import aiohttp

from pistage.core import codec, limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.commands import AuditEntry, AuditOutcome, Command, KeepGiven, RecordAudit, versions
from pistage.errors import Code, PistageError
from pistage.master.audit.refusals import RejectionCounter
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.master.web import http
from pistage.value import replace

log = logging.getLogger(__name__)

#: The path at which the leader receives audit log entries from other masters.
AUDIT_PATH: Final = "/raft/v1/audit"
#: Minimum interval between two commands that write a master's buffered entries.
_FLUSH_INTERVAL_S: Final = 1.0
_LEADER_TIMEOUT_S: Final = 10.0
_PATIENCE_S: Final = 5.0  # how long a response waits for its entry; an election takes about one second
_SHORT_WAIT_S: Final = 1.0  # how long an error response or a shutdown waits for the audit log
_BUFFERED_MAX: Final = 1_000  # entries buffered while there is no leader; above this, the oldest are dropped
_REFUSED_BYTES_MAX: Final = 32 * limits.MIB  # enough to remember 16,000 denied secrets


class RequestAuditEntry:
    """Builds one audit log entry for an HTTP request, even if the request proposes several Raft commands.

    Each command carries an updated version of the entry, with all details collected so far. That version replaces the
    previous version in the audit log.
    """

    def __init__(self, describe: Callable[[Command], AuditEntry]) -> None:
        self._describe = describe
        self._proposed: AuditEntry | None = None  # the entry attached to the latest command, applied or not
        # The stored entry; its `replaces` field lets a later version overwrite it.
        self.written: AuditEntry | None = None

    def entry_for(self, command: Command) -> AuditEntry | None:
        """Return the audit log entry to store together with a Raft command that an HTTP request proposes.

        Returns None if the command is not audited. If an earlier command of the same request has stored an entry, the
        new entry includes the earlier details and replaces that entry.
        """
        if isinstance(command, KeepGiven | RecordAudit):  # these commands only prepare or record a change
            return None
        entry = self._describe(command)
        if (earlier := self.written) is not None:
            details = {**earlier.details, **entry.details}
            entry = replace(entry, project=earlier.project or entry.project, details=details, replaces=earlier.replaces)
        self._proposed = entry
        return entry

    def applied(self, index: int) -> None:
        """Note that the latest command, and therefore its audit log entry, was stored at the Raft log index `index`."""
        assert self._proposed is not None, "the entry must have been attached to a command"
        # Every version refers to the log index of the first one. `replaces` is 0 in the first version itself.
        first_index = self._proposed.replaces or index
        self.written = replace(self._proposed, replaces=first_index)


class AuditRecorder:
    """The audit log writer of one master. Run `serve` on every master.

    Nothing is recorded while any master in the cluster is too old to support the audit log.
    """

    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica = replica
        self._peers = peers
        self._refusals = RejectionCounter()
        self._buffered: deque[AuditEntry] = deque(maxlen=_BUFFERED_MAX)
        # For each attempt and denied secret: whether its entry is written, or is being written.
        self._refused: BoundedCache[bool] = BoundedCache(_REFUSED_BYTES_MAX)
        self._has_unwritten = asyncio.Event()
        self._writing = asyncio.Lock()
        self.is_trial = False  # a test restore records nothing

    @property
    def is_on(self) -> bool:
        return not self.is_trial and self._replica.command_version >= versions.SINCE[RecordAudit]

    # --- changes -------------------------------------------------------------------------------------------------

    def witnessed_by(self, row: RequestAuditEntry | None) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that audits a request's changes.

        Inside it, each Raft command that the current asyncio task proposes is stored together with the audit log entry
        `row`.
        """
        return contextlib.nullcontext() if row is None or self.is_trial else self._replica.witnessed_by(row)

    async def correct(self, written: AuditEntry, outcome: AuditOutcome) -> None:
        """Change the outcome in a stored audit log entry.

        This is needed when a request fails after its change has been recorded. If this master has lost leadership, the
        entry stays unchanged.
        """
        with contextlib.suppress(PistageError, TimeoutError):
            async with asyncio.timeout(_SHORT_WAIT_S):
                await self._replica.propose(RecordAudit(entries=(replace(written, outcome=outcome),)))

    # --- events without a command ---

    async def write(self, entries: Sequence[AuditEntry]) -> None:
        """Write audit log entries with a single command, and return once they are durable.

        Raises PistageError `unavailable` or `storage`.
        """
        if not entries or not self.is_on:
            return
        if self._replica.is_leading:
            await self._replica.propose(RecordAudit(entries=tuple(entries)))
            return
        await self._send_to_leader(entries)

    async def _send_to_leader(self, entries: Sequence[AuditEntry]) -> None:
        url = self._peers.url_of(self._replica.leader or "")
        if url is None:
            raise PistageError(Code.UNAVAILABLE, "the masters have no leader now", hint="try again")
        body = codec.to_json(list[AuditEntry], list(entries))
        timeout = aiohttp.ClientTimeout(total=_LEADER_TIMEOUT_S)
        try:
            async with self._peers.http.post(url + AUDIT_PATH, data=body, timeout=timeout) as answer:
                if answer.ok:
                    return
                reason = http.error_in(await answer.read()).message
        except (aiohttp.ClientError, TimeoutError) as error:
            reason = str(error) or type(error).__name__
        raise PistageError(Code.UNAVAILABLE, f"the leader did not write the audit log: {reason}", hint="try again")

    async def write_or_keep(self, entry: AuditEntry) -> None:
        """Write an audit log entry. If the cluster cannot store it at the moment, buffer it in memory until it can."""
        replica = self._replica
        now_ms = self._replica.now_ms()
        if replica.is_serving:
            with contextlib.suppress(PistageError, TimeoutError):
                async with asyncio.timeout(_PATIENCE_S):
                    return await self.write([entry])
        if self.is_on:
            self._buffered.append(replace(entry, first_at=now_ms))
            self._has_unwritten.set()

    async def write_refused(self, secrets: Sequence[AuditEntry]) -> bool:
        """Write audit log entries for secrets that were denied to an attempt, at most once per attempt and secret.

        An attempt that repeats its request therefore cannot fill the audit log. Returns whether any entry was new. If
        none was, the caller should only count the rejection. Raises the same errors as `write`.
        """
        by_key = {(one.details["attempt"], one.target): one for one in secrets}
        new = {key: one for key, one in by_key.items() if not self._refused.get(key)}
        is_written = False
        try:
            # Mark the entries first, so that a concurrent request skips them. If the write fails, they are unmarked.
            self._mark_refused(new, is_written=True)
            await self.write(list(new.values()))
            is_written = True
        finally:
            self._mark_refused(new, is_written=is_written)
        return bool(new)

    def _mark_refused(self, keys: Iterable[Hashable], *, is_written: bool) -> None:
        for key in keys:
            self._refused.keep(key, is_written, size_bytes=0)  # counts as the cache's minimum entry size

    def count_refusal(self, entry: AuditEntry) -> None:
        """Count a rejected request in memory. `serve` writes its audit log entry later."""
        if self.is_on:
            self._refusals.count(entry, self._replica.now_ms())
            self._has_unwritten.set()

    async def serve(self) -> None:
        """Write the audit log entries that are buffered in memory, until cancelled.

        Counts of repeated rejections are written only after their waiting period. At most one Raft command is proposed
        per second.
        """
        is_failing = False
        while True:
            if not self._refusals and not self._buffered:
                self._has_unwritten.clear()
                await self._has_unwritten.wait()
            try:
                await self.flush(is_last=False)
                is_failing = False
            except PistageError as refusal:
                if not is_failing:
                    log.warning("audit log entries could not be written and are buffered in memory: %s", refusal)
                is_failing = True
            await asyncio.sleep(_FLUSH_INTERVAL_S)

    async def flush(self, *, is_last: bool = True) -> None:
        """Write the audit log entries that are buffered in memory.

        Counts of repeated rejections normally wait for a while before they are written. `is_last` writes them at once,
        as needed on shutdown. If PistageError is raised, the entries stay buffered.
        """
        async with self._writing:
            now_ms = self._replica.now_ms()
            buffered = list(self._buffered)
            refusals = self._refusals.due(now_ms, is_last=is_last)
            await self.write([*buffered, *refusals])
            self._refusals.written(refusals, now_ms)
            # Remove the written entries from the buffer. During the write, it may have gained new entries at its end,
            # and dropped some of the written ones from its start because it was full.
            for entry in buffered:
                if self._buffered and self._buffered[0] is entry:
                    self._buffered.popleft()

    async def close(self) -> None:
        """Write the buffered entries before shutdown, if the cluster can store them without delay."""
        if self._replica.is_serving:
            with contextlib.suppress(PistageError, TimeoutError):
                async with asyncio.timeout(_SHORT_WAIT_S):
                    await self.flush()
