"""Client methods for schedules, backfills, webhooks, `after` rules, Git providers, repositories and notifications."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from pistage.client.calls import API, Calls, needs_masters, new_idempotency_key, quoted
from pistage.client.transport import Request
from pistage.core.values.json_writer import dumps

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.api_types.forges import AddedForge, AddedRepository, AvailableRepository, RemovedRepository
    from pistage.api_types.repository_states import RepositoryState
    from pistage.api_types.triggers import Backfill, Receiver, Schedule, Webhook


class TriggerCalls(Calls):
    """The `Client` methods for triggers, Git providers, repositories and notification channels."""

    # --- schedules -----------------------------------------------------------------------------------------

    async def fetch_schedules(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of schedules, ordered by name."""
        return await self._page("/schedules", {"limit": limit, "cursor": cursor})

    async def fetch_schedule(self, name: str, *, count: int = 10, gaps: int | None = None) -> Schedule:
        """Fetch a schedule, with its next run times and the latest periods in which it had no successful run.

        `count` is the number of run times to return. `gaps` is the number of such periods to return, by default 20.
        """
        query = {"next": str(count)} | ({} if gaps is None else {"gaps": str(gaps)})
        return cast("Schedule", await self._get(f"/schedules/{quoted(name)}", query))

    async def fetch_fires(self, name: str, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of a schedule's past occurrences ("fires") and their results, newest first."""
        return await self._page(f"/schedules/{quoted(name)}/fires", {"limit": limit, "cursor": cursor})

    async def put_schedule(self, name: str, body: Mapping[str, Any]) -> Schedule:
        """Create or replace a cron schedule.

        `body` specifies what to run, as an `action` name or a pipeline file's text (`definition`), and when to run it,
        as `"schedule": {"cron": ...}`.
        """
        return cast("Schedule", await self._send("PUT", f"/schedules/{quoted(name)}", body))

    async def enable_schedule(self, name: str, *, is_enabled: bool) -> Schedule:
        """Resume or pause a schedule."""
        verb = "resume" if is_enabled else "pause"
        return cast("Schedule", await self._post(f"/schedules/{quoted(name)}/{verb}", {}))

    async def delete_schedule(self, name: str) -> None:
        """Delete a schedule. Its runs are retained."""
        await self._delete(f"/schedules/{quoted(name)}")

    async def start_backfill(self, name: str, body: Mapping[str, Any]) -> Backfill:
        """Start a backfill, which runs a schedule for past dates.

        `body` gives the date range as `from` and `to`. Its other keys are the options `only`, `parallel`, `dry_run`,
        `stop_on_failure` and `resume`.
        """
        headers = {"Idempotency-Key": new_idempotency_key()}
        return cast("Backfill", await self._post(f"/schedules/{quoted(name)}/backfill", body, headers=headers))

    async def cancel_backfill(self, name: str) -> Backfill:
        """Cancel the backfill of a schedule, and its unfinished runs."""
        return cast("Backfill", await self._send("DELETE", f"/schedules/{quoted(name)}/backfill", {}))

    async def fetch_days(self, name: str, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of daily summaries of a schedule's run results, newest day first.

        Days are in the schedule's time zone. The page starts at the date `cursor` and goes back `limit` days.
        """
        return await self._page(f"/schedules/{quoted(name)}/days", {"limit": limit, "cursor": cursor})

    # --- repository status ---------------------------------------------------------------------------------

    async def fetch_repositories(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of repositories, ordered by name."""
        return await self._page("/repositories", {"limit": limit, "cursor": cursor})

    async def fetch_repository(self, name: str, *, branch: str | None = None) -> RepositoryState:
        """Fetch a repository with the status of `branch`, or else of its default branch."""
        asked = {} if branch is None else {"branch": branch}
        return cast("RepositoryState", await self._get(f"/repositories/{quoted(name)}", asked))

    async def fetch_heads(
        self, name: str, *, kind: str = "branch", limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of a repository's refs of one `kind` (branch, tag or pull_request), latest update first."""
        return await self._page(f"/repositories/{quoted(name)}/heads", {"kind": kind, "limit": limit, "cursor": cursor})

    async def fetch_repository_deliveries(
        self, name: str, *, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of a repository's events ("deliveries") with the runs that they started, newest first."""
        return await self._page(f"/repositories/{quoted(name)}/deliveries", {"limit": limit, "cursor": cursor})

    # --- `after` rules -------------------------------------------------------------------------------------

    async def fetch_afters(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of the `after` triggers, which start a pipeline when another pipeline's run finishes.

        The triggers are ordered by name.
        """
        return await self._page("/afters", {"limit": limit, "cursor": cursor})

    async def delete_after(self, name: str) -> None:
        """Stop running a pipeline after other pipelines. Its runs are retained."""
        await self._delete(f"/afters/{quoted(name)}")

    # --- webhooks ------------------------------------------------------------------------------------------

    async def fetch_webhooks(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of webhooks, ordered by name."""
        return await self._page("/webhooks", {"limit": limit, "cursor": cursor})

    async def fetch_webhook(self, name: str) -> Webhook:
        """Fetch a webhook, without its secret."""
        return cast("Webhook", await self._get(f"/webhooks/{quoted(name)}"))

    async def put_webhook(self, name: str, body: Mapping[str, Any]) -> Webhook:
        """Create or replace a webhook that runs {"action": name} or {"definition": text}.

        If `body` has no `secret`, a new webhook gets a generated one that appears only in this response. Pass a secret
        if the response might be lost.
        """
        return cast("Webhook", await self._send("PUT", f"/webhooks/{quoted(name)}", body))

    async def delete_webhook(self, name: str) -> None:
        """Delete a webhook. Its runs are retained."""
        await self._delete(f"/webhooks/{quoted(name)}")

    # --- Git providers and repositories --------------------------------------------------------------------

    async def fetch_forges(
        self, *, limit: int | None = None, cursor: str | None = None, project: str | None = None
    ) -> Page:
        """Fetch one page of Git providers, ordered by name. `project` defaults to the client's project."""
        return await self._page("/forges", {"limit": limit, "cursor": cursor, "project": project})

    async def put_forge(self, name: str, body: Mapping[str, Any]) -> AddedForge:
        """Add or replace a Git provider, such as a GitHub or GitLab server.

        `body` has the provider's `kind`, its `url`, and credentials such as a `token`.
        """
        return cast("AddedForge", await self._ask_through_forge("PUT", f"/forges/{quoted(name)}", body))

    async def delete_forge(self, name: str) -> None:
        """Delete a Git provider, which must have no repositories."""
        await self._delete(f"/forges/{quoted(name)}")

    async def fetch_available_repositories(self, forge: str, pattern: str = "") -> list[AvailableRepository]:
        """Fetch the repositories that a Git provider's credentials can access: all, or those such as `shop/*`."""
        found = await self._ask_through_forge("GET", f"/forges/{quoted(forge)}/repositories", pattern=pattern)
        return cast("list[AvailableRepository]", found["items"])

    async def follow_pattern(self, forge: str, body: Mapping[str, Any]) -> None:
        """Automatically add each new repository of a Git provider whose path matches a pattern.

        `body` has the same keys as for `put_repository`, but its `path` is the pattern, such as `shop/*`.
        """
        await self._ask_through_forge("PUT", f"/forges/{quoted(forge)}/followed", body)

    async def unfollow_pattern(self, forge: str, pattern: str) -> None:
        """Stop adding the new repositories of a pattern."""
        await self._ask_through_forge("DELETE", f"/forges/{quoted(forge)}/followed", pattern=pattern)

    async def put_repository(self, name: str, body: Mapping[str, Any]) -> AddedRepository:
        """Add a Git repository, or update an existing one and repair its webhook.

        `body` identifies the repository either by its Git provider (`forge`) and its `path` there, or by its `url`.
        """
        return cast("AddedRepository", await self._ask_through_forge("PUT", f"/repositories/{quoted(name)}", body))

    async def delete_repository(self, name: str) -> RemovedRepository:
        """Delete a repository and its webhook at the Git provider. Its runs are retained."""
        return cast("RemovedRepository", await self._ask_through_forge("DELETE", f"/repositories/{quoted(name)}"))

    async def renew_branch(self, repository: str, branch: str = "") -> None:
        """End the suspension of a branch, or of the whole repository if `branch` is "".

        Pistage suspends a branch that is deleted, is renamed or loses its protection, so that nobody gains the branch's
        rights by reusing its name.
        """
        with needs_masters("0.5.0", "renewing branches"):
            await self._post(f"/repositories/{quoted(repository)}/renew", {"branch": branch})

    async def _ask_through_forge(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, **query: str
    ) -> Any:
        """Send a request that may be slow, because the master may have to call a Git provider to answer it."""
        sent = None if body is None else dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        request = Request(method=method, path=API + path, parameters=query, headers=headers, body=sent, is_slow=True)
        return await self._transport.fetch_json(request)

    # --- notification channels -----------------------------------------------------------------------------

    async def fetch_receivers(self) -> list[Receiver]:
        """Fetch all notification channels."""
        return cast("list[Receiver]", (await self._get("/notices"))["items"])

    async def put_receiver(self, name: str, body: Mapping[str, Any]) -> Receiver:
        """Create or replace a notification channel.

        `body` has the `url` to post to, the events (`on`) and `pipelines` to notify about, a template for the message
        `body`, extra HTTP `headers`, and a `secret`.
        """
        return cast("Receiver", await self._send("PUT", f"/notices/{quoted(name)}", body))

    async def delete_receiver(self, name: str, *, is_forced: bool = True) -> list[dict[str, Any]]:
        """Delete a notification channel, and return the pipelines that refer to it, as {kind, name}.

        Unless `is_forced`, raise PistageError `conflict` if any pipeline refers to the channel.
        """
        return await self._delete_used(f"/notices/{quoted(name)}", is_forced=is_forced)

    async def test_receiver(self, name: str) -> dict[str, Any]:
        """Send a test notification to a channel. Return whether it was delivered, the HTTP status and the reason."""
        return dict(await self._post(f"/notices/{quoted(name)}/test", {}))
