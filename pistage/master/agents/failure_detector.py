"""Failure detector: declares silent agents lost, and evicts attempts that are not accepted in time or are on drained
agents.

A silent agent is handled in two stages. After `limits.SILENCE_MAX_S`, it is disconnected, so that it gets no work, and
the attempts that it has not accepted are queued again. Its other attempts wait until its lease has certainly expired.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from pistage import wire
from pistage.core import limits
from pistage.core.commands import AdvanceDrains, CancelRun, LoseAgent, PauseLosses, RecallUnaccepted, versions
from pistage.errors import Code, PistageError
from pistage.master.agents.retirement import Retirement
from pistage.master.agents.sessions import Sessions
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import agent_queries, attempt_queries, cluster_queries

log = logging.getLogger(__name__)

_CHECK_EVERY_S = 1.0
# Time for an agent to accept an attempt. An agent whose disk hangs still sends heartbeats, but must not hold on to work
# that it cannot start.
_ACCEPT_MS = 60_000
_MARGIN_S = 1.0
_BEATS_MISSED_MIN = 3  # an agent with a long heartbeat interval is not silent before it has missed this many
#: If at least this many agents, and more than this fraction of all agents, are silent at once, the masters themselves
#: are probably partitioned from the network.
_PARTITION_AGENTS_MIN = 3
_PARTITION_FRACTION = 0.1
#: When it suspects a partition, the leader pauses: it declares no agent lost for `patience_s`. Agents that stay silent
#: must be declared lost in the end, so no new pause starts for this many times `patience_s` after a pause has ended.
_PAUSES_APART = 3


def patience_s(lease_s: float) -> float:
    """Return how many seconds an agent may be silent before the leader declares it lost.

    An agent without contact stops its tasks after `lease_s` seconds, and the result is long enough for that to have
    happened. It allows for the agent's clock running 10 % slower than the master's, and for a further quarter of
    `lease_s` to kill the steps (see `pistage.agent.session.lease`).
    """
    return 1.1 * 1.25 * lease_s + _MARGIN_S


class FailureDetector:
    """Detects lost agents and attempts that were not accepted in time. Run `serve` while this master is the leader."""

    def __init__(
        self,
        replica: Replica,
        sessions: Sessions,
        *,
        lease_s: float,
        heartbeat_s: float,
        retirement: Retirement | None = None,
    ) -> None:
        self._retirement = retirement
        self._replica = replica
        self._sessions = sessions
        # The configured lease also applies while agents get a shorter one during an upgrade: waiting longer is safe.
        self._lease_s = lease_s
        self._patience_s = patience_s(lease_s)
        self._silence_max_s = max(limits.SILENCE_MAX_S, _BEATS_MISSED_MIN * heartbeat_s)

    async def serve(self) -> None:
        """Check the agents and their attempts once a second, until cancelled."""
        while True:
            await asyncio.sleep(_CHECK_EVERY_S)
            try:
                await self._check()
                if self._retirement is not None:
                    await self._retirement.check()
            except PistageError as refusal:  # the state changed, or leadership was lost
                log.info("failure detector: %s", refusal)

    async def load_wait_end(self, snapshot: Snapshot, agent_id: str, *, is_accepted: bool) -> int | None:
        """Return when an attempt is given up (ms UTC) unless its agent reconnects, or None if it is connected."""
        if self._sessions.is_connected(agent_id):
            return None
        agent = await agent_queries.agent_up(snapshot, agent_id)
        if agent is None:
            return None
        now = self._replica.now_ms()
        heard_at = now - round(1000 * self._sessions.silent_s(agent_id))
        if not is_accepted and await self._may_recall(snapshot, agent):
            return max(now, heard_at + round(1000 * self._silence_max_s))
        paused_until = await cluster_queries.losses_paused_until(snapshot)
        return max(now, paused_until, heard_at + round(1000 * self._patience_s_of(agent)))

    async def _check(self) -> None:
        async with self._replica.reader.snapshot() as snapshot:
            up = await agent_queries.agents_up(snapshot)
            paused_until = await cluster_queries.losses_paused_until(snapshot)
            to_evict = await attempt_queries.attempts_to_evict(snapshot, self._replica.now_ms(), _ACCEPT_MS)
            overdue_cleanups = await attempt_queries.overdue_cleanups(snapshot, self._replica.now_ms())
            has_due_drains = await agent_queries.has_due_drains(snapshot, self._replica.now_ms())
        if has_due_drains and self._replica.command_version >= versions.VOLUME_CHECKS_SINCE:
            await self._replica.propose(AdvanceDrains())
        for attempt_id, agent_id, is_unaccepted in to_evict:
            reason = "its agent did not accept it in time" if is_unaccepted else "its agent was drained"
            self._sessions.send(agent_id, wire.Evict(attempt_id=attempt_id, reason=reason))
        for run_id in overdue_cleanups:
            reason = "it was cancelled, and its cleanup timed out"
            await self._replica.propose(CancelRun(run_id=run_id, owner="", reason=reason, is_final=True))
        await self._withdraw_work(up, paused_until)
        await self._handle_expired_leases(up, paused_until)

    async def _withdraw_work(self, up: Sequence[agent_queries.AgentUp], paused_until: int) -> None:
        """Disconnect the silent agents among `up`, and queue the tasks again that they cannot have begun.

        If many agents have just become silent, let another master lead while their leases still last.
        """
        staged = filter(self._has_first_stage, up)
        silent = [agent for agent in staged if self._sessions.silent_s(agent.agent_id) > self._silence_max_s]
        recent = [agent for agent in silent if self._sessions.silent_s(agent.agent_id) <= 2 * self._silence_max_s]
        for agent in silent:
            self._sessions.drop(agent.agent_id)
        if self._suggests_partition(len(recent), len(up), paused_until):
            await self._suspect_this_master(len(recent), len(up))
            return
        for agent in silent:
            # A session that is still closing would get the same tasks again.
            if not self._sessions.is_connected(agent.agent_id):
                await self._recall_unaccepted(agent)

    def _has_first_stage(self, agent: agent_queries.AgentUp) -> bool:
        """Return whether the agent's lease outlasts the first stage. Otherwise the agent is lost soon enough."""
        return max(self._lease_s, agent.lease_s) > self._silence_max_s

    async def _recall_unaccepted(self, agent: agent_queries.AgentUp) -> None:
        async with self._replica.reader.snapshot() as snapshot:
            may_recall = await self._may_recall(snapshot, agent)
        if may_recall:
            reason = f"agent {agent.name} stopped responding before it accepted the task"
            await self._replica.propose(RecallUnaccepted(agent_id=agent.agent_id, epoch=agent.epoch, reason=reason))

    async def _may_recall(self, snapshot: Snapshot, agent: agent_queries.AgentUp) -> bool:
        if not self._has_first_stage(agent) or self._replica.command_version < versions.LONG_LEASE_SINCE:
            return False
        return await agent_queries.has_recallable_attempts(snapshot, agent)

    async def _handle_expired_leases(self, up: Sequence[agent_queries.AgentUp], paused_until: int) -> None:
        """Declare agents with expired leases lost, unless there are so many that this master may be partitioned.

        A suspected partition starts a pause, in which no agent is declared lost. `paused_until` (ms UTC) is the end of
        the latest pause.
        """
        silent = [agent for agent in up if self._is_overdue(agent)]
        if not silent or self._replica.now_ms() < paused_until:
            return
        if self._suggests_partition(len(silent), len(up), paused_until):
            await self._suspect_this_master(len(silent), len(up))
            return
        for agent in silent:
            await self._declare_lost(agent)

    def _suggests_partition(self, silent: int, up: int, paused_until: int) -> bool:
        was_paused_recently = self._replica.now_ms() < paused_until + _PAUSES_APART * self._patience_s * 1000
        are_many_silent = silent >= _PARTITION_AGENTS_MIN and silent > _PARTITION_FRACTION * up
        return are_many_silent and not was_paused_recently

    def _is_overdue(self, agent: agent_queries.AgentUp) -> bool:
        return self._sessions.silent_s(agent.agent_id) > self._patience_s_of(agent)

    def _patience_s_of(self, agent: agent_queries.AgentUp) -> float:
        return max(self._patience_s, patience_s(agent.lease_s))

    async def _suspect_this_master(self, silent: int, up: int) -> None:
        """Handle many agents going silent at once, which suggests that this master is cut off from the network.

        No agent is declared lost for a while, and leadership is transferred to another master if there is one.
        """
        reason = f"{silent} of {up} agents stopped responding at once: this master may be cut off from the network"
        log.warning("%s; no agent is declared lost for %.0f s", reason, self._patience_s)
        until = self._replica.now_ms() + round(self._patience_s * 1000)
        await self._replica.propose(PauseLosses(until=until, reason=reason))
        await self._replica.hand_over()

    async def _declare_lost(self, agent: agent_queries.AgentUp) -> None:
        silent_s = self._sessions.silent_s(agent.agent_id)
        if not self._is_overdue(agent):  # a message from the agent arrived in the meantime
            return
        log.warning("agent=%s silent for %.0f s: lost", agent.name, silent_s)
        reason = f"agent {agent.name} did not respond for {silent_s:.0f} s"
        command = LoseAgent(agent_id=agent.agent_id, epoch=agent.epoch, reason=reason)
        # Disconnect first: while the command is in flight, the agent must get no heartbeat response or other message.
        self._sessions.drop(agent.agent_id)
        try:
            await self._replica.propose(command)
        except PistageError as refusal:
            if refusal.code is not Code.CONFLICT:
                raise
            log.info("agent=%s not declared lost: %s", agent.name, refusal)
