"""The Python client for the Pistage HTTP API, with one method per endpoint.

Methods import `values` lazily, because its dataclasses would make `pistage ps` about 10 % slower.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, cast
lazy import asyncio

from pistage.client import transport
from pistage.client.calls import API, all_items, needs_masters, new_idempotency_key, quoted
from pistage.client.subjects.accounts import AccountCalls
from pistage.client.subjects.approvals import ApprovalCalls
from pistage.client.subjects.audit import AuditCalls
from pistage.client.subjects.environments import EnvironmentCalls
from pistage.client.subjects.logins import LoginCalls
from pistage.client.subjects.projects import ProjectCalls
from pistage.client.subjects.shells import ShellCalls
from pistage.client.subjects.statistics import StatisticsCalls
from pistage.client.subjects.trees import TreeCalls
from pistage.client.subjects.triggers import TriggerCalls
from pistage.client.transport import Request
from pistage.core import limits
from pistage.errors import Code, PistageError
lazy from pistage.client import artifacts, backup, streams
lazy from pistage.client.logs import Output, line_of, piece_of, search
lazy from pistage.client.values import Selection, Triggers

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from pistage.api_types.cluster import Agent, AgentToken, FleetDemand, LoginLink, Queue
    from pistage.api_types.common import Page
    from pistage.api_types.problems import RunProblems
    from pistage.api_types.runs import Retention, RetryPreview, Run, Why
    from pistage.client.artifacts import SavedArtifact
    from pistage.client.values import Chunk, Event, Gap, Line, Pattern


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
    TreeCalls,
):
    """The client for the Pistage HTTP API. See `Calls` for its constructor arguments and errors."""

    # --- runs ----------------------------------------------------------------------------------------------

    async def submit_run(self, body: Mapping[str, Any], *, request_key: str | None = None) -> Run:
        """Start a run of a pipeline, and return the run.

        `body` has the text of a pipeline file (`definition`) or the name of an `action`. Its optional keys are `with`
        (the parameters), `start_node`, and `hold_s` (seconds to pause a failed step for debugging).

        `request_key` is an idempotency key: repeating a request with the same key returns the same run. By default a
        random key is used, which makes the client's own retries safe.
        """
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        # `now` starts a run even if the pipeline declares triggers, which the master would otherwise register instead.
        return cast("Run", await self._post("/runs", body, headers=headers, parameters={"now": "1"}))

    async def submit(
        self, body: Mapping[str, Any], *, request_key: str | None = None, may_replace: bool = True
    ) -> Run | Triggers:
        """Submit a pipeline: register its triggers, such as schedules, or start a run if it declares no triggers.

        `body` and `request_key` are as for `submit_run`. If `may_replace` is false and existing triggers would change,
        raise PistageError `conflict`. The error lists the changes in `details["changes"]`.
        """
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        parameters = {} if may_replace else {"create_only": "1"}
        answer = await self._post("/runs", body, headers=headers, parameters=parameters)
        if "schedules" not in answer:  # the master has started a run, instead of registering triggers
            return cast("Run", answer)
        return Triggers(answer["schedules"], answer.get("after"), answer.get("warnings", ()), answer.get("changes"))

    async def submit_runs(self, body: Mapping[str, Any], *, request_key: str | None = None) -> dict[str, Any]:
        """Start up to 1,000 runs of one pipeline in a single request, so that either all are created or none.

        `body` has the text of a pipeline file (`definition`) or the name of an `action`. Its key `runs` lists the runs,
        each with its parameters (`with`) and `start_node`. `request_key` is one idempotency key for the whole batch, as
        in `submit_run`.

        The result's `items` has the id and number of each run.
        """
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        return cast(dict[str, Any], await self._post("/runs/batch", body, headers=headers))

    async def submit_script(self, body: Mapping[str, Any], *, request_key: str | None = None) -> Run:
        """Start a run that executes a single script, and return the run.

        `body` is {"script": code}, plus any keys that a pipeline file allows next to `script`. `request_key` is an
        idempotency key, as in `submit_run`.
        """
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        return cast("Run", await self._post("/scripts", body, headers=headers))

    async def run_schedule(
        self,
        name: str,
        *,
        request_key: str | None = None,
        at: str | None = None,
        parameters: Mapping[str, Any] | str | None = None,
    ) -> Run:
        """Run a schedule's pipeline now instead of waiting for the next scheduled time, and return the run.

        `at` selects a past scheduled time that the run is for, given as that time or as its date. `parameters` override
        the schedule's parameters for this run only. `request_key` is an idempotency key, as in `submit_run`.
        """
        body = {key: value for key, value in (("at", at), ("with", parameters)) if value is not None}
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        return cast("Run", await self._post(f"/schedules/{quoted(name)}/run", body, headers=headers))

    async def run_pipeline(self, repository: str, body: Mapping[str, Any], *, request_key: str | None = None) -> Run:
        """Start a manual run of a repository's pipeline, and return the run.

        `body` is {"pipeline": name}, with optional `branch`, `tag`, `commit` and `with`. For `request_key`, see
        `submit_run`.
        """
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        return cast("Run", await self._post(f"/repositories/{quoted(repository)}/runs", body, headers=headers))

    async def fetch_run(self, run: str) -> Run:
        """Fetch a run by its id, a unique prefix of it, or `name#number`."""
        return cast("Run", await self._get(_run_path(run)))

    async def wait_for_run(self, run: str, *, timeout_s: float | None = None) -> Run:
        """Wait until a run has finished, and return it whatever its `state`. The wait survives a leader change.

        Raise PistageError `timeout` after `timeout_s` seconds; the run continues. Raise `unavailable` if no master
        responds for five minutes.
        """
        try:
            async with asyncio.timeout(timeout_s):
                found = await self.fetch_run(run)
                while not found.get("finished_at"):
                    async for _ in self.follow_events(found["id"]):  # the stream ends when the run finishes
                        pass
                    found = await self.fetch_run(found["id"])
        except TimeoutError:
            message = f"run {run} did not finish within {timeout_s} s"
            raise PistageError(Code.TIMEOUT, message, hint="wait again, or cancel it") from None
        return found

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
        """Fetch one page of runs, newest first.

        `git` is a mapping of filters, with the keys repository, branch, tag, commit, pull_request and event. `since` is
        the earliest creation time, in RFC 3339 format. With `awaits_person`, only runs that await approval or are
        paused for debugging are returned.
        """
        filters = {"since": since, "state": state, "name": name, "queue": queue, "limit": limit, "cursor": cursor}
        # A filter whose value is None is not sent.
        page = await self._page("/runs", {**(git or {}), **filters, "waiting": awaits_person or None})
        if awaits_person:  # an older master ignores this filter
            page["items"] = [run for run in page["items"] if run.get("awaits_approval") or run.get("held")]
        has_git_filter = any(value is not None for value in (git or {}).values())
        if has_git_filter and any("git" not in run for run in page["items"]):
            # An older master ignores the Git filters, and has no runs that would match them.
            return {**page, "items": [], "next": None}
        return page

    async def fetch_why(self, run: str, *, task: str | None = None) -> Why:
        """Fetch the explanation of why a run's tasks are waiting, running or finished, as `pistage why` shows it.

        The explanation covers `task` if that is given, and otherwise all tasks that have not succeeded.
        """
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
        """Rerun a finished run, and return the new run.

        By default all tasks run again. `is_failed_only` reruns only the unsuccessful tasks, and `start` names a task
        from which to rerun. With `hold_s`, a step that fails is paused for that many seconds so that it can be
        debugged. `request_key` is an idempotency key, as in `submit_run`.
        """
        body: dict[str, Any] = {"failed": True} if is_failed_only else {}
        if hold_s:
            body["hold_s"] = hold_s
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        if start is not None:
            body["from"] = start
        return cast("Run", await self._post(f"{_run_path(run)}/retry", body, headers=headers))

    async def preview_retry(self, run: str, *, start: str | None = None) -> list[str]:
        """Return the tasks that have succeeded, but that a retry would have to run again.

        The retry is of the failed tasks. With `start`, it is a retry from that task.
        """
        return list((await self.fetch_retry_preview(run, is_failed_only=True, start=start))["also_repeated"])

    async def fetch_retry_preview(
        self, run: str, *, is_failed_only: bool = False, start: str | None = None
    ) -> RetryPreview:
        """Preview a retry without starting it. The arguments are those of `retry_run`.

        The result has two keys. `warnings` lists warnings about the retry. `also_repeated` lists the tasks that have
        succeeded and that the arguments do not select, but that would have to run again.
        """
        query: dict[str, str] = {}
        if start:
            query["from"] = start
        elif not is_failed_only:
            query["all"] = "1"
        return cast("RetryPreview", await self._get(f"{_run_path(run)}/retry", query))

    async def resume_task(
        self, run: str, task: str, *, step: str | None = None, is_failed: bool = False, request_key: str | None = None
    ) -> Run:
        """Resume a task whose failed steps were paused for debugging, by running those steps again.

        With `is_failed`, the steps fail instead of running again. `step` restricts the request to the step with that
        id. `request_key` is an idempotency key, as in `submit_run`.

        Raise PistageError `conflict` if no step is paused.
        """
        body = {"task": task, "step": step, "fail": is_failed}
        headers = {"Idempotency-Key": request_key or new_idempotency_key()}
        return cast("Run", await self._post(f"{_run_path(run)}/resume", body, headers=headers))

    async def cancel_run(self, run: str, *, task: str | None = None, is_now: bool = False) -> Run:
        """Cancel a run, or only the given `task`, and return the run.

        A cancelled task counts as finished only once its processes have exited. The task's cleanup steps normally still
        get time to run. With `is_now` they get none, and a cleanup that is in progress is stopped.
        """
        parameters = {} if task is None else {"task": task}
        if is_now:
            parameters["now"] = "1"
        return cast("Run", await self._post(f"{_run_path(run)}/cancel", {}, parameters=parameters))

    async def set_run_priority(self, run: str, priority: int) -> Run:
        """Change the priority of an unfinished run."""
        return cast("Run", await self._post(f"{_run_path(run)}/priority", {"priority": priority}))

    def follow_events(self, run: str, *, after: str = "") -> AsyncGenerator[Event]:
        """Yield the run's past and future events until it finishes, reconnecting if a master restarts.

        `after` is the id of the last event already seen, or "" to start with the first event.
        """
        return streams.follow_events(self._transport, API + _run_path(run), after)

    # --- logs ----------------------------------------------------------------------------------------------

    def output(self, run: str) -> Output:
        """Return an `Output` object for reading the run's logs as raw bytes, or as chunks or lines in JSON form."""
        return Output(self._transport, API + _run_path(run))

    async def follow_chunks(
        self, run: str, selection: Selection | None = None, *, start: int = 0, is_followed: bool = True
    ) -> AsyncGenerator[Chunk | Gap]:
        """Yield a run's log output in numbered chunks, starting at chunk number `start`.

        Each `Chunk` names the step and the stream (stdout or stderr) that it came from. A `Gap` marks output that is
        missing.
        """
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
    ) -> AsyncGenerator[Line | Gap]:
        """Yield the run's log lines, and a `Gap` wherever output is missing.

        See `Output.follow_lines` for the arguments.
        """
        lines = self.output(run).follow_lines(
            selection or Selection(), pattern=pattern, tail=tail, limit=limit, is_followed=is_followed
        )
        async with aclosing(lines):
            async for line in lines:
                yield line_of(line)

    def follow_bytes(
        self, run: str, selection: Selection | None = None, *, offset: int = 0, is_followed: bool = True
    ) -> AsyncGenerator[bytes]:
        """Yield the run's logs as raw bytes, which is the fastest way to read them.

        If `selection` matches a single log stream, such as one step's stdout, the bytes are exactly those of that
        stream.
        """
        return self.output(run).follow_bytes(selection or Selection(), offset=offset, is_followed=is_followed)

    def search_output(
        self, pattern: Pattern, *, limit: int | None = None, cursor: str | None = None, **filters: str | None
    ) -> AsyncGenerator[dict[str, Any]]:
        """Search the logs of many runs, and yield the results as JSON objects. The last one has `kind` "end".

        Yields at most `limit` lines, by default `limits.FOUND_DEFAULT`. The `filters` are name, state, task, stream,
        since and until.
        """
        given = {key: value for key, value in filters.items() if value is not None}
        most = limits.FOUND_DEFAULT if limit is None else limit
        return search(self._transport, f"{API}/logs", pattern.parameters() | given, limit=most, cursor=cursor)

    # --- artifacts -----------------------------------------------------------------------------------------

    async def fetch_artifacts(self, run: str, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of the artifacts of a run, in the order of its tasks."""
        return await self._page(f"{_run_path(run)}/artifacts", {"limit": limit, "cursor": cursor})

    async def fetch_test_reports(self, run: str) -> Page:
        """Fetch the summaries of a run's test and coverage reports, one for each attempt that has reports."""
        return await self._page(f"{_run_path(run)}/tests", {})

    async def fetch_problems(self, run: str) -> RunProblems:
        """Fetch the failed tests and the annotations of a run, errors first."""
        return cast("RunProblems", await self._get(f"{_run_path(run)}/problems"))

    async def fetch_summaries(self, run: str, *, cursor: str | None = None) -> Page:
        """Fetch one page of the Markdown that a run's tasks wrote to $PISTAGE_SUMMARY."""
        return await self._page(f"{_run_path(run)}/summaries", {"cursor": cursor})

    async def save_artifact(self, run: str, task: str, name: str, into: Path) -> SavedArtifact:
        """Download an artifact into the directory `into`, never writing outside it. Resumes after connection errors."""
        return await artifacts.save_artifact(self._transport, API + _artifact_path(run, task, name), into)

    async def remove_artifact(self, run: str, task: str, name: str, *, is_for_all_runs: bool = False) -> None:
        """Delete an artifact. If other runs share it through a retry or `reuse`, that needs `is_for_all_runs`."""
        await self._delete(_artifact_path(run, task, name), {"all_runs": "1"} if is_for_all_runs else None)

    async def fetch_caches(
        self,
        *,
        pipeline: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        repository: str | None = None,
        ref: str | None = None,
    ) -> Page:
        """Fetch one page of caches, ordered by pipeline. `ref` is a full ref name such as `refs/heads/main`."""
        filters = {"pipeline": pipeline, "repository": repository, "ref": ref}
        return await self._page("/caches", filters | {"limit": limit, "cursor": cursor})

    async def remove_caches(self, pipeline: str, *, key: str | None = None, ref: str | None = None) -> int:
        """Delete a pipeline's caches, optionally only those of one key or ref. Return how many were deleted."""
        parameters = {name: value for name, value in (("key", key), ("ref", ref)) if value is not None}
        request = Request(method="DELETE", path=f"{API}/caches/{quoted(pipeline)}", parameters=parameters)
        return int((await self._transport.fetch_json(request))["removed"])

    # --- pipeline files and actions ------------------------------------------------------------------------

    async def lint(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Lint a pipeline file on the cluster, and return its diagnostics."""
        return cast(dict[str, Any], await self._post("/lint", body))

    async def plan(self, body: Mapping[str, Any]) -> dict[str, Any]:
        """Preview the run that the submission `body` would start, without starting it.

        The result has the run's `plan` and its lint errors and warnings (`findings`).
        """
        return cast(dict[str, Any], await self._post("/plan", body))

    async def fetch_actions(self) -> Page:
        """Fetch all registered and predefined actions."""
        return cast("Page", await self._get("/actions"))

    async def fetch_action(self, name: str) -> dict[str, Any]:
        """Fetch an action, including its source."""
        return cast(dict[str, Any], await self._get(f"/actions/{quoted(name)}"))

    async def fetch_action_schema(self, name: str) -> dict[str, Any]:
        """Fetch the inputs of an action as JSON Schema."""
        return cast(dict[str, Any], await self._get(f"/actions/{quoted(name)}/schema"))

    async def put_action(self, name: str, text: str, *, allows_untrusted: bool | None = None) -> dict[str, Any]:
        """Register `text` as the action `name`. This creates a new version, unless `text` equals the newest version.

        `allows_untrusted` sets whether untrusted runs may use the action. None leaves that setting unchanged.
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
        """Mark the newest version of a registered action as reviewed, which lets it use the secrets that are restricted
        to that action.

        `sha256` is the hash of the text that was reviewed. Raises PistageError `conflict` if the newest version has a
        different hash.
        """
        await self._send("POST", f"/actions/{quoted(name)}/accept", {"sha256": sha256})

    async def delete_action(self, name: str, *, is_forced: bool = True) -> list[dict[str, Any]]:
        """Delete all versions of a registered action (a reusable pipeline). Existing runs are not affected.

        Return the `kind` and `name` of each resource that used the action, such as a schedule. If there are such
        resources and `is_forced` is false, raise PistageError `conflict` instead of deleting.
        """
        return await self._delete_used(f"/actions/{quoted(name)}", is_forced=is_forced)

    # --- queues --------------------------------------------------------------------------------------------

    async def fetch_queues(self) -> list[Queue]:
        """Fetch all queues that are configured or have runs."""
        return cast("list[Queue]", (await self._get("/queues"))["items"])

    async def put_queue(
        self, name: str, *, priority: int, limit: int | None, placing: str, allows_untrusted: bool | None = None
    ) -> Queue:
        """Configure a queue. `placing` is its strategy for choosing agents, such as "spread".

        `allows_untrusted` sets whether untrusted runs may use the queue. None leaves that setting unchanged.
        """
        body = {"priority": priority, "limit": limit, "placing": placing}
        if allows_untrusted is not None:
            body["allows_untrusted"] = allows_untrusted
        return cast("Queue", await self._send("PUT", f"/queues/{quoted(name)}", body))

    async def delete_queue(self, name: str) -> None:
        """Reset a queue to its defaults."""
        await self._delete(f"/queues/{quoted(name)}")

    # --- secrets -------------------------------------------------------------------------------------------

    async def fetch_secrets(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of secrets, ordered by name, without their values."""
        return await self._page("/secrets", {"limit": limit, "cursor": cursor})

    async def put_secret(self, name: str, body: Mapping[str, Any], *, is_new: bool = False) -> dict[str, Any]:
        """Create or update a secret.

        `body` holds its `value` and its restrictions, such as the `actions` and `repositories` that may use it. Omitted
        keys keep their current values. With `is_new`, a value is only added, and never replaced.
        """
        headers = {}
        if is_new:
            headers = {"If-None-Match": "*", "Idempotency-Key": new_idempotency_key()}
            # An older master would ignore the condition, and replace the value. Its secrets lack the field `reach`.
            if any(one["name"] == name and "reach" not in one for one in await all_items(self.fetch_secrets)):
                raise PistageError(Code.USAGE, "this cluster is too old to add a second value", hint="upgrade it")
        # If a master rejects the body's key `environments` as unknown, tell the user to upgrade to 0.5.0.
        with needs_masters("0.5.0", "secrets of environments", "environments"):
            return cast(dict[str, Any], await self._send("PUT", f"/secrets/{quoted(name)}", body, headers=headers))

    async def delete_secret(self, name: str, *, environment: str | None = None, repository: str | None = None) -> None:
        """Delete a secret with all its values, or only its value for an `environment`, a `repository` or both."""
        path = f"/secrets/{quoted(name)}"
        given = {"environment": environment, "repository": repository}
        selector = {key: value for key, value in given.items() if value is not None}
        # An older master would ignore the selector, and delete the value of another environment. Its response lacks
        # the field `environment_ids`.
        if selector and "environment_ids" not in await self._get(path, selector):
            raise PistageError(Code.USAGE, "this cluster is too old to select one value of a secret", hint="upgrade it")
        await self._delete(path, selector)

    async def rotate_secret_key(self) -> int:
        """Re-encrypt all secrets with a new data key, and return the number of secrets."""
        return int((await self._post("/secrets/rotate", {}))["sealed"])

    async def fetch_registries(self, *, limit: int | None = None, cursor: str | None = None) -> Page:
        """Fetch one page of the registries that have stored credentials, ordered by name, without passwords."""
        return await self._page("/registries", {"limit": limit, "cursor": cursor})

    async def put_registry(self, name: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Store the login for a container registry.

        `body` has the keys `username`, `password` and `untrusted` (whether untrusted runs may use the login).
        An external `source` can replace `password`.
        """
        path = f"/registries/{quoted(name)}/source" if "source" in body else f"/registries/{quoted(name)}"
        return cast(dict[str, Any], await self._send("PUT", path, body))

    async def delete_registry(self, name: str) -> None:
        """Delete the stored credentials for a container registry."""
        await self._delete(f"/registries/{quoted(name)}")

    # --- retention -----------------------------------------------------------------------------------------

    async def fetch_retention(self) -> list[Retention]:
        """Fetch the default log retention policy and the policies of individual pipelines."""
        return cast("list[Retention]", (await self._get("/retention"))["items"])

    async def put_retention(
        self, name: str, *, age_s: float | None, bytes_max: int | None, runs_max: int | None, **history: float | None
    ) -> Retention:
        """Set the log retention policy of a pipeline, or the default policy ("*"). None means no limit.

        `history` may contain `history_age_s` and `history_runs_max`, which limit how long the runs themselves are
        retained. If omitted, these two stay unchanged.
        """
        body = {"age_s": age_s, "bytes_max": bytes_max, "runs_max": runs_max} | history
        return cast("Retention", await self._send("PUT", f"/retention/{quoted(name)}", body))

    async def delete_retention(self, name: str) -> None:
        """Delete a pipeline's retention policy, so that the default policy ("*") applies."""
        await self._delete(f"/retention/{quoted(name)}")

    async def remove_run(self, run: str) -> None:
        """Delete a finished run and its logs."""
        await self._delete(_run_path(run))

    async def pin_run(self, run: str) -> Run:
        """Pin a run, so that retention policies do not delete its logs."""
        return cast("Run", await self._post(f"{_run_path(run)}/pin", {}))

    async def unpin_run(self, run: str) -> Run:
        """Make a pinned run's logs subject to retention again."""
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
        """Create a join token, with which new agents can join the cluster.

        Agents that join with the token get the given `name`, `labels` and `projects`. The token admits up to `agents`
        agents, and expires after `age_s` seconds, by default ten minutes. With `is_once`, each runs only one task.
        """
        body: dict[str, Any] = {"agents": agents}
        if age_s is not None:
            body["age_s"] = age_s
        if name:
            body["name"] = name
        if labels:
            body["labels"] = dict(labels)
        if projects:
            body["projects"] = list(projects)
        if is_once:
            body["is_once"] = True
        return cast("AgentToken", await self._post("/agents/invitations", body))

    async def fetch_invitations(self, *, with_ended: bool = False) -> list[dict[str, Any]]:
        """Fetch the join tokens with which new agents can currently join the cluster.

        With `with_ended`, the result also includes tokens that are no longer valid, provided that an agent has used
        them.
        """
        parameters = {"all": "1"} if with_ended else {}
        request = Request(method="GET", path=f"{API}/agents/invitations", parameters=parameters)
        return list((await self._transport.fetch_json(request))["items"])

    async def revoke_invitation(self, invitation_id: str, *, with_agents: bool = False) -> dict[str, Any]:
        """Revoke a join token, so that no more agents can join the cluster with that token.

        With `with_agents`, the agents that have already joined with the token lose their access too. The result lists
        their ids under the key `revoked`.
        """
        parameters = {"agents": "1"} if with_agents else {}
        path = f"{API}/agents/invitations/{quoted(invitation_id)}"
        return dict(await self._transport.fetch_json(Request(method="DELETE", path=path, parameters=parameters)))

    async def revoke_agent(self, agent_id: str) -> dict[str, Any]:
        """Revoke the credential of an agent that joined with a join token."""
        return cast(dict[str, Any], await self._post(f"/agents/{quoted(agent_id)}/revoke", {}))

    async def fetch_agents(self) -> Page:
        """Fetch all known agents."""
        return cast("Page", await self._get("/agents"))

    async def fetch_demand(self, *, labels: Mapping[str, str] | None = None) -> FleetDemand:
        """Fetch the tasks that are waiting only for an agent, for autoscaling.

        With `labels`, include only the tasks that an agent with these labels could run.
        """
        parameters = {} if labels is None else {"labels": ",".join(f"{key}={text}" for key, text in labels.items())}
        request = Request(method="GET", path=f"{API}/demand", parameters=parameters)
        return cast("FleetDemand", await self._transport.fetch_json(request))

    async def drain_agent(self, agent_id: str, *, deadline_s: float | None = None) -> Agent:
        """Stop assigning tasks to an agent. Any still running after `deadline_s` are stopped and count as lost."""
        body = {} if deadline_s is None else {"deadline_s": deadline_s}
        return cast("Agent", await self._post(f"/agents/{quoted(agent_id)}/drain", body))

    async def resume_agent(self, agent_id: str) -> Agent:
        """Let a drained agent accept tasks again."""
        return cast("Agent", await self._post(f"/agents/{quoted(agent_id)}/resume", {}))

    async def remove_agent(self, agent_id: str, *, is_forced: bool = False) -> dict[str, Any]:
        """Remove an agent from the cluster. Set `is_forced` to remove an agent that is connected or busy.

        The result has the keys `was_connected` and `attempts_lost`, for the task attempts that were lost through the
        removal.
        """
        parameters = {"force": "1"} if is_forced else {}
        request = Request(method="DELETE", path=f"{API}/agents/{quoted(agent_id)}", parameters=parameters)
        return cast(dict[str, Any], await self._transport.fetch_json(request))

    async def fetch_cluster(self, *, asks_each: bool = False, with_disk_usage: bool = False) -> dict[str, Any]:
        """Fetch the status of the cluster and its masters, as known to the master that handles the request.

        With `asks_each`, that master also asks every other master for its status. Each master's report about itself is
        returned under the key `own`. `with_disk_usage` adds the key `disk_usage` for cluster administrators.
        """
        query = {name: "1" for name, is_set in (("each", asks_each), ("disk", with_disk_usage)) if is_set}
        return cast(dict[str, Any], await self._get("/cluster", query or None))

    async def transfer_leadership(self, master: str = "") -> dict[str, Any]:
        """Transfer leadership to a master, given by id, id prefix or URL. The default is the most up-to-date master."""
        return cast(dict[str, Any], await self._post("/cluster/transfer", {"master": master}))

    async def remove_master(self, master: str) -> dict[str, Any]:
        """Remove a master, given by id prefix or URL, from the cluster. Return {removed, masters}."""
        known = (await self.fetch_cluster())["masters"]
        id_prefix = master.lower()
        url = master.rstrip("/")
        found = [one["id"] for one in known if one["id"].startswith(id_prefix) or one["url"] == url]
        # Send the full id, so that a retry after a lost response does not fail because the master is already gone.
        named = found[0] if len(found) == 1 else master
        return cast(dict[str, Any], await self._post("/cluster/remove", {"master": named}))

    async def save_snapshot(
        self, path: Path, *, is_stale: bool = False, progress: Callable[[str, int, int], None] | None = None
    ) -> int:
        """Download a snapshot of the cluster's state to the file `path`, and return the size in bytes.

        With `is_stale`, the master that responds may send its own copy of the state even if that copy is out of date.
        `progress` receives the current phase, and its finished and total bytes. If a download to `path` was cancelled
        or killed within the last few minutes, it continues.
        """
        parameters = {"stale": "1"} if is_stale else {}
        request = Request(method="GET", path=f"{API}/cluster/snapshot", parameters=parameters)
        version = (await self.fetch_cluster()).get("command_version", 0)
        return await backup.save_snapshot(
            self._transport, request, path, progress or backup.ignore_progress, command_version=version
        )

    async def make_login_link(self, path: str = "") -> LoginLink:
        """Create a single-use link that logs a browser in to the web console and opens `path`, such as "/runs".

        If this client authenticates with a user's token, the link only opens the page and does not log the browser in.
        """
        link = await self._post("/session/links", {"path": path})
        if link.get("is_public_url"):
            return cast("LoginLink", link)
        # Behind a proxy, the master may not know its external URL, so use the one that this client connected to.
        return {"url": self.server + _page_of_link(link["url"], path), "expires_at": link["expires_at"]}

    def at(self, server: str) -> Client:
        """Return a new client that contacts only the master at the URL `server`, and does not retry requests.

        The new client uses the same token and project as this client.
        """
        network = self.network.another()
        return Client(
            (server,), self._token, first_patience_s=0.0, patience_s=0.0, network=network, project=self.project
        )

    def another(self) -> Client:
        """Return a new client for the same masters, for use in another thread or event loop."""
        patience_s = transport.PATIENCE_S  # use the longer retry time: the masters have responded before
        servers = self._transport.servers
        network = self.network.another()
        # The new client reports disconnects through this client's transport, so that streams that break at the same
        # time in several threads produce only one message.
        report_disconnect = self._transport.tell_of_loss
        return Client(
            servers,
            self._token,
            first_patience_s=patience_s,
            network=network,
            tell=lambda _message: report_disconnect(),
            project=self.project,
        )


def _run_path(run: str) -> str:
    if not run:
        raise PistageError(Code.NOT_FOUND, "the name of the run is empty", hint="write NAME#NUMBER, or an ID")
    return f"/runs/{quoted(run)}"


def _page_of_link(url: str, path: str) -> str:
    """Return the part of a login link that follows the server's URL. `path` is the page that the link opens."""
    _, login_path, fragment = url.partition("/login#")
    if login_path:  # the link logs the browser in
        return login_path + fragment
    return path or "/"


def _artifact_path(run: str, task: str, name: str) -> str:
    return f"{_run_path(run)}/artifacts/{quoted(task)}/{quoted(name)}"
