"""Client methods for projects: their settings, quotas and dedicated agents."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from pistage.client.calls import API, Calls, quoted
from pistage.client.transport import Request

if TYPE_CHECKING:
    from pistage.api_types.cluster import Agent
    from pistage.api_types.projects import ListedProject, Strictness


class ProjectCalls(Calls):
    """The `Client` methods that manage projects and dedicate agents to them."""

    async def fetch_projects(self) -> list[ListedProject]:
        """Fetch the projects in which the caller has a role, each with its quota and usage."""
        return cast("list[ListedProject]", (await self._get("/projects"))["items"])

    async def put_project(self, name: str, body: Mapping[str, Any] | None = None) -> ListedProject:
        """Create a project or update its settings.

        `body` may have the keys `is_public`, `is_strict`, `uses_shared_agents` and `quota`. Omitted keys stay
        unchanged.
        """
        return cast("ListedProject", await self._send("PUT", f"/projects/{quoted(name)}", body or {}))

    async def fetch_strictness(self, project: str | None = None) -> Strictness:
        """Fetch whether a project is in strict mode (safer defaults), and the security risks that this mode removes.

        `project` defaults to the client's project.
        """
        return cast("Strictness", await self._get("/strictness", None if project is None else {"project": project}))

    async def remove_project(self, name: str, *, is_purged: bool = False) -> None:
        """Delete a project, and with `is_purged` its contents. Otherwise a nonempty project raises `conflict`."""
        parameters = {"purge": "1"} if is_purged else {}
        request = Request(method="DELETE", path=f"{API}/projects/{quoted(name)}", parameters=parameters)
        while await self._transport.fetch_text(request):  # a response with a body means that runs remain to be deleted
            pass

    async def assign_agent(self, agent_id: str, projects: Sequence[str] | None) -> Agent:
        """Dedicate an agent to `projects`, so that it runs only their tasks. None makes the agent shared."""
        body = {"projects": None if projects is None else list(projects)}
        return cast("Agent", await self._send("PUT", f"/agents/{quoted(agent_id)}/projects", body))
