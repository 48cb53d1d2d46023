"""Retires one-task agents whose task has finished, and agents that have been idle for their `exit_when_idle` time.

The Raft command that removes an agent also checks that it has no work. An agent is therefore asked to exit only after
it has become impossible to assign it a task.
"""

from __future__ import annotations

import asyncio
import logging

from pistage.core.commands import RemoveAgent, versions
from pistage.errors import Code, PistageError
from pistage.master.agents.sessions import Sessions
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import placement_queries
from pistage.value import Mutable

log = logging.getLogger(__name__)


class Retirement(Mutable, kw_only=False):
    """Removes agents that are no longer needed from the cluster, and asks them to exit.

    These are agents that have been idle for their `exit_when_idle` time, and agents that were started for a single task
    and have finished it. The failure detector calls `check` periodically.
    """

    replica: Replica
    sessions: Sessions
    # The Raft log index and the idle agents at the last check, if that check found no agent to retire. While both stay
    # the same, another check would find none either.
    _checked: tuple[int, set[str]] | None = None

    async def check(self) -> None:
        """Retire the agents that are no longer needed."""
        index = self.replica.applied_index
        idle = self.sessions.idle()
        if (index, idle) == self._checked:
            return
        if self.replica.command_version < versions.RETURNS_SINCE:  # older masters lack `keeps_gangs`; see `_retire`
            return
        async with self.replica.reader.snapshot() as snapshot:
            due = await placement_queries.agents_to_retire(snapshot, idle)
        async with asyncio.TaskGroup() as group:
            for agent_id, epoch, is_up in due:
                if not is_up:
                    reason = "it was lost"
                elif agent_id in idle:
                    reason = "it was idle for longer than exit_when_idle"
                else:
                    reason = "its one task has finished"
                group.create_task(self._retire(agent_id, epoch, reason, is_up=is_up))
        self._checked = None if due else (index, idle)

    async def _retire(self, agent_id: str, epoch: int, reason: str, *, is_up: bool) -> None:
        """Remove an agent from the cluster, and then ask it to exit.

        `epoch` identifies the agent's current registration.
        If the agent is up, `keeps_gangs` makes the removal fail while unfinished tasks need its networks or volumes.
        """
        try:
            await self.replica.propose(RemoveAgent(agent_id=agent_id, epoch=epoch, keeps_gangs=is_up))
        except PistageError as refusal:
            log.info("agent=%s not retired: %s", agent_id, refusal)
            # `conflict` is a definite refusal. After any other error, the removal may still commit. Close the session
            # then, so that the agent reconnects and learns whether it was removed.
            if refusal.code is not Code.CONFLICT:
                self.sessions.drop(agent_id)
            return
        log.info("agent=%s retired: %s", agent_id, reason)
        self.sessions.retire(agent_id, epoch, reason)
        self.sessions.forget(agent_id)
