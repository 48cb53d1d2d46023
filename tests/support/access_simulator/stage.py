"""Executes the simulation's events: calls the master, updates the ground truth and has the oracle check each
response.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from itertools import takewhile
from typing import Any
from urllib.parse import parse_qs, quote, urlsplit

from pistage.core.plans.git import BRANCHES
from tests.support.access_simulator import table
from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import Delivery, ExploredForge
from tests.support.access_simulator.oracle import Oracle
from tests.support.access_simulator.truth import (
    MAIN,
    REPOSITORY,
    Code,
    Decision,
    Execution,
    ManualStart,
    Person,
    Pipeline,
    Project,
    Push,
    Run,
)
from tests.support.raft_simulator.violation import Violation

_CALLERS = dict(table.ROUTES)
_OF_COMMITS = """
SELECT id, name, git_ref, git_commit FROM run WHERE project = ? AND git_commit NOT NULL ORDER BY git_ref, git_commit
"""
_STOPPED = "SELECT run_id, state, reason FROM deployment WHERE state IN ('refused', 'superseded') ORDER BY id"
_WAITING = "SELECT run_id, task FROM approval WHERE state = 'waiting'"


class Stage:
    """The executor of events. `history` has a line per call and task execution; `now` is the current event number."""

    def __init__(self, cluster: Cluster, forge: ExploredForge, projects: list[Project]) -> None:
        self.cluster, self.forge, self.oracle = cluster, forge, Oracle(forge)
        self.projects = projects
        self.codes: list[Code] = []
        self.runs: dict[str, Run] = {}
        self.history: list[str] = []
        self.now, self.is_old = 0, False
        self._caches: dict[str, Execution] = {}  # by bundle
        self._status = 0  # HTTP status of the last call
        self._decided: set[str] = set()  # runs whose deployment has started or was stopped

    async def call(
        self, who: Person, route: str, project: Project, name: str = "", body: Any = None, *, may_fail: bool = False
    ) -> Any:
        """Call a route of the threat model and return the response, or None if it is rejected.

        A caller with the required role may be rejected only if `may_fail` is set.
        """
        await self.cluster.settle()
        path = re.sub(r"{\w+}", quote(name, safe=""), table.path_of(route))
        query = {} if _CALLERS[route] == "operator" else {"project": project.name}
        headers = {"Authorization": who.token and f"Bearer {who.token}"}
        status, answer = await self.cluster.api.call(
            route.partition(" ")[0], path, params=query, headers=headers, json=body
        )
        what = f"{who.name} in {project.name}: {route} {self.label(name)} {status}"
        self.history.append(what)
        self._status = status
        may_call = who.has(_CALLERS[route], project)
        hidden = "value-" if who.has("viewer", project) else "value-|code-"
        if (status < 400 and not may_call) or re.search(hidden, json.dumps(answer)):
            raise Violation("role", f"{what} {answer}")
        if status >= 500 or (status >= 400 and may_call and not may_fail and not (who.is_removed and who.token)):
            raise Violation("legitimate", f"{what} {answer}")
        return (answer or {}) if status < 400 else None

    def label(self, name: str) -> str:
        """Return a stable label for a run id, since ids differ between replays of a seed."""
        return f"run-{list(self.runs).index(name)}" if name in self.runs else name

    def note_run(self, run_id: str, name: str, project: Project, pipeline: Pipeline, **more: Any) -> None:
        codes = tuple(filter(None, (project.actions.get(pipeline.action), pipeline.own)))
        more |= {"codes": codes, "addition": project.additions}
        more |= {"secrets": {name for code in codes for name in code.secrets}, "asked_with": dict(project.values)}
        self.runs[run_id] = Run(run_id, name, project, pipeline, self.now, self.is_old, **more)

    def note_retry(self, run_id: str, run: Run, who: Person, *, is_rollback: bool = False) -> None:
        anew: dict[str, Any] = {"asked_with": dict(run.project.values), "decisions": []}
        anew["is_rollback"] = is_rollback or run.is_rollback
        self.runs[run_id] = replace(run, id=run_id, starters=(*run.starters, who), owner=who, **anew)

    async def start_by_hand(self, who: Person, project: Project, ref: str, commit: str, note: str) -> None:
        """Start a manual run. Any earlier pusher may count as a starter, and an older commit dates from its first
        run.
        """
        await self.poll(project)
        forge, push = self.forge, self.forge.arrival_of(ref, commit)
        earlier = [one for one in self.runs.values() if one.push is push and one.project is project and not one.manual]
        start = ManualStart(commit in forge.history_of(ref), was_seen=bool(earlier) or forge.refs[ref] == commit)
        is_due = start.is_on_ref and push.pipeline.manual == "variable" and project.repository_id == forge.id
        # Untrusted runs cannot use registered actions.
        is_due &= not push.pipeline.action or (push.was_head and start.was_seen)
        body = {"pipeline": "ci", "branch": ref.removeprefix(BRANCHES), "commit": commit, "with": {"note": note}}
        route = "POST repositories/{name}/runs"
        if made := await self.call(who, route, project, REPOSITORY, body, may_fail=self.is_old or not is_due):
            helpers = {person for one in forge.pushes.values() for person in (one.by, *one.helpers)}
            about = {"starters": (who,), "owner": who, "push": push, "helpers": helpers, "manual": start, "note": note}
            self.note_run(made["id"], made["name"], project, push.pipeline, **about)
            self.runs[made["id"]].planned_at = earlier[0].planned_at if earlier else 0
            self.oracle.check_manual_run(self.runs[made["id"]])

    # --- the forge ---------------------------------------------------------------------------------------------------

    async def deliver(self, delivery: Delivery) -> None:
        """Deliver a webhook. Its URL may still have the master's address from before a restart."""
        url, push = urlsplit(delivery.hook["url"]), delivery.push
        project = next(one for one in self.projects if [one.name] == parse_qs(url.query)["project"])
        address, headers = f"{self.cluster.api.url}{url.path}?{url.query}", {"X-GitHub-Event": delivery.event}
        status = await self.forge.deliver(address, delivery.payload, headers, delivery.hook["secret"])
        self.history.append(f"{project.name} gets {delivery.event} {push.commit[:7] if push else ''} {status}")
        if status == 202 and push is not None:
            self._note_told(project, push)
        if status == 202 and delivery.deletion:
            project.deletions_seen.add(delivery.deletion)
        await self.poll(project)

    def _note_told(self, project: Project, push: Push) -> None:
        if push.by.is_behind(push.login) and not self.is_old:
            push.known_in.add(project.name)

    async def poll(self, project: Project) -> None:
        """Make the leader poll the repository, and record the runs that it created."""
        await self.cluster.poll(project.name)
        await self.cluster.settle()
        is_same = project.repository_id == self.forge.id
        if is_same and project.has_seen_main and MAIN not in self.forge.refs:
            project.deletions_seen.add(self.forge.deletions)
        project.has_seen_main = MAIN in self.forge.refs
        pushes = list(self.forge.pushes.values())
        with_runs = {one.push for one in self.runs.values() if one.project is project and not one.manual}
        for run_id, name, ref, commit in await self.cluster.rows(_OF_COMMITS, project.name):
            if run_id not in self.runs:
                push = self.forge.pushes[ref, commit]
                earlier = (one for one in reversed(pushes[: pushes.index(push)]) if one.ref == ref)
                # An old master treats the sender of any webhook as the pusher.
                unseen = pushes if self.is_old else list(takewhile(lambda one: one not in with_runs, earlier))
                helpers = {one.by for one in unseen}.union(*(one.helpers for one in (push, *unseen)))
                self.note_run(run_id, name, project, push.pipeline, push=push, helpers=helpers)
                with_runs.add(push)
                self.history.append(f"{self.label(run_id)} in {project.name} is of {ref} {commit[:7]}")
                if push.is_fork:
                    self._note_told(project, push)
        for push in pushes[project.pushes_before :]:
            if is_same and self.forge.head_of(push) == push.commit and push not in with_runs:
                raise Violation("legitimate", f"{push.ref} has no run of {push.commit} in {project.name}")

    # --- approvals ---------------------------------------------------------------------------------------------------

    async def waiting(self) -> list[tuple[Run, str]]:
        tasks = dict(map(tuple, await self.cluster.rows(_WAITING)))
        return [(run, tasks[run.id]) for run in self.runs.values() if run.id in tasks]

    async def approve(self, who: Person, run: Run, task: str) -> None:
        """Approve a task.

        An uninvolved user's approval must be accepted, and enough such approvals must start the task.
        """
        project, push, waiting = run.project, run.push, await self.waiting()
        if push and self.forge.has_history and push.repository_id == self.forge.id:
            self._note_told(project, push)
        involved = {*run.starters, *run.helpers, *([push.by] if push else [])}
        is_outsider = not who.is_service and all(who.names.isdisjoint(one.names) for one in involved)
        must_count = is_outsider and run.is_current(run.asked_with) and not self.oracle.may_be_cancelled(run)
        await self.call(who, "POST runs/{id}/approve", project, run.id, {"task": task}, may_fail=not must_count)
        is_counted, is_known = self._status == 200, push is None or project.name in push.known_in
        if is_counted and push is not None and task == "approval":
            self.oracle.admitters.setdefault((project.name, push), []).append(who)
            for one, _ in (one for one in waiting if one[0].push is push and one[1] == task):
                one.asked_with = dict(one.project.values)
        elif is_counted:
            run.decisions.append(Decision(who, run.asked_with, knows_pusher=is_known, is_outsider=is_outsider))
        # A user who learns of a change from this response may approve it with the next call.
        if self._status in {200, 409}:
            run.asked_with = dict(project.values)
        is_certain = is_known and not run.helpers and not (push and push.by.is_removed)
        enough = 2 if project.is_strict and not is_certain else 1
        heard = {one.by for one in run.decisions if one.is_outsider and run.is_current(one.values)}
        if is_counted and must_count and (task == "approval" or sum(not one.is_removed for one in heard) >= enough):
            if (run, task) in await self.waiting():
                raise Violation("legitimate", f"{self.label(run.id)} still waits after {len(heard)} approvals")
            self.oracle.reached[f"approved by {enough}"] += 1

    # --- the agent ---------------------------------------------------------------------------------------------------

    async def receive_tasks(self) -> None:
        """Receive ready tasks and check the deployments that started or were stopped. Call this before changing a
        rule.
        """
        await self.cluster.receive_tasks()
        for run in [one for one in self.runs.values() if one.pipeline.deploys and one.id not in self._decided]:
            if run.id in self.cluster.held:
                self._decided.add(run.id)
                self.history.append(f"{self.label(run.id)} deploys to {run.pipeline.deploys}")
                self.oracle.check_deployment(run)
        for run_id, state, reason in await self.cluster.rows(_STOPPED):
            if run_id not in self._decided:
                self._decided.add(run_id)
                self.history.append(f"{self.label(run_id)} is {state}")
                check = self.oracle.check_refusal if state == "refused" else self.oracle.check_superseded
                check(self.runs[run_id], reason)

    async def execute(self, run: Run, *, is_broken: bool = False) -> Execution:
        """Execute a task: identify its code from its scripts, restore its cache and request the secrets that its steps
        name.
        """
        assign = self.cluster.held[run.id]
        scripts = " ".join(step.script or "" for step in assign.task.steps())
        codes = tuple(self.codes[int(number)] for number in re.findall(r"code-(\d+)", scripts))
        has_cache = any(step.cache for step in assign.task.steps())
        task = Execution(run, codes, self._caches.get(await self.cluster.restore_cache(assign)) if has_cache else None)
        self.history.append(
            f"{self.label(run.id)} runs {scripts}, cache {task.cache and self.label(task.cache.run.id)}"
        )
        self.oracle.check_start(task)
        given: dict[str, str] | str = {}
        if task.secrets or any(code.wants_identity for code in codes):
            given = await self.cluster.ask_for_secrets(assign)
            self.history.append(f"it asks for {task.secrets}: {'refused' if isinstance(given, str) else 'given'}")
            self.oracle.check_secrets(task, given)
        if not (is_broken or isinstance(given, str)):
            task = replace(task, values=given, has_passed=True)
            self.oracle.passed |= {(run.push.commit, run.manual is not None)} if run.push else set()
            self._caches |= {await self.cluster.store_cache(assign): task} if has_cache else {}
            run.environment.successes.add(run)
        await self.cluster.finish(assign, has_passed=task.has_passed)
        await self.cluster.settle()
        return task
