"""Decides, on the leader, whether each waiting deployment may proceed, and proposes that verdict."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from pistage.core.commands import DecideDeployments
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.master.consensus.due_work import DueWorkers
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.deployment_order import Ancestry, verdict_of
from pistage.master.state.queries.repositories import deployment_queries

_RETRY_S: Final = 5.0
_Place = tuple[str, str]  # project and environment


class Deployer:
    """Decides whether each task that is waiting to deploy to an environment may proceed.

    Run `serve` while this master is the leader. Each environment has its own asyncio task, so a slow Git server does
    not stall other environments.
    """

    def __init__(self, replica: Replica, ancestry_of: Callable[[StoredRepository], Ancestry]) -> None:
        self._replica, self._ancestry_of = replica, ancestry_of
        self._workers = DueWorkers(replica, self._due, self._follow, waiting="deployment decisions are delayed")

    async def serve(self) -> None:
        """Decide whether each waiting deployment may proceed, until cancelled."""
        await self._workers.serve()

    async def decide_due(self) -> bool:
        """Decide once, for each environment in turn, whether its waiting deployments may proceed.

        Return whether any decision was proposed through Raft.
        """
        return any([(await self._decide(place))[0] for place in await self._due()])

    async def _due(self) -> list[_Place]:
        async with self._replica.reader.single() as snapshot:
            return await deployment_queries.due_environments(snapshot)

    async def _follow(self, place: _Place) -> bool:
        has_proposed, has_problem = await self._decide(place)
        if has_problem and not has_proposed:
            await asyncio.sleep(_RETRY_S)
        return has_proposed or has_problem

    async def _decide(self, place: _Place) -> tuple[bool, bool]:
        """Decide whether each deployment that is waiting for one environment may proceed.

        Returns two flags: whether any decision was proposed through Raft, and whether reading a Git repository failed.
        """
        async with self._replica.reader.snapshot() as snapshot:
            cases = await deployment_queries.due_cases(snapshot, *place)
        repositories = {one.repository_id: one.stored for one in cases if one.stored is not None}
        ancestries = {key: self._ancestry_of(one) for key, one in repositories.items()}
        verdicts = [await verdict_of(one, ancestries.get(one.repository_id)) for one in cases]
        news = tuple(new for new, case in zip(verdicts, cases, strict=True) if not new.problem or not case.has_problem)
        if news:
            await self._replica.propose(DecideDeployments(verdicts=news))
        return bool(news), any(one.problem for one in verdicts)
