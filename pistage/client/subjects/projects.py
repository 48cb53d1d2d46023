"""Requests for projects: their settings and quotas, and the agents that are given to them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from pistage.client.calls import API, Calls, quoted
from pistage.client.transport import Request

if TYPE_CHECKING:
    from pistage.api_types.cluster import Agent
    from pistage.api_types.projects import ListedProject, Strictness


class ProjectCalls(Calls):
    """One method for each route."""

    async def fetch_projects(self) -> list[ListedProject]:
        """Fetch the projects in which the caller has a role, each with its quota and what it uses."""
        return cast("list[ListedProject]", (await self._get("/projects"))["items"])

    async def put_project(self, name: str, body: Mapping[str, Any] | None = None) -> ListedProject:
        """Add or change a project. Of {"is_public", "is_strict", "uses_shared_agents", "quota"}, missing keys stay."""
        return cast("ListedProject", await self._send("PUT", f"/projects/{quoted(name)}", body or {}))

    async def fetch_strictness(self, project: str | None = None) -> Strictness:
        """Fetch what strictness changes in a project; by default in that of this client."""
        return cast("Strictness", await self._get("/strictness", None if project is None else {"project": project}))

    async def remove_project(self, name: str, *, is_purged: bool = False) -> None:
        """Remove a project. PistageError `conflict` if it is not empty, unless all that it has `is_purged`."""
        parameters = {"purge": "1"} if is_purged else {}
        request = Request(method="DELETE", path=f"{API}/projects/{quoted(name)}", parameters=parameters)
        while await self._transport.fetch_text(request):  # an answer with a body: runs are left
            pass

    async def assign_agent(self, agent_id: str, projects: Sequence[str] | None) -> Agent:
        """Give an agent to projects, whose tasks alone it takes; None shares it."""
        body = {"projects": None if projects is None else list(projects)}
        return cast("Agent", await self._send("PUT", f"/agents/{quoted(agent_id)}/projects", body))
