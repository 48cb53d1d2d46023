"""The client, with one method for each route of the API.

Methods import `values` when they need it: its dataclasses would add a tenth to the time of `pistage ps`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, cast

from pistage.client import transport
from pistage.client.calls import API, fresh_key, quoted
from pistage.client.subjects.accounts import AccountCalls
from pistage.client.subjects.approvals import ApprovalCalls
from pistage.client.subjects.audit import AuditCalls
from pistage.client.subjects.environments import EnvironmentCalls
from pistage.client.subjects.logins import LoginCalls
from pistage.client.subjects.projects import ProjectCalls
from pistage.client.subjects.shells import ShellCalls
from pistage.client.subjects.statistics import StatisticsCalls
from pistage.client.subjects.triggers import TriggerCalls
from pistage.client.transport import Request
from pistage.core import limits
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pathlib import Path

    from pistage.api_types.cluster import Agent, AgentToken, FleetDemand, LoginLink, Queue
    from pistage.api_types.common import Page
    from pistage.api_types.runs import Retention, Run, Why
    from pistage.client.artifacts import SavedArtifact
    from pistage.client.logs import Output
    from pistage.client.values import Chunk, Event, Gap, Line, Pattern, Selection, Triggers


class Client(
    TriggerCalls,
    ProjectCalls,
    AccountCalls,
    ApprovalCalls,
    AuditCalls,
    EnvironmentCalls,
    LoginCalls,
    ShellCalls,
    StatisticsCalls,
):
    """A client for the masters; see `Calls` for its arguments and errors."""

    # --- runs ----------------------------------------------------------------------------------------------

    async def submit_run(self, body: Mapping[str, Any], *, request_key: str | None = None) -> Run:
        """Submit {"definition": text} or {"action": name}, with optional `with`, `start_node` and `hold_s`.

        Returns the new run, or for a repeated `request_key` the same. By default a fresh key protects its retries.
        """
        headers = {"Idempotency-Key": request_key or fresh_key()}
        return cast("Run", await self._post("/runs", body, headers=headers, parameters={"now": "1"}))

    async def submit(
        self, body: Mapping[str, Any], *, request_key: str | None = None, may_replace: bool = True
    ) -> Run | Triggers:
        """As `submit_run`, but a definition with triggers is registered for them, and no run is started.

        Unless it `may_replace`, a change to existing triggers raises PistageError `conflict` with `details["changes"]`.
        """
        headers = {"Idempotency-Key": request_key or fresh_key()}
        made = await self._post("/runs", body, headers=headers, parameters={} if may_replace else {"create_only": "1"})
        if "schedules" not in made:
            return cast("Run", made)
        from pistage.client.values import Triggers

        return Triggers(made["schedules"], made.get("after"), made.get("warnings", ()), made.get("changes"))

    async def submit_runs(self, body: Mapping[str, Any], *, request_key: str | None = None) -> dict[str, Any]:
        """Submit up to 1,000 runs of one definition, all or none: `items` has the id and number of each.

        `body` is {"definition": text} or {"action": name}, and `runs`, a list of {`with`, `start_node`}. `request_key`
        is as for `submit_run`, one for all of them.
        """
        headers = {"Idempotency-Key": request_key or fresh_key()}
        return cast(dict[str, Any], await self._post("/runs/batch", body, headers=headers))

    async def submit_script(self, body: Mapping[str, Any], *, request_key: str | None = None) -> Run:
        """Submit {"script": code} with the keys that go with `script` in a definition; returns the new run.

        `request_key` is as for `submit_run`.
        """
        headers = {"Idempotency-Key": request_key or fresh_key()}
        return cast("Run", await self._post("/scripts", body, headers=headers))

    async def run_schedule(
        self,
        name: str,
        *,
        request_key: str | None = None,
        at: str | None = None,
        parameters: Mapping[str, Any] | str | None = None,
    ) -> Run:
        """Run now what a schedule runs; returns the new run. `request_key` is as for `submit_run`.

        `at` is a past time of the schedule, or its date. `parameters` are for this run alone.
        """
        body = {key: value for key, value in (("at", at), ("with", parameters)) if value is not None}
        headers = {"Idempotency-Key": request_key or fresh_key()}
        return cast("Run", await self._post(f"/schedules/{quoted(name)}/run", body, headers=headers))

    async def run_pipeline(self, repository: str, body: Mapping[str, Any], *, request_key: str | None = None) -> Run:
        """Start {"pipeline": name} of a repository by hand, with optional `branch`, `tag`, `commit` and `with`.

        `request_key` is as for `submit_run`.
        """
        headers = {"Idempotency-Key": request_key or fresh_key()}
        return cast("Run", await self._post(f"/repositories/{quoted(repository)}/runs", body, headers=headers))

    async def fetch_run(self, run: str) -> Run:
        """Fetch a run by its id, a unique prefix of it, or `name#number`."""
        return cast("Run", await self._get(_run_path(run)))

    async def fetch_plan(self, run: str) -> dict[str, Any]:
        """Fetch the run's plan, without credentials."""
        return cast(dict[str, Any], (await self._get(f"{_run_path(run)}/plan"))["plan"])

    async def fetch_runs(
        self,
        *,
        state: str | None = None,
        name: str | None = None,
        queue: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        git: Mapping[str, str | int | None] | None = None,
        since: str | None = None,
        awaits_person: bool = False,
    ) -> Page:
        """Fetch one page of runs, newest first. `git` may have repository, branch, tag, commit, pull_request, event.

        `since` is the earliest time of creation, in RFC 3339.
        """
        asked = {"since": since, "state": state, "name": name, "queue": queue, "limit": limit, "cursor": cursor}
        page = await self._page("/runs", {**(git or {}), **asked, "waiting": awaits_person or None})
        if awaits_person:  # an older master ignores this filter
            page["items"] = [run for run in page["items"] if run.get("awaits_approval") or run.get("held")]
        if any(value is not None for value in (git or {}).values()) and any("git" not in run for run in page["items"]):
            return {**page, "items": [], "next": None}  # an older master ignores these filters, and has no such runs
        return page

    async def fetch_why(self, run: str, *, task: str | None = None) -> Why:
        """Explain the state of the run's tasks that have not succeeded, or of the one named."""
        return cast("Why", await self._get(f"{_run_path(run)}/why", {} if task is None else {"task": task}))

    async def retry_run(
        self,
        run: str,
        *,
        is_failed_only: bool = False,
        start: str | None = None,
        request_key: str | None = None,
        hold_s: int = 0,
    ) -> Run:
        """Run an ended run again: all of it, only what failed, or from the task `start` on. Returns the new run.

        `request_key` is as for `submit_run`. With `hold_s` a step that fails is held for so many seconds.
        """
        body: dict[str, Any] = {"failed": True} if is_failed_only else {}
        body |= {"hold_s": hold_s} if hold_s else {}
        headers = {"Idempotency-Key": request_key or fresh_key()}
        given = body if start is None else body | {"from": start}
        return cast("Run", await self._post(f"{_run_path(run)}/retry", given, headers=headers))

    async def resume_task(
        self, run: str, task: str, *, step: str | None = None, is_failed: bool = False, request_key: str | None = None
    ) -> Run:
        """Run the held steps of a task again, or the one with the id `step`; with `is_failed` let them fail now.

        PistageError `conflict` if none is held. `request_key` is as for `submit_run`.
        """
        body = {"task": task, "step": step, "fail": is_failed}
        headers = {"Idempotency-Key": request_key or fresh_key()}
        return cast("Run", await self._post(f"{_run_path(run)}/resume", body, headers=headers))

    async def cancel_run(self, run: str, *, task: str | None = None, is_now: bool = False) -> Run:
        """Cancel a run, or one task of it; tasks end once their processes are gone.

        Cleanup steps get their time, unless `is_now`, which also ends a cleanup that is under way.
        """
        parameters = {} if task is None else {"task": task}
        parameters |= {"now": "1"} if is_now else {}
        return cast("Run", await self._post(f"{_run_path(run)}/cancel", {}, parameters=parameters))

    async def set_run_priority(self, run: str, priority: int) -> Run:
        """Change the priority of a run that has not ended."""
        return cast("Run", await self._post(f"{_run_path(run)}/priority", {"priority": priority}))

    def follow_events(self, run: str, *, after: str = "") -> AsyncGenerator[Event, None]:
        """Follow the run's past and future events until it is over, across restarts of masters."""
        from pistage.client import streams

        return streams.follow_events(self._transport, API + _run_path(run), after)

    # --- output --------------------------------------------------------------------------------------------

    def output(self, run: str) -> Output:
        """The run's output, as bytes, or as pieces and lines in the master's JSON."""
        from pistage.client.logs import Output

        return Output(self._transport, API + _run_path(run))

    async def follow_chunks(
        self, run: str, selection: Selection | None = None, *, start: int = 0, is_followed: bool = True
    ) -> AsyncGenerator[Chunk | Gap, None]:
        """Follow output as chunks with their step and stream, from chunk number `start` on, and gaps."""
        from pistage.client.logs import piece_of
        from pistage.client.values import Selection

        pieces = self.output(run).follow_pieces(selection or Selection(), start=start, is_followed=is_followed)
        async with aclosing(pieces):
            async for piece in pieces:
                yield piece_of(piece)

    async def follow_lines(
        self,
        run: str,
        selection: Selection | None = None,
        *,
        pattern: Pattern | None = None,
        tail: int | None = None,
        limit: int | None = None,
        is_followed: bool = True,
    ) -> AsyncGenerator[Line | Gap, None]:
        """Follow output as lines; see `Output.follow_lines`."""
        from pistage.client.logs import line_of
        from pistage.client.values import Selection

        lines = self.output(run).follow_lines(
            selection or Selection(), pattern=pattern, tail=tail, limit=limit, is_followed=is_followed
        )
        async with aclosing(lines):
            async for line in lines:
                yield line_of(line)

    def follow_bytes(
        self, run: str, selection: Selection | None = None, *, offset: int = 0, is_followed: bool = True
    ) -> AsyncGenerator[bytes, None]:
        """Follow output as plain bytes: the fastest way, exact for a single stream."""
        from pistage.client.values import Selection

        return self.output(run).follow_bytes(selection or Selection(), offset=offset, is_followed=is_followed)

    def search_output(
        self, pattern: Pattern, *, limit: int | None = None, cursor: str | None = None, **filters: str | None
    ) -> AsyncGenerator[dict[str, Any], None]:
        """Search the output of many runs. Yields the master's JSON objects; the last one has `kind` "end".

        At most `limit` lines, by default limits.FOUND_DEFAULT. `filters` are those of the route: name, state, task,
        stream, since, until.
        """
        from pistage.client.logs import search

        given = {key: value for key, value in filters.items() if value is not None}
        most = limits.FOUND_DEFAULT if limit is None else limit
        return search(self._transport, f"{API}/logs", pattern.parameters() | given, limit=most, cursor=cursor)

    # --- artifacts -----------------------------------------------------------------------------------------

    async def fetch_artifacts(self, run: str, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of the artifacts of a run, in the order of its tasks."""
        return await self._page(f"{_run_path(run)}/artifacts", {"limit": limit, "cursor": cursor})

    async def fetch_test_reports(self, run: str) -> Page:
        """Fetch what the test and coverage reports of a run say, for each attempt that has some."""
        return await self._page(f"{_run_path(run)}/tests", {})

    async def save_artifact(self, run: str, task: str, name: str, into: Path) -> SavedArtifact:
        """Write the files of an artifact below the directory `into`, and nowhere else. Goes on after a break."""
        from pistage.client import artifacts

        return await artifacts.save_artifact(self._transport, API + _artifact_path(run, task, name), into)

    async def remove_artifact(self, run: str, task: str, name: str) -> None:
        """Remove an artifact."""
        await self._delete(_artifact_path(run, task, name))

    async def fetch_caches(
        self,
        *,
        pipeline: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        repository: str | None = None,
        ref: str | None = None,
    ) -> Page:
        """Fetch one page of caches, in the order of their pipelines. A `ref` is such as `refs/heads/main`."""
        whose = {"pipeline": pipeline, "repository": repository, "ref": ref}
        return await self._page("/caches", whose | {"limit": limit, "cursor": cursor})

    async def remove_caches(self, pipeline: str, *, key: str | None = None, ref: str | None = None) -> int:
        """Remove the caches of a pipeline, or those of one key or ref; returns how many there were."""
        parameters = {name: value for name, value in (("key", key), ("ref", ref)) if value is not None}
        request = Request(method="DELETE", path=f"{API}/caches/{quoted(pipeline)}", parameters=parameters)
        return int((await self._transport.fetch_json(request))["removed"])

    # --- definitions ---------------------------------------------------------------------------------------

    async def lint(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Check a definition; returns the cluster's findings."""
        return cast(dict[str, Any], await self._post("/lint", body))

    async def plan(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Plan a submission of `body` without running it: {plan, findings}."""
        return cast(dict[str, Any], await self._post("/plan", body))

    async def fetch_actions(self) -> Page:
        """Fetch all registered and predefined actions."""
        return cast("Page", await self._get("/actions"))

    async def fetch_action(self, name: str) -> dict[str, Any]:
        """Fetch an action with its text."""
        return cast(dict[str, Any], await self._get(f"/actions/{quoted(name)}"))

    async def fetch_action_schema(self, name: str) -> dict[str, Any]:
        """Fetch the inputs of an action as JSON Schema."""
        return cast(dict[str, Any], await self._get(f"/actions/{quoted(name)}/schema"))

    async def put_action(self, name: str, text: str, *, allows_untrusted: bool | None = None) -> dict[str, Any]:
        """Register `text` as action `name`: a new version, unless it equals the newest one.

        `allows_untrusted` says whether the definitions of strangers may use it; with None that stays as it is.
        """
        query = {} if allows_untrusted is None else {"untrusted": str(int(allows_untrusted))}
        headers = {"Content-Type": "application/yaml"}
        request = Request(
            method="PUT",
            path=f"{API}/actions/{quoted(name)}",
            parameters=query,
            headers=headers,
            body=text.encode("utf-8"),
        )
        return cast(dict[str, Any], await self._transport.fetch_json(request))

    async def accept_action(self, name: str, sha256: str) -> None:
        """Let the newest version of an action have bound secrets. PistageError `conflict` if it has another SHA-256."""
        await self._send("POST", f"/actions/{quoted(name)}/accept", {"sha256": sha256})

    async def delete_action(self, name: str, *, is_forced: bool = True) -> list[dict[str, Any]]:
        """Delete all versions of an action; existing runs keep their plans. Returns what used it: {kind, name}.

        PistageError `conflict` if it is used and not `is_forced`.
        """
        return await self._delete_used(f"/actions/{quoted(name)}", is_forced=is_forced)

    # --- queues --------------------------------------------------------------------------------------------

    async def fetch_queues(self) -> list[Queue]:
        """Fetch all queues that are configured or have runs."""
        return cast("list[Queue]", (await self._get("/queues"))["items"])

    async def put_queue(
        self, name: str, *, priority: int, limit: int | None, placing: str, allows_untrusted: bool | None = None
    ) -> Queue:
        """Configure a queue. `allows_untrusted` says whether strangers may name it; with None that stays as it is."""
        body = {"priority": priority, "limit": limit, "placing": placing}
        body |= {} if allows_untrusted is None else {"allows_untrusted": allows_untrusted}
        return cast("Queue", await self._send("PUT", f"/queues/{quoted(name)}", body))

    async def delete_queue(self, name: str) -> None:
        """Reset a queue to its defaults."""
        await self._delete(f"/queues/{quoted(name)}")

    # --- secrets -------------------------------------------------------------------------------------------

    async def fetch_secrets(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of secrets, by name, without their values."""
        return await self._page("/secrets", {"limit": limit, "cursor": cursor})

    async def put_secret(self, name: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Set a secret: {value, actions, repositories, …} as the route takes them. Absent keys stay as they are."""
        return cast(dict[str, Any], await self._send("PUT", f"/secrets/{quoted(name)}", body))

    async def delete_secret(self, name: str) -> None:
        """Delete a secret."""
        await self._delete(f"/secrets/{quoted(name)}")

    async def rotate_secret_key(self) -> int:
        """Seal all secrets with a new key; returns how many there are."""
        return int((await self._post("/secrets/rotate", {}))["sealed"])

    async def fetch_registries(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of the registries for which a login is kept, by name, without passwords."""
        return await self._page("/registries", {"limit": limit, "cursor": cursor})

    async def put_registry(self, name: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Keep the login of a registry: {username, password, untrusted}."""
        return cast(dict[str, Any], await self._send("PUT", f"/registries/{quoted(name)}", body))

    async def delete_registry(self, name: str) -> None:
        """Forget the login of a registry."""
        await self._delete(f"/registries/{quoted(name)}")

    # --- retention -----------------------------------------------------------------------------------------

    async def fetch_retention(self) -> list[Retention]:
        """Fetch how long output is kept, by default and for pipelines with their own setting."""
        return cast("list[Retention]", (await self._get("/retention"))["items"])

    async def put_retention(
        self, name: str, *, age_s: float | None, bytes_max: int | None, runs_max: int | None, **history: float | None
    ) -> Retention:
        """Set how long output of a pipeline, or of all others ("*"), is kept; None means no limit.

        `history` may contain `history_age_s` and `history_runs_max`, for the runs themselves; omitted keys stay
        unchanged.
        """
        body = {"age_s": age_s, "bytes_max": bytes_max, "runs_max": runs_max} | history
        return cast("Retention", await self._send("PUT", f"/retention/{quoted(name)}", body))

    async def delete_retention(self, name: str) -> None:
        """Remove the setting of a pipeline, which then follows "*"."""
        await self._delete(f"/retention/{quoted(name)}")

    async def remove_run(self, run: str) -> None:
        """Delete an ended run with its output."""
        await self._delete(_run_path(run))

    async def pin_run(self, run: str) -> Run:
        """Keep the output of a run regardless of retention."""
        return cast("Run", await self._post(f"{_run_path(run)}/pin", {}))

    async def unpin_run(self, run: str) -> Run:
        """Let retention remove the output of a run again."""
        return cast("Run", await self._post(f"{_run_path(run)}/unpin", {}))

    # --- the cluster ---------------------------------------------------------------------------------------

    async def make_agent_token(
        self,
        *,
        agents: int = 1,
        age_s: float | None = None,
        name: str = "",
        labels: Mapping[str, str] | None = None,
        projects: Sequence[str] = (),
        is_once: bool = False,
    ) -> AgentToken:
        """Make a join token that grants this name, labels and projects; by default for one agent in ten minutes."""
        body: dict[str, Any] = {"agents": agents} | ({} if age_s is None else {"age_s": age_s})
        body |= ({"name": name} if name else {}) | ({"labels": dict(labels)} if labels else {})
        body |= ({"projects": list(projects)} if projects else {}) | ({"is_once": True} if is_once else {})
        return cast("AgentToken", await self._post("/agents/invitations", body))

    async def fetch_invitations(self, *, with_ended: bool = False) -> list[dict[str, Any]]:
        """Fetch the invitations that let agents in; `with_ended` also those by which agents are in."""
        parameters = {"all": "1"} if with_ended else {}
        request = Request(method="GET", path=f"{API}/agents/invitations", parameters=parameters)
        return list((await self._transport.fetch_json(request))["items"])

    async def revoke_invitation(self, invitation_id: str, *, with_agents: bool = False) -> dict[str, Any]:
        """End an invitation; `with_agents` revokes the agents that came by it, whose ids are in {revoked}."""
        parameters = {"agents": "1"} if with_agents else {}
        path = f"{API}/agents/invitations/{quoted(invitation_id)}"
        return dict(await self._transport.fetch_json(Request(method="DELETE", path=path, parameters=parameters)))

    async def revoke_agent(self, agent_id: str) -> dict[str, Any]:
        """Let an agent in no more that joined by such a line."""
        return cast(dict[str, Any], await self._post(f"/agents/{quoted(agent_id)}/revoke", {}))

    async def fetch_agents(self) -> Page:
        """Fetch all known agents."""
        return cast("Page", await self._get("/agents"))

    async def fetch_demand(self, *, labels: Mapping[str, str] | None = None) -> FleetDemand:
        """Fetch the work that waits only for a machine; with `labels`, only what an agent with these could take."""
        parameters = {} if labels is None else {"labels": ",".join(f"{key}={text}" for key, text in labels.items())}
        request = Request(method="GET", path=f"{API}/demand", parameters=parameters)
        return cast("FleetDemand", await self._transport.fetch_json(request))

    async def drain_agent(self, agent_id: str, *, deadline_s: float | None = None) -> Agent:
        """Give an agent no new work; work still running after `deadline_s` is stopped and retried elsewhere."""
        body = {} if deadline_s is None else {"deadline_s": deadline_s}
        return cast("Agent", await self._post(f"/agents/{quoted(agent_id)}/drain", body))

    async def resume_agent(self, agent_id: str) -> Agent:
        """Let an agent take work again."""
        return cast("Agent", await self._post(f"/agents/{quoted(agent_id)}/resume", {}))

    async def remove_agent(self, agent_id: str, *, is_forced: bool = False) -> dict[str, Any]:
        """Remove an agent: {was_connected, attempts_lost}. One that is connected or busy only if `is_forced`."""
        parameters = {"force": "1"} if is_forced else {}
        request = Request(method="DELETE", path=f"{API}/agents/{quoted(agent_id)}", parameters=parameters)
        return cast(dict[str, Any], await self._transport.fetch_json(request))

    async def fetch_cluster(self, *, asks_each: bool = False) -> dict[str, Any]:
        """Fetch the state of the group of masters, as the answering master sees it.

        With `asks_each` that master asks the others, and each has what it says of itself as `own`.
        """
        return cast(dict[str, Any], await self._get("/cluster", {"each": "1"} if asks_each else None))

    async def transfer_leadership(self, master: str = "") -> dict[str, Any]:
        """Transfer leadership to a master (id, prefix of it, or URL), by default to the most advanced one."""
        return cast(dict[str, Any], await self._post("/cluster/transfer", {"master": master}))

    async def remove_master(self, master: str) -> dict[str, Any]:
        """Remove a master, named by a prefix of its id or its URL, from the group: {removed, masters}."""
        known = (await self.fetch_cluster())["masters"]
        found = [one["id"] for one in known if one["id"].startswith(master.lower()) or one["url"] == master.rstrip("/")]
        # Use the whole id: if the first response is lost, the retry must not fail because the master is gone.
        named = found[0] if len(found) == 1 else master
        return cast(dict[str, Any], await self._post("/cluster/remove", {"master": named}))

    async def save_snapshot(self, path: Path, *, is_stale: bool = False) -> int:
        """Save a snapshot of the state to a file; returns its size. `is_stale`: as known by the answering master."""
        from pistage.client import backup

        parameters = {"stale": "1"} if is_stale else {}
        request = Request(method="GET", path=f"{API}/cluster/snapshot", parameters=parameters)
        return await backup.save_snapshot(self._transport, request, path)

    async def make_login_link(self, path: str = "") -> LoginLink:
        """Make a link that logs in a browser once, and opens `path` of the console, such as "/runs".

        With a user's token it is the plain address of that page.
        """
        link = await self._post("/session/links", {"path": path})
        if link.get("is_public_url"):
            return cast("LoginLink", link)
        # Behind a proxy the master may not know how it is reached, but this client does.
        page = "".join(link["url"].partition("/login#")[1:]) or path or "/"
        return {"url": self.server + page, "expires_at": link["expires_at"]}

    def at(self, server: str) -> Client:
        """A client for this server alone, with the same token, that does not retry."""
        network = self.network.another()
        return Client(
            (server,), self._token, first_patience_s=0.0, patience_s=0.0, network=network, project=self.project
        )

    def another(self) -> Client:
        """A client for the same masters, for another thread or event loop."""
        patience_s = transport.PATIENCE_S  # the masters have answered before
        servers, network = self._transport.servers, self.network.another()
        tell = self._transport.tell_of_loss  # so that streams of several threads that break together are reported once
        return Client(
            servers,
            self._token,
            first_patience_s=patience_s,
            network=network,
            tell=lambda _: tell(),
            project=self.project,
        )


def _run_path(run: str) -> str:
    if not run:
        raise PistageError(Code.NOT_FOUND, "the name of the run is empty", hint="write NAME#NUMBER, or an ID")
    return f"/runs/{quoted(run)}"


def _artifact_path(run: str, task: str, name: str) -> str:
    return f"{_run_path(run)}/artifacts/{quoted(task)}/{quoted(name)}"
