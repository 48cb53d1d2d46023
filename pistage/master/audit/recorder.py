"""Brings rows into the audit trail, from any master: with the commands of a request, at once, or when they are due."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Final

import aiohttp

from pistage.core import codec, limits
from pistage.core.commands import AuditEntry, AuditOutcome, Command, KeepGiven, RecordAudit, versions
from pistage.core.lru_cache import Recent
from pistage.errors import Code, PistageError
from pistage.master.audit.refusals import Refusals
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.master.web import http
from pistage.value import replace

log = logging.getLogger(__name__)

#: Where other masters send their rows to the leader.
AUDIT_PATH: Final = "/raft/v1/audit"
#: Between two commands with the refusals of one master.
_PAUSE_S: Final = 1.0
_ANSWER_S: Final = 10.0
_PATIENCE_S: Final = 5.0  # of an answer that waits for its row; an election takes about one second
_SHORT_WAIT_S: Final = 1.0  # of an error, and of a master that stops
_LATE_MAX: Final = 1_000  # rows that wait for a leader; beyond that the oldest are dropped
_REFUSED_BYTES_MAX: Final = 32 * limits.MIB  # room to remember 16,000 refused secrets


class ChangeRow:
    """The one row of a request. The entry of each of its commands carries it, with all details so far."""

    def __init__(self, describe: Callable[[Command], AuditEntry]) -> None:
        self._describe = describe
        self._carried: AuditEntry | None = None
        self.written: AuditEntry | None = None  # with `replaces`, so that it can be written again

    def entry_for(self, command: Command) -> AuditEntry | None:
        """The row as this command leaves it."""
        if isinstance(command, KeepGiven | RecordAudit):  # they only prepare a change, or record one
            return None
        entry = self._describe(command)
        if (earlier := self.written) is not None:
            details = {**earlier.details, **entry.details}
            entry = replace(entry, project=earlier.project or entry.project, details=details, replaces=earlier.replaces)
        self._carried = entry
        return entry

    def applied(self, index: int) -> None:
        """The command was carried out at this index of the log."""
        assert self._carried is not None, "it carried the row"
        self.written = replace(self._carried, replaces=self._carried.replaces or index)


class AuditTrail:
    """Run `serve` on every master. Nothing is recorded while a master is too old for it."""

    def __init__(self, replica: Replica, peers: Peers) -> None:
        self._replica, self._peers = replica, peers
        self._refusals = Refusals()
        self._late: deque[AuditEntry] = deque(maxlen=_LATE_MAX)
        self._refused: Recent[bool] = Recent(_REFUSED_BYTES_MAX)  # by attempt and secret
        self._has_news = asyncio.Event()
        self._writing = asyncio.Lock()
        self.is_trial = False  # a trial restore records nothing

    @property
    def is_on(self) -> bool:
        return not self.is_trial and self._replica.command_version >= versions.SINCE[RecordAudit]

    # --- changes -------------------------------------------------------------------------------------------------

    def witnessed_by(self, row: ChangeRow | None) -> contextlib.AbstractContextManager[None]:
        """The commands that this task proposes in the block carry that row."""
        return contextlib.nullcontext() if row is None or self.is_trial else self._replica.witnessed_by(row)

    async def correct(self, written: AuditEntry, outcome: AuditOutcome) -> None:
        """Say in its row that a request did not end well after its change. Without leadership the row stays."""
        with contextlib.suppress(PistageError, TimeoutError):
            async with asyncio.timeout(_SHORT_WAIT_S):
                await self._replica.propose(RecordAudit(entries=(replace(written, outcome=outcome),)))

    # --- what is no command --------------------------------------------------------------------------------------

    async def write(self, entries: Sequence[AuditEntry]) -> None:
        """Return once the rows are durable, by one command. PistageError `unavailable` or `storage`."""
        if not entries or not self.is_on:
            return
        if self._replica.is_leading:
            await self._replica.propose(RecordAudit(entries=tuple(entries)))
            return
        url = self._peers.url_of(self._replica.leader or "")
        if url is None:
            raise PistageError(Code.UNAVAILABLE, "the masters have no leader now", hint="try again")
        body, timeout = codec.to_json(list[AuditEntry], list(entries)), aiohttp.ClientTimeout(total=_ANSWER_S)
        try:
            async with self._peers.http.post(url + AUDIT_PATH, data=body, timeout=timeout) as answer:
                if answer.ok:
                    return
                reason = http.error_in(await answer.read()).message
        except (aiohttp.ClientError, TimeoutError) as error:
            reason = str(error) or type(error).__name__
        raise PistageError(Code.UNAVAILABLE, f"the leader did not write the audit log: {reason}", hint="try again")

    async def write_or_keep(self, entry: AuditEntry) -> None:
        """Write a row; if the masters cannot do that now, keep it in memory until they can."""
        replica, now_ms = self._replica, self._replica.now_ms()
        if replica.is_serving:
            with contextlib.suppress(PistageError, TimeoutError):
                async with asyncio.timeout(_PATIENCE_S):
                    return await self.write([entry])
        if self.is_on:
            self._late.append(replace(entry, first_at=now_ms))
            self._has_news.set()

    async def write_refused(self, secrets: Sequence[AuditEntry]) -> bool:
        """As `write`, for secrets that are refused. False if each has its row for that attempt: then count it.

        So asking again adds nothing, and there are at most as many rows as the attempts could have for given secrets.
        """
        new = {key: one for one in secrets if not self._refused.get(key := (one.details["attempt"], one.target))}
        is_written = False
        try:
            self._mark_refused(new, is_written=True)
            await self.write(list(new.values()))
            is_written = True
        finally:
            self._mark_refused(new, is_written=is_written)
        return bool(new)

    def _mark_refused(self, keys: Iterable[Hashable], *, is_written: bool) -> None:
        for key in keys:
            self._refused.keep(key, is_written, 0)

    def count_refusal(self, entry: AuditEntry) -> None:
        """Count a refusal, in memory alone. `serve` writes its row."""
        if self.is_on:
            self._refusals.count(entry, self._replica.now_ms())
            self._has_news.set()

    async def serve(self) -> None:
        """Write the rows that are due, by at most one command a second, until cancelled."""
        is_failing = False
        while True:
            if not self._refusals and not self._late:
                self._has_news.clear()
                await self._has_news.wait()
            try:
                await self.flush(is_last=False)
                is_failing = False
            except PistageError as refusal:
                if not is_failing:
                    log.warning("rows of the audit log wait in memory: %s", refusal)
                is_failing = True
            await asyncio.sleep(_PAUSE_S)

    async def flush(self, *, is_last: bool = True) -> None:
        """Write what waits in memory: all of it, or what is due. After a PistageError it goes on waiting."""
        async with self._writing:
            now_ms = self._replica.now_ms()
            late, refusals = list(self._late), self._refusals.due(now_ms, is_last=is_last)
            await self.write([*late, *refusals])
            self._refusals.written(refusals, now_ms)
            for entry in late:
                if self._late and self._late[0] is entry:  # else it was dropped meanwhile
                    self._late.popleft()

    async def close(self) -> None:
        """Write what waits in memory, if the masters can do that at once."""
        if self._replica.is_serving:
            with contextlib.suppress(PistageError, TimeoutError):
                async with asyncio.timeout(_SHORT_WAIT_S):
                    await self.flush()
