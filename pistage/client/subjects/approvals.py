"""Client methods for manual approvals."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from pistage.client.calls import Calls, quoted

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.api_types.runs import Run


class ApprovalCalls(Calls):
    """The `Client` methods that list pending approvals, and approve or reject tasks."""

    async def fetch_approvals(
        self, *, run: str | None = None, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of the tasks that await approval, in all runs or only in `run`."""
        return await self._page("/approvals", {"run": run, "limit": limit, "cursor": cursor})

    async def approve_task(
        self, run: str, task: str, *, inputs: Mapping[str, Any] | None = None, comment: str = ""
    ) -> Run:
        """Approve a task that awaits approval.

        Raises PistageError `forbidden` if the caller may not approve it, or `conflict` if it was already decided.
        """
        body = {"task": task, "with": dict(inputs or {}), "comment": comment}
        return cast("Run", await self._post(f"/runs/{quoted(run)}/approve", body))

    async def reject_task(self, run: str, task: str, *, comment: str = "") -> Run:
        """Reject a task that awaits approval, which cancels the task. Raises the same errors as `approve_task`."""
        body = {"task": task, "reject": True, "comment": comment}
        return cast("Run", await self._post(f"/runs/{quoted(run)}/approve", body))
