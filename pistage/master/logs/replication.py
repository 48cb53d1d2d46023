"""Replication of step logs between masters, so that they survive the loss of the leader.

An agent sends output in frames, and a frame is acknowledged once enough masters have it. Step logs do not go through
the Raft log. Instead, each run has an index with one record per frame. That index is a replicated log of its own, which
follows the same rules as Raft, with the leader's term in each record. `replication_leader` implements the leader's
side. This module has the follower's side and the HTTP transport.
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
from pistage.master.logs.inventory import StateInventory
from pistage.master.logs.replication_leader import (
    LISTED_AT_ONCE,
    SURVEYED_AT_ONCE,
    FindDroppedRuns,
    ReplicationGroup,
    ReplicationLeader,
    not_leader_error,
)
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import AppendResult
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
BODY_BYTES_MAX: Final = 4 * COPY_BYTES  # a batch's data, its records, and one extra frame
_CONNECT_S = 1.0
_ANSWER_S = 10.0
_RETRY_S = 1.0
_LEADER_WAIT_S = 1.0


class OutputReplication:
    """The entry point of log replication on one master.

    `lead` replicates logs while this master is the leader. `answer` serves the leader's requests while it is a
    follower.

    - `replicas` is how many masters must store a frame before it is acknowledged.
    - `dropped` returns those of the given runs whose logs have been deleted.
    - `inventory` lists this master's logs page by page. It takes the runs from the cluster state, so each page has a
      fixed cost. Without it, `store` lists them.
    """

    def __init__(
        self,
        group: ReplicationGroup,
        store: OutputStore,
        transport: ReplicationTransport,
        *,
        replicas: int,
        dropped: FindDroppedRuns | None = None,
        timing: ReplicationTiming | None = None,
        inventory: StateInventory | None = None,
    ) -> None:
        self._group = group
        self._store = store
        self._transport = transport
        self._replicas = replicas
        self._dropped = dropped or _nothing_dropped
        self._inventory = inventory
        self._timing = timing or ReplicationTiming()
        self._leader: ReplicationLeader | None = None
        self._began = asyncio.Event()  # set while `_leader` exists

    async def append(self, run_id: str, frame: OutputFrame | OutputGap) -> asyncio.Future[AppendResult]:
        """Accept a chunk of log output from an agent for storage and replication.

        This waits if disk writes have a backlog.

        Returns a future that completes when the chunk may be acknowledged to the agent. A PistageError from this call
        or from the future is temporary: the agent retains the chunk and retries.
        """
        if self._leader is None:
            raise not_leader_error()
        return await self._leader.append(run_id, frame)

    async def readable(self, run_id: str) -> int:
        """Return how many records of the run's log index may be shown to readers.

        Records beyond that count are not safe to show, because a leader change may still discard them.

        Raises PistageError `unavailable` if this master is not the leader, or cannot currently determine whether it
        lacks records.
        """
        try:
            async with asyncio.timeout(_LEADER_WAIT_S):  # a leader that was just elected needs a moment
                while self._leader is None:
                    await self._began.wait()
        except TimeoutError:
            raise not_leader_error() from None
        return await self._leader.readable(run_id)

    def drop(self, run_ids: Sequence[str]) -> None:
        """Stop sending the logs of these runs to other masters, because the logs were deleted."""
        if self._leader is not None:
            self._leader.drop(run_ids)

    async def lead(self) -> None:
        """Replicate logs during every term in which this master is the leader, until cancelled."""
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
                inventory=self._inventory,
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
        """Record on disk that this master rejects leaders of earlier terms, retrying if necessary, and then lead."""
        while True:
            try:
                await self._store.promise(leader.term)
            except PistageError as refusal:
                log.warning("term=%d cannot accept logs; will retry: %s", leader.term, refusal)
                await asyncio.sleep(_RETRY_S)
            else:
                break
        await leader.serve()

    async def answer(self, question: CopyQuestion) -> CopyAnswer:
        """Handle a replication request from the leader. Raises PistageError `conflict` if its term is outdated."""
        if question.term < self._group.term:
            raise PistageError(Code.CONFLICT, f"the masters are in term {self._group.term}")
        try:
            async with asyncio.timeout(_ANSWER_S):
                return await self._answer(question)
        except TimeoutError:
            raise PistageError(Code.TIMEOUT, "its disk is slow") from None

    async def _answer(self, question: CopyQuestion) -> CopyAnswer:
        """Dispatch a request of the leader.

        - `Survey` asks how much of the given runs' logs this master has.
        - `Inventory` asks for a page of the runs for which this master has logs.
        - `Copy` sends logs for this master to store.
        - `Fetch` asks for this master's copy of a run's logs.
        """
        match question:
            case Survey(term=term, run_ids=run_ids) if len(run_ids) <= SURVEYED_AT_ONCE:
                return Extents(await self._store.survey(term, run_ids))
            case Inventory(before=before, limit=limit) if 0 < limit <= LISTED_AT_ONCE:
                return Extents(await (self._inventory or self._store).inventory(before, limit))
            case Copy(term=term, batches=batches) if len(batches) <= RUNS_AT_ONCE:
                return Copied(await self._store.extend(term, batches))
            case Fetch(term=term, run_id=run_id, start=start, before=before):
                await self._store.promise(term)  # from now on, reject writes from leaders of earlier terms
                return await self._store.fetch(run_id, start, before, COPY_BYTES)
            case Survey() | Inventory() | Copy():
                raise PistageError(Code.TOO_LARGE, "the replication request exceeds the batch size limit")
            case _:
                assert_never(question)


class HttpReplicationTransport:
    """A `ReplicationTransport` that sends each request as an HTTP POST over persistent connections."""

    def __init__(self, peers: Peers, group_id: str) -> None:
        self._peers = peers
        self._group_id = group_id

    async def ask(self, node_id: str, question: CopyQuestion, timeout_s: float) -> CopyAnswer:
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
            raise PistageError(Code.UNAVAILABLE, f"{url}: {str(error) or type(error).__name__}") from None
        return unpack_copy_answer(question, body)


async def _nothing_dropped(run_ids: Sequence[str]) -> Sequence[str]:
    return ()
