"""The quorums of log replication: how many masters must store a record, and how many a new leader must ask for it.

With n voters and r replicas of each record, any n - r + 1 voters include at least one that has any given acknowledged
record. For example, with 3 voters and 2 replicas, any 2 voters do. In a survey, the leader therefore asks that many
voters for their `Extent`, which tells how much of a run's log they have. Each first promises to reject earlier leaders.

The copies of a log are ranked by the term of the last record, and then by length. The copy with the highest rank
contains everything that was acknowledged. Raft §5.4.1 elects the candidate with such a log. Here the leader is already
chosen, so it copies what it lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from pistage import raft
from pistage.errors import Code, PistageError
from pistage.master.logs.follower_feed import ReplicationTiming, ReplicationTransport, deadline_in
from pistage.master.logs.store import OutputStore
from pistage.value import Frozen
from pistage.wire.log_replication import CopyAnswer, Extent, Extents, Survey

_SURVEY_TIMEOUT_S: Final = 2.0


class _Cluster(Protocol):
    @property
    def node_id(self) -> str: ...
    @property
    def membership(self) -> raft.Membership: ...


class LogCopies(Frozen):
    """The result of a survey for one run: how much of its log each master has."""

    ours: Extent
    theirs: Mapping[str, Extent]  # of the other masters that responded, by node id

    def master_with_better_copy(self) -> str | None:
        """Return the node id of the master with the best copy, or None if no copy outranks this master's."""
        best = max(self.theirs, key=lambda node_id: self.theirs[node_id].rank, default=None)
        if best is not None and self.theirs[best].rank > self.ours.rank:
            return best
        return None


class LogQuorum:
    """The masters that replicate logs, as the leader of `term` sees them. It follows changes of the membership."""

    def __init__(
        self,
        cluster: _Cluster,
        store: OutputStore,
        transport: ReplicationTransport,
        *,
        term: int,
        replicas: int,
        timing: ReplicationTiming,
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._transport = transport
        self._term = term
        self._replicas = replicas
        self._timing = timing

    @property
    def voters(self) -> frozenset[str]:
        return frozenset(self._cluster.membership.voters)

    @property
    def followers(self) -> list[str]:
        """Return the node ids of all other masters, whether they vote or not."""
        return [node_id for node_id in self._cluster.membership.members if node_id != self._cluster.node_id]

    @property
    def copies_needed(self) -> int:
        """Return how many masters, including this one, must store a frame before it is acknowledged."""
        return min(self._replicas, len(self._cluster.membership.voters))

    async def survey(self, run_ids: Sequence[str]) -> dict[str, LogCopies]:
        """Find out how much of each run's log the masters have, and return the results by run id.

        Raises PistageError if too few other masters respond.
        """
        ours = {extent.run_id: extent for extent in await self._store.survey(self._term, run_ids)}
        answers_needed = len(self.voters) - self.copies_needed + 1  # n - r + 1
        if self._cluster.node_id in self.voters:
            answers_needed -= 1  # this master has already answered
        answers = await self._ask_followers(Survey(self._term, tuple(run_ids)), answers_needed)
        extents_by_node = {}
        for node_id, answer in answers.items():
            extents = {extent.run_id: extent for extent in answer.extents} if isinstance(answer, Extents) else {}
            if extents.keys() == ours.keys():  # an answer counts only if it covers the same runs
                extents_by_node[node_id] = extents
        if len(self.voters & extents_by_node.keys()) < answers_needed:
            message = f"{answers_needed} other masters must report how much of this log they have"
            raise PistageError(Code.UNAVAILABLE, message)
        copies_by_run = {}
        for run_id, our_extent in ours.items():
            theirs = {node_id: extents[run_id] for node_id, extents in extents_by_node.items()}
            copies_by_run[run_id] = LogCopies(ours=our_extent, theirs=theirs)
        return copies_by_run

    async def _ask_followers(self, question: Survey, answers_needed: int) -> dict[str, CopyAnswer]:
        """Return the followers' responses by node id. Once enough voters have responded, wait only briefly for more."""
        answers: dict[str, CopyAnswer] = {}

        async def ask(node_id: str) -> None:
            with contextlib.suppress(PistageError):
                answers[node_id] = await self._transport.ask(node_id, question, _SURVEY_TIMEOUT_S)

        async with asyncio.TaskGroup() as group:
            pending = {group.create_task(ask(node_id)) for node_id in self.followers}
            deadline = deadline_in(_SURVEY_TIMEOUT_S)
            while pending and (left_s := deadline - time.monotonic()) > 0:
                _, pending = await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                if len(self.voters & answers.keys()) >= answers_needed:
                    deadline = min(deadline, deadline_in(self._timing.stragglers_s))
            for task in pending:
                task.cancel()
        return answers
