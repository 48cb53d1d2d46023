"""Client methods for the audit log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pistage.client.calls import Calls

if TYPE_CHECKING:
    from pistage.api_types.common import Page


class AuditCalls(Calls):
    """The `Client` method that reads the audit log."""

    async def fetch_audit(
        self,
        *,
        since: str | None = None,
        until: str | None = None,
        user: str | None = None,
        action: str | None = None,
        outcome: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Page:
        """Fetch one page of the audit log, newest first. `since` (inclusive) and `until` (exclusive) are RFC 3339."""
        wanted = {"since": since, "until": until, "user": user, "action": action, "outcome": outcome}
        return await self._page("/audit", {**wanted, "limit": limit, "cursor": cursor})
