"""Client methods for deployment environments and rollbacks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from pistage.client.calls import Calls, needs_masters, new_idempotency_key, quoted
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.api_types.environments import DeploymentChanges, ShownEnvironment
    from pistage.api_types.runs import Run


class EnvironmentCalls(Calls):
    """The `Client` methods for environments. They raise PistageError `usage` if the masters are too old for them.

    `repository` selects an environment if several repositories have one with that name.
    """

    async def fetch_environments(
        self, *, pipeline: str | None = None, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of environments, optionally only those that `pipeline` deploys to."""
        with needs_masters("0.4.0", "environments"):
            return await self._page("/environments", {"pipeline": pipeline, "limit": limit, "cursor": cursor})

    async def fetch_environment(self, name: str, *, repository: str = "") -> ShownEnvironment:
        """Fetch an environment with its deployment history."""
        with needs_masters("0.4.0", "environments"):
            return cast("ShownEnvironment", await self._get(_path(name), _query(repository)))

    async def put_environment(
        self,
        name: str,
        *,
        repositories: Sequence[str] | None = None,
        branches: Sequence[str] | None = None,
        tags: Sequence[str] | None = None,
        approved_by: Sequence[str] | None = None,
        is_shared: bool | None = None,
        repository: str = "",
    ) -> ShownEnvironment:
        """Set the rule that restricts deployments to an environment.

        An omitted list keeps its value, and a given one replaces it. `branches` and `tags` count as one list. Empty
        `repositories` remove the rule.
        """
        lists = {"repositories": repositories, "branches": branches, "tags": tags, "approved_by": approved_by}
        body: dict[str, object] = {key: list(items) for key, items in lists.items() if items is not None}
        if is_shared is not None:
            body["shared"] = is_shared
        # The last two arguments are the keys of `body` that masters before 0.5.0 reject.
        with needs_masters("0.5.0", "these options", "approved_by", "shared"):
            return cast("ShownEnvironment", await self._send("PUT", _path(name), body, parameters=_query(repository)))

    async def delete_environment(self, name: str, *, repository: str = "") -> None:
        """Delete an environment with its rule and its history."""
        with needs_masters("0.4.0", "environments"):
            await self._delete(_path(name), _query(repository))

    async def freeze_environment(self, name: str, reason: str, *, repository: str = "") -> ShownEnvironment:
        """Hold back all deployments to an environment except rollbacks."""
        with needs_masters("0.5.0", "freezing environments"):
            shown = await self._send("PUT", f"{_path(name)}/freeze", {"reason": reason}, parameters=_query(repository))
        return cast("ShownEnvironment", shown)

    async def unfreeze_environment(self, name: str, *, repository: str = "") -> ShownEnvironment:
        """Let the deployments to a frozen environment proceed."""
        with needs_masters("0.5.0", "freezing environments"):
            await self._delete(f"{_path(name)}/freeze", _query(repository))
        return await self.fetch_environment(name, repository=repository)

    async def resume_environment(
        self, name: str, *, only: str | None = None, kinds: Sequence[str] = (), repository: str = ""
    ) -> ShownEnvironment:
        """End an environment's pauses, so that deployments to it proceed.

        `kinds` selects the pauses by `PauseKind`, such as "freeze" or "rollback". By default, every pause that the
        caller has the right to end is ended.

        `only` names a run. If it is given, the pauses remain, and just that run may deploy despite them.
        """
        with needs_masters("0.6.0", "resuming environments"):
            shown = await self._post(
                f"{_path(name)}/resume", {"only": only, "kinds": list(kinds)}, parameters=_query(repository)
            )
        return cast("ShownEnvironment", shown)

    async def stop_environment(self, name: str, *, repository: str = "") -> Run:
        """Start the run that retires the preview of a pull request, and return it."""
        with needs_masters("0.6.0", "stopping previews"):
            return cast("Run", await self._post(f"{_path(name)}/stop", {}, parameters=_query(repository)))

    async def roll_back(
        self, name: str, *, to: str | None = None, request_key: str | None = None, repository: str = ""
    ) -> Run:
        """Redeploy the previous release, or the deployment of the run `to`. Return the new run."""
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        query = _query(repository)
        with needs_masters("0.4.0", "environments"):
            return cast(
                "Run", await self._post(f"{_path(name)}/rollback", {"to": to}, headers=headers, parameters=query)
            )

    async def fetch_changes(self, run: str, task: str) -> DeploymentChanges:
        """Fetch the commits that a task would deploy and that its target environment does not have yet."""
        with needs_masters("0.4.0", "environments"):
            return cast("DeploymentChanges", await self._get(f"/runs/{quoted(run)}/changes", {"task": task}))


def _path(name: str) -> str:
    if not name.strip("."):  # "", "." and ".." would address another route
        raise PistageError(
            Code.USAGE, f"{name!r} is not a valid environment name", hint="check for an unset shell variable"
        )
    return f"/environments/{quoted(name)}"


def _query(repository: str) -> dict[str, str]:
    return {"repository": repository} if repository else {}
