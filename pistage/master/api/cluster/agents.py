"""API routes for agents: listing, draining, resuming and removing them, and assigning them to projects."""

from __future__ import annotations

import json
from collections.abc import Callable
from sqlite3 import Row

from aiohttp import web

from pistage import wire
from pistage.api_types.cluster import Agent, RemovedAgent, TaskOnAgent
from pistage.api_types.requests.cluster import AgentProjectsBody, DrainBody
from pistage.api_types.runs import RunReference
from pistage.core import limits
from pistage.core.commands import AssignAgent, RemoveAgent, SetAgentDrain
from pistage.errors import Code, PistageError
from pistage.master.access.directory import Directory
from pistage.master.agents.sessions import Sessions
from pistage.master.api.declaration import By, PageOf, Route, summary
from pistage.master.api.known_projects import refuse_unknown_projects
from pistage.master.api.pagination import page
from pistage.master.consensus.replica import Replica
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import agent_queries, attempt_queries, cluster_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import bodies, http
from pistage.master.web.caller import CALLER
from pistage.master.web.permissions import Permission, refuse_unless_permitted
from pistage.value import Mutable
from pistage.wire.orphans import ORPHANS_PATH, WorkOwners
from pistage.wire.stored_files import pack_fields, unpack_fields


class AgentHandlers(Mutable, kw_only=False):
    """The routes under /api/v1/agents, and the routes that agents call for their session and for cleanup."""

    replica: Replica
    sessions: Sessions
    directory: Directory

    @Route("GET", "/api/v1/agents", Permission.AUTOSCALER, By.LEADER_READ, query="tasks", answers={200: PageOf(Agent)})
    @summary("""List every agent that has registered and was not removed: state, labels, capacity, reserved
    resources. ?tasks=1 adds each agent's running tasks, for cluster administrators.""")
    async def list(self, request: web.Request) -> web.Response:
        if http.is_set(request, "tasks"):
            refuse_unless_permitted(request[CALLER], Permission.OPERATOR, project="", projects=self.directory.projects)
        async with self.replica.reader.snapshot() as snapshot:
            items = await list_agents(snapshot, self._presence_of)
            if http.is_set(request, "tasks"):
                tasks = await _tasks_by_agent(snapshot)
                items = [item | {"tasks": tasks.get(item["id"], [])} for item in items]
            return await page(snapshot, items)

    @Route(
        "POST",
        "/api/v1/agents/{id}/drain",
        Permission.OPERATOR,
        By.LEADER,
        not_in_query="deadline_s",
        body=DrainBody,
        needs_body=False,
        answers={200: Agent},
    )
    @summary('Give the agent no new work; after {"deadline_s": n} its running work is stopped, and may be retried.')
    async def drain(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, DrainBody, expected='{"deadline_s": seconds}, or nothing')
        until = None if sent.deadline_s is None else wire.now_ms() + round(1000 * sent.deadline_s)
        return await self._set_drain(request, is_draining=True, until=until)

    @Route("POST", "/api/v1/agents/{id}/resume", Permission.OPERATOR, By.LEADER, answers={200: Agent})
    @summary("Resume a drained agent, so that it gets work again.")
    async def resume(self, request: web.Request) -> web.Response:
        return await self._set_drain(request, is_draining=False)

    @Route(
        "PUT",
        "/api/v1/agents/{id}/projects",
        Permission.OPERATOR,
        By.LEADER,
        body=AgentProjectsBody,
        answers={200: Agent},
    )
    @summary('Assign the agent to {"projects"}, so that it runs only their tasks. null makes it shared again.')
    async def assign(self, request: web.Request) -> web.Response:
        sent = await bodies.read(request, AgentProjectsBody, expected='{"projects": [name, …] or null}')
        refuse_unknown_projects(self.directory, sent.projects or ())
        async with self.replica.reader.snapshot() as snapshot:
            agent_id, _ = await agent_queries.resolve_agent(snapshot, request.match_info["id"])
        projects = None if sent.projects is None else tuple(sent.projects)
        await self.replica.propose(AssignAgent(agent_id=agent_id, projects=projects))
        return await self._answer(agent_id)

    @Route("DELETE", "/api/v1/agents/{id}", Permission.OPERATOR, By.LEADER, query="force", answers={200: RemovedAgent})
    @summary("""Remove an agent that is gone; with ?force=1 also one that is connected or busy, whose work counts
    as lost.""")
    async def remove(self, request: web.Request) -> web.Response:
        is_forced = http.is_set(request, "force")
        async with self.replica.reader.snapshot() as snapshot:
            agent_id, name = await agent_queries.resolve_agent(snapshot, request.match_info["id"])
        was_connected = self.sessions.is_connected(agent_id)
        if was_connected and not is_forced:
            raise PistageError(
                Code.CONFLICT,
                f"agent {name} is connected",
                hint="stop it first, or it will register again; to remove it anyway, use --force or ?force=1",
            )
        outcome = await self.replica.propose(RemoveAgent(agent_id=agent_id, is_forced=is_forced))
        self.sessions.drop(agent_id)  # closes its connection
        self.sessions.forget(agent_id)  # discards the time of its last contact
        given_up = outcome.value["lost"]
        return http.answer({"id": agent_id, "name": name, "was_connected": was_connected, "attempts_lost": given_up})

    @Route("GET", "/agent/v1/session", Permission.AGENT, By.REDIRECT)
    @summary("Open an agent's session: a WebSocket that carries msgpack messages.")
    async def session(self, request: web.Request) -> web.WebSocketResponse:
        return await self.sessions.serve(request)

    @Route("POST", ORPHANS_PATH, Permission.AGENT, By.READ)
    @summary("Report which containers, networks and volumes of lost agents an agent can remove from its machine.")
    async def orphans(self, request: web.Request) -> web.Response:
        # An "owner" is the run or attempt to which a container, network or volume on the agent's machine belongs.
        asked = unpack_fields(WorkOwners, await http.read_body(request, bytes_max=limits.MIB)).owners
        # After a restore, report no orphans, because the restored state may not know about work that is still running.
        is_restored = await unconfirmed_restore(self.replica.reader) is not None
        async with self.replica.reader.snapshot() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
            ours = []
            if not is_restored:
                ours = [one for one in asked if one.cluster_id == cluster_id]
            found = [one for one in ours if await attempt_queries.is_orphaned(snapshot, one)]
        return web.Response(body=pack_fields(WorkOwners(owners=tuple(found))))

    async def _set_drain(self, request: web.Request, *, is_draining: bool, until: int | None = None) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            agent_id, _ = await agent_queries.resolve_agent(snapshot, request.match_info["id"])
        await self.replica.propose(SetAgentDrain(agent_id=agent_id, is_draining=is_draining, until=until))
        return await self._answer(agent_id)

    async def _answer(self, agent_id: str) -> web.Response:
        async with self.replica.reader.snapshot() as snapshot:
            items = await list_agents(snapshot, self._presence_of)
        return http.answer(next(item for item in items if item["id"] == agent_id))

    def _presence_of(self, agent_id: str) -> Agent:
        sessions = self.sessions
        is_connected = sessions.is_connected(agent_id)
        return {
            "is_connected": is_connected,
            "refusal": sessions.refusal_of(agent_id) if is_connected else "",
            "last_seen": rfc3339(wire.now_ms() - round(1000 * sessions.silent_s(agent_id))),
            "clock_offset_ms": sessions.clock_offset_of(agent_id),
        }


