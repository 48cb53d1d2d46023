"""Replication of output between masters: a frame is acknowledged once enough of them have it, and outlives the leader.

Output does not go through the Raft log. The index of each run is a log of its own, which is kept equal on the masters
by the same rules, with the leader's term in each record. `replication_leader` is the leader's part; the answers of the
other masters, and the HTTP requests between them, are here.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final, assert_never

import aiohttp

from pistage.background import running
from pistage.errors import Code, PistageError
from pistage.master.consensus.handshake import UNREACHABLE
from pistage.master.consensus.peers import Peers
from pistage.master.logs.follower_feed import COPY_BYTES, RUNS_AT_ONCE, ReplicationTiming, ReplicationTransport
from pistage.master.logs.replication_leader import (
    LISTED_AT_ONCE,
    SURVEYED_AT_ONCE,
    FindDroppedRuns,
    ReplicationGroup,
    ReplicationLeader,
    deposed,
)
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import Appended
from pistage.master.web import http
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import (
    Copied,
    Copy,
    CopyAnswer,
    CopyQuestion,
    Extents,
    Fetch,
    Inventory,
    Survey,
    pack_copy_question,
    unpack_copy_answer,
)

log = logging.getLogger(__name__)

OUTPUT_PATH: Final = "/raft/v1/output"
BODY_BYTES_MAX: Final = 4 * COPY_BYTES  # the output of a batch, its records, and one more frame
_CONNECT_S = 1.0
_ANSWER_S = 10.0
_AGAIN_S = 1.0
_BEGIN_S = 1.0


class OutputReplication:
    """Replicates output while this master leads (`lead`), and answers the leader while another one does (`answer`)."""

    def __init__(
        self,
        group: ReplicationGroup,
        store: OutputStore,
        transport: ReplicationTransport,
        *,
        replicas: int,
        dropped: FindDroppedRuns | None = None,
        timing: ReplicationTiming | None = None,
    ) -> None:
        self._group, self._store, self._transport, self._replicas = group, store, transport, replicas
        self._dropped = dropped or _nothing_dropped
        self._timing = timing or ReplicationTiming()
        self._leader: ReplicationLeader | None = None
        self._began = asyncio.Event()

    async def append(self, run_id: str, frame: OutputFrame | OutputGap) -> asyncio.Future[Appended]:
        """Accept a frame, waiting while the disk is behind. The future is done once the frame may be acknowledged.

        A PistageError, raised here or by the future, is temporary: the sender keeps the frame and tries again.
        """
        if self._leader is None:
            raise deposed()
        return await self._leader.append(run_id, frame)

    async def readable(self, run_id: str) -> int:
        """How many records of the run may be shown to readers: a change of leader may still take back those beyond.

        PistageError `unavailable` if this master does not lead, or cannot find out now whether it lacks any.
        """
        try:
            async with asyncio.timeout(_BEGIN_S):  # a leader that was just elected needs a moment
                while self._leader is None:
                    await self._began.wait()
        except TimeoutError:
            raise deposed() from None
        return await self._leader.readable(run_id)

    def drop(self, run_ids: Sequence[str]) -> None:
        """Stop replicating these runs, whose output is dropped."""
        if self._leader is not None:
            self._leader.drop(run_ids)

    async def lead(self) -> None:
        """Replicate output in every term that this master leads, until cancelled."""
        while True:
            while not self._group.is_leading:
                await self._group.until_role_changes()
            leader = ReplicationLeader(
                self._group,
                self._store,
                self._transport,
                replicas=self._replicas,
                dropped=self._dropped,
                timing=self._timing,
            )
            self._leader = leader
            self._began.set()
            try:
                async with running(self._serve(leader)):
                    while self._group.term == leader.term:
                        await self._group.until_role_changes()
            finally:
                self._leader = None
                self._began = asyncio.Event()
                leader.close()

    async def _serve(self, leader: ReplicationLeader) -> None:
        while True:
            try:
                await self._store.promise(leader.term)
            except PistageError as refusal:
                log.warning("term=%d no output is accepted: %s", leader.term, refusal)
                await asyncio.sleep(_AGAIN_S)
            else:
                break
        await leader.serve()

    async def answer(self, question: CopyQuestion) -> CopyAnswer:
        """Answer a request of the leader. PistageError `conflict` if its term is over."""
        if question.term < self._group.term:
            raise PistageError(Code.CONFLICT, f"the masters are in term {self._group.term}")
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self._answer(question)
        except TimeoutError:
            raise PistageError(Code.TIMEOUT, "its disk is slow") from None

    async def _answer(self, question: CopyQuestion) -> CopyAnswer:
        match question:
            case Survey(term=term, run_ids=run_ids) if len(run_ids) <= SURVEYED_AT_ONCE:
                return Extents(await self._store.survey(term, run_ids))
            case Inventory(before=before, limit=limit) if 0 < limit <= LISTED_AT_ONCE:
                return Extents(await self._store.inventory(before, limit))
            case Copy(term=term, batches=batches) if len(batches) <= RUNS_AT_ONCE:
                return Copied(await self._store.extend(term, batches))
            case Fetch(term=term, run_id=run_id, start=start, before=before):
                await self._store.promise(term)
                return await self._store.fetch(run_id, start, before, COPY_BYTES)
            case Survey() | Inventory() | Copy():
                raise PistageError(Code.TOO_LARGE, "the request asks for more than a master may ask at once")
            case _:
                assert_never(question)


class HttpReplicationTransport:
    """Sends each request as an HTTP POST, over connections that stay open."""

    def __init__(self, peers: Peers, group_id: str) -> None:
        self._peers, self._group_id = peers, group_id

    async def ask(self, node_id: str, question: CopyQuestion, timeout_s: float) -> CopyAnswer:
        """See ReplicationTransport."""
        url = self._peers.url_of(node_id)
        if url is None:
            raise PistageError(Code.UNAVAILABLE, f"the address of master {node_id} is not known")
        raw = pack_copy_question(self._group_id, question)
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=_CONNECT_S)
        headers = {"Content-Length": str(len(raw)), "Content-Type": "application/octet-stream"}
        try:
            async with self._peers.http.post(
                url + OUTPUT_PATH, data=http.in_parts(raw), headers=headers, timeout=timeout
            ) as response:
                body = await response.read()
                if response.status != 200:
                    raise http.error_in(body)
        except UNREACHABLE as error:
            raise PistageError(Code.UNAVAILABLE, f"{url}: {error or type(error).__name__}") from None
        return unpack_copy_answer(question, body)


async def _nothing_dropped(run_ids: Sequence[str]) -> Sequence[str]:
    return ()
