"""Approval timeouts: the leader expires tasks that have waited too long for an approval."""

from __future__ import annotations

from collections.abc import Callable

from pistage.core import limits
from pistage.core.commands import ExpireApprovals
from pistage.master.consensus.due_work import DueWork
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import approval_queries


class ApprovalTimeouts:
    """Expires the approval requests that have passed their deadline. Run `serve` while this master is the leader.

    Deadlines are compared with `earliest_ms`, which returns a lower bound on the current time (ms UTC), so that a wrong
    clock expires nothing early.
    """

    def __init__(self, replica: Replica, earliest_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._earliest_ms = earliest_ms
        self._work = DueWork(replica, self._expire, is_new=lambda _: False, waiting="approval timeouts are delayed")

    async def serve(self) -> None:
        """Check for overdue approvals every few seconds, until cancelled."""
        await self._work.serve()

    async def _expire(self) -> bool:
        async with self._replica.reader.single() as snapshot:
            tasks = await approval_queries.overdue(snapshot, self._earliest_ms(), limits.APPROVALS_EXPIRED_AT_ONCE)
        if not tasks:
            return False
        outcome = await self._replica.propose(ExpireApprovals(tasks=tasks))
        return bool(outcome.value["expired"])