async def list_agents(snapshot: Snapshot, presence_of: Callable[[str], Agent]) -> list[Agent]:
    """Return all agents as API objects, with the connection status from `presence_of`."""
    return [_agent(row) | presence_of(row["id"]) for row in await agent_queries.agents(snapshot)]


def _agent(row: Row) -> Agent:
    info = json.loads(row["info"])
    return {
        "id": row["id"],
        "name": row["name"],
        "state": row["state"],
        "reason": row["reason"],
        "is_draining": bool(row["is_draining"]),
        "is_idle": bool(row["is_idle"]),
        "is_invited": bool(row["is_invited"]),
        "once": row["once"],
        "drain_until": rfc3339(row["drain_until"]),
        "epoch": row["epoch"],
        "version": info["version"],
        "runtimes": info["runtimes"],
        "languages": info["languages"],
        "installs": info["installs"],
        "ignores_images": info["ignores_images"],
        "labels": info["labels"],
        "projects": json.loads(row["projects"] or "null"),
        "capacity": info["capacity"],
        "used": {key: row[f"used_{key}"] for key in ("cpus_milli", "memory_bytes", "gpus", "slots")},
    }


async def _tasks_by_agent(snapshot: Snapshot) -> dict[str, list[TaskOnAgent]]:
    """Return the tasks of all projects that occupy each agent's slots, oldest first, by agent id."""
    found: dict[str, list[TaskOnAgent]] = {}
    for row in await agent_queries.held_tasks(snapshot):
        run = RunReference(id=row["id"], name=row["name"], number=row["number"])
        task = TaskOnAgent(project=row["project"], run=run, name=row["task"], started_at=rfc3339(row["started_at"]))
        found.setdefault(row["agent_id"], []).append(task)
    return found
