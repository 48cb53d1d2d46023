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

from pistage.core.plans.git import BRANCHES, TAGS
from tests.support.access_simulator import threat_model
from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import Delivery, ExploredForge
from tests.support.access_simulator.ground_truth import (
    MAIN,
    REPOSITORY,
    AddedRepository,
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
from tests.support.access_simulator.oracle import Oracle
from tests.support.raft_simulator.violation import Violation

_CALLERS = dict(threat_model.ROUTES)
_OF_COMMITS = """
SELECT id, name, git_ref, git_commit FROM run
WHERE project = ? AND git_commit NOT NULL AND name LIKE ? || '/%' ORDER BY git_ref, git_commit
"""
_STOPPED = "SELECT run_id, state, reason FROM deployment WHERE state IN ('refused', 'superseded') ORDER BY id"
_WAITING = "SELECT run_id, task FROM approval WHERE state = 'waiting'"
_CONFIRMING = "SELECT 1 FROM deployment WHERE run_id = ? AND state = 'confirming'"
_REQUESTS = "SELECT run_id, COUNT(*) FROM event WHERE kind = 'approval_asked' GROUP BY run_id"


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
        self,
        who: Person,
        route: str,
        project: Project,
        name: str = "",
        body: Any = None,
        *,
        may_fail: bool = False,
        repository: str = "",
    ) -> Any:
        """Call a route of the threat model and return the response, or None if it is rejected.

        A caller with the required role may be rejected only if `may_fail` is set. `repository` selects an environment.
        """
        await self._note_requests()
        path = re.sub(r"{\w+}", quote(name, safe=""), threat_model.path_of(route))
        query = {} if _CALLERS[route] == "operator" else {"project": project.name}
        query |= {"repository": repository} if repository else {}
        headers = {"Authorization": who.token and f"Bearer {who.token}"}
        status, answer = await self.cluster.api.call(
            route.partition(" ")[0], path, params=query, headers=headers, json=body
        )
        what = f"{who.name} in {project.name}: {route} {self.label(name)}{repository and f' of {repository}'} {status}"
        self.history.append(what)
        self._status = status
        may_call = who.has(_CALLERS[route], project)
        hidden = "value-" if who.has("viewer", project) else "value-|code-"
        if (status < 400 and not may_call) or re.search(hidden, json.dumps(answer)):
            raise Violation("role", f"{what} {answer}")
        if status == 503 and may_fail and self.forge.may_hide:
            return None
        if status >= 500 or (status >= 400 and may_call and not may_fail and not (who.is_removed and who.token)):
            raise Violation("legitimate", f"{what} {answer}")
        return (answer or {}) if status < 400 else None

    def label(self, name: str) -> str:
        """Return a stable label for a run id, since ids differ between replays of a seed."""
        return f"run-{list(self.runs).index(name)}" if name in self.runs else name

    def note_run(self, run_id: str, name: str, project: Project, pipeline: Pipeline, **more: Any) -> None:
        codes = tuple(filter(None, (project.actions.get(pipeline.action), pipeline.own)))
        secrets = {name for code in codes for name in code.secrets} | {pipeline.pushes} - {""}
        more |= {"secrets": secrets, "asked_with": dict(project.values)}
        run = self.runs[run_id] = Run(run_id, name, project, pipeline, self.now, self.now, self.is_old, **more)
        run.codes, run.addition = codes, project.repositories[run.repository].additions

    def note_retry(self, run_id: str, run: Run, who: Person, *, is_rollback: bool = False) -> None:
        anew: dict[str, Any] = {"asked_with": dict(run.project.values), "decisions": [], "requests": 0, "locked": None}
        anew["starters"] = (*run.starters, *who.with_creator)
        if is_rollback:
            anew |= {"is_rollback": True, "starters": who.with_creator, "helpers": set(), "is_of_webhook": False}
            anew["created_at"] = self.now
            anew["holders_before"] = len(run.environment.holders)
            anew["was_approved"] = any(run.was_approved or one.by not in run.starters for one in run.decisions)
            run.environment.let_through = set()
        self.runs[run_id] = replace(run, id=run_id, owner=who, **anew)

    async def cancel(self, who: Person, run: Run) -> None:
        """Cancel a deployment that has not taken the lock."""
        await self.call(who, "POST runs/{id}/cancel", run.project, run.id, may_fail=self.oracle.may_be_cancelled(run))
        self._decided.add(run.id)

    async def start_by_hand(
        self, who: Person, project: Project, ref: str, commit: str, note: str, *, path: str = REPOSITORY
    ) -> None:
        """Start a manual run. Any earlier pusher may count as a starter, and an older commit dates from its first
        run.
        """
        await self.poll(project)
        forge = self.forge.by_path[path]
        push = forge.arrival_of(ref, commit)
        earlier = [one for one in self.runs.values() if one.push is push and one.project is project and not one.manual]
        start = ManualStart(commit in forge.history_of(ref), was_seen=bool(earlier) or forge.refs[ref] == commit)
        is_due = start.is_on_ref and push.pipeline.manual == "variable" and project.repositories[path].id == forge.id
        # Untrusted runs cannot use registered actions.
        is_due &= not push.pipeline.action or (push.was_head and start.was_seen)
        body = {"pipeline": "ci", "with": {"note": note}}
        body |= (
            {"tag": ref.removeprefix(TAGS)}
            if ref.startswith(TAGS)
            else {"branch": ref.removeprefix(BRANCHES), "commit": commit}
        )
        route = "POST repositories/{name}/runs"
        if made := await self.call(
            who, route, project, path, body, may_fail=self.is_old or forge.may_hide or not is_due
        ):
            helpers = {person for one in forge.pushes.values() for person in (one.by, *one.helpers, *one.authors)}
            about = {"starters": who.with_creator, "owner": who, "push": push, "helpers": helpers}
            self.note_run(made["id"], made["name"], project, push.pipeline, manual=start, note=note, **about)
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
        if status == 202 and delivery.merge is not None:
            self._note_author(project, *delivery.merge)
        await self.poll(project)

    def _note_told(self, project: Project, push: Push) -> None:
        if push.by.is_behind(push.login) and not self.is_old:
            push.known_in.add(project.name)

    def _note_author(self, project: Project, push: Push, author: Person) -> None:
        if author.is_behind(author.login):
            push.authors[author].add(project.name)

    async def poll(self, project: Project) -> None:
        """Make the leader poll the project's repositories, and record the runs that it created."""
        await self.cluster.poll(project.name)
        await self.cluster.settle()
        for forge in self.forge.by_path.values():
            _note_doubts(project.repositories[forge.path], forge)
            await self._note_runs_of(project, forge)

    async def _note_runs_of(self, project: Project, forge: ExploredForge) -> None:
        added, pushes = project.repositories[forge.path], list(forge.pushes.values())
        with_runs = {one.push for one in self.runs.values() if one.project is project and not one.manual}
        for run_id, name, ref, commit in await self.cluster.rows(_OF_COMMITS, project.name, forge.path):
            if run_id not in self.runs:
                push = forge.pushes[ref, commit]
                earlier = (one for one in reversed(pushes[: push.number]) if one.ref == ref)
                # An old master treats the sender of any webhook as the pusher.
                unseen = pushes if self.is_old else list(takewhile(lambda one: one not in with_runs, earlier))
                helpers = {person for one in unseen for person in (one.by, *one.helpers, *one.authors)}
                self.note_run(run_id, name, project, push.pipeline, push=push, helpers={*helpers, *push.helpers})
                with_runs.add(push)
                self.history.append(f"{self.label(run_id)} in {project.name} is of {forge.path} {ref} {commit[:7]}")
                if push.is_fork:
                    self._note_told(project, push)
        for push in () if forge.hidden else pushes[added.pushes_before :]:
            if added.id == forge.id and forge.head_of(push) == push.commit and push not in with_runs:
                raise Violation("legitimate", f"{push.ref} has no run of {push.commit} in {project.name}")

    def note_renewal(self, project: Project, forge: ExploredForge) -> None:
        """Record that an admin has vouched for the latest commit of `main`. The project must have just polled."""
        added = project.repositories[forge.path]
        suspended = {one for one in forge.pushes.values() if added.is_impostor(one)}
        added.impostors |= {one for one in suspended if forge.head_of(one) != one.commit}
        added.polled_mains &= {forge.deletions}
        added.seen_mains &= set() if forge.hidden else {forge.deletions}
        added.renewed_before = len(forge.pushes)

    # --- approvals ---------------------------------------------------------------------------------------------------

    async def waiting(self) -> list[tuple[Run, str]]:
        tasks = dict(map(tuple, await self.cluster.rows(_WAITING)))
        return [(run, tasks[run.id]) for run in self.runs.values() if run.id in tasks]

    async def _note_requests(self) -> None:
        """Record new approval requests of deployments, which a confirmation or a new rule can cause at any time."""
        await self.cluster.settle()
        if undecided := self.undecided():
            counts = dict(map(tuple, await self.cluster.rows(_REQUESTS)))
            for run in (one for one in undecided if counts.get(one.id, 0) > one.requests):
                run.requests, run.asked_with = counts[run.id], dict(run.project.values)

    async def approve(self, who: Person, run: Run, task: str) -> None:
        """Approve a task.

        An uninvolved approver must be accepted, and enough such approvals must start the task. The confirmation of a
        deployment's order is no approval, so it is not recorded.
        """
        await self._note_requests()
        project, push, waiting = run.project, run.cause, await self.waiting()
        if await self.cluster.rows(_CONFIRMING, run.id):
            made = await self.call(who, "POST runs/{id}/approve", project, run.id, {"task": task}, may_fail=True)
            self.oracle.reached["confirmed"] += made is not None
            return
        if (
            push
            and self.forge.has_history
            and not self.forge.may_hide
            and push.repository_id == self.forge.by_path[push.repository].id
        ):
            self._note_told(project, push)
            for author in push.authors:
                self._note_author(project, push, author)
        involved = {*run.starters, *run.helpers, *([push.by, *push.authors] if push else [])}
        is_outsider = not who.is_service and all(who.names.isdisjoint(one.names) for one in involved)
        is_named = not (run.rule and run.rule.approvers) or run.rule.has_approver(who, project)
        must_count = is_outsider and is_named and run.is_current(run.asked_with)
        must_count &= not self.oracle.may_be_cancelled(run)
        await self.call(who, "POST runs/{id}/approve", project, run.id, {"task": task}, may_fail=not must_count)
        self.oracle.reached["a rollback approved by its pusher"] += (
            must_count and run.is_rollback and bool(run.push and who is run.push.by)
        )
        self.oracle.reached["an approval by a starter refused"] += who in run.starters and self._status != 200
        is_counted, is_known = self._status == 200, push is None or project.name in push.known_in
        if is_counted and push is not None and task == "approval":
            self.oracle.admitters.setdefault((project.name, push), []).append(who)
            for one, _ in (one for one in waiting if one[0].push is push and one[1] == task):
                one.asked_with = dict(one.project.values)
        elif is_counted:
            is_only = bool(run.rule and len(run.rule.approvers) == 1 and run.rule.approvers[0] in who.names)
            run.decisions.append(Decision(who, run.asked_with, is_known, is_outsider, run.requests, is_only))
        # A user who learns of a change from this response may approve it with the next call.
        if self._status in {200, 409}:
            run.asked_with = dict(project.values)
        is_certain = is_known and not run.helpers and not (push and push.by.is_removed) and not run.is_of_webhook
        is_certain &= push is None or all(
            project.name in push.authors[one] and not one.is_removed for one in push.authors
        )
        enough = 2 if (project.is_strict or push) and not is_certain else 1
        decisions = [one for one in run.decisions if one.request == run.requests and run.is_current(one.values)]
        heard = {one.by for one in decisions if one.is_outsider}
        if is_counted and must_count and (task == "approval" or sum(not one.is_removed for one in heard) >= enough):
            if (run, task) in await self.waiting() and not await self.cluster.rows(_CONFIRMING, run.id):
                raise Violation("legitimate", f"{self.label(run.id)} still waits after {len(heard)} approvals")
            self.oracle.reached[f"approved by {enough}"] += 1

    # --- the agent ---------------------------------------------------------------------------------------------------

    def undecided(self) -> list[Run]:
        """Return the deployments that have neither taken the lock nor been stopped."""
        return [one for one in self.runs.values() if one.pipeline.deploys and one.id not in self._decided]

    async def receive_tasks(self) -> None:
        """Receive ready tasks and check the deployments that started or were stopped. Call this before changing a
        rule.
        """
        await self.cluster.receive_tasks()
        for run in self.undecided():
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
        for (run_id,) in await self.cluster.rows("SELECT run_id FROM deployment WHERE state = 'queued'"):
            self.runs[run_id].was_ready = True

    async def execute(self, run: Run, *, is_broken: bool = False) -> Execution:
        """Execute a task: identify its code from its scripts, restore its cache and request the secrets that its steps
        name. A task that is refused its secrets starts no step.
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
        if task.secrets or any(code.wants_identity or code.token for code in codes):
            given = await self.cluster.ask_for_secrets(assign)
            self.history.append(f"it asks for {task.secrets}: {'refused' if isinstance(given, str) else 'given'}")
            self.oracle.check_secrets(task, given)
        if run.pipeline.pushes and not isinstance(given, str):
            password, refusal = await self.cluster.ask_for_push_login(assign, f"{run.pipeline.pushes}.test")
            self.history.append(f"it asks for the login {run.pipeline.pushes}: {'refused' if refusal else 'given'}")
            self.oracle.check_push_login(task, password, refusal)
        if (has_started := not isinstance(given, str)) and run.pipeline.deploys:
            self.oracle.note_step(run)
        if not (is_broken or isinstance(given, str)):
            task = replace(task, values=given, has_passed=True, was_approved=self.oracle.is_approved(task))
            self.oracle.passed |= {(run.push.commit, run.manual is not None)} if run.push else set()
            self._caches |= {await self.cluster.store_cache(assign): task} if has_cache else {}
            if run.pipeline.deploys:
                run.environment.successes.add(run)
        await self.cluster.finish(assign, has_started=has_started, has_passed=task.has_passed)
        await self.cluster.settle()
        return task


def _note_doubts(added: AddedRepository, forge: ExploredForge) -> None:
    """Record, after a poll, the branches that may be suspended, and each `main` whose end cannot go unnoticed."""
    if added.id == forge.id and MAIN in forge.refs:
        added.polled_mains.add(forge.deletions)
        is_asked = forge.path == REPOSITORY and not forge.hidden  # a secret names its `main`, so every poll asks
        if forge.default_refs[-1] == MAIN or (forge.is_main_protected and is_asked):
            added.seen_mains.add(forge.deletions)
    elif added.id == forge.id:
        added.seen_mains |= added.polled_mains
    doubted = {MAIN} if added.polled_mains - {forge.deletions} or not forge.is_main_protected else set()
    for push in list(forge.pushes.values())[added.pushes_before :]:
        is_renewed = push.ref == MAIN and push.number < added.renewed_before
        if push.ref.startswith(BRANCHES) and push.repository_id != added.id and not is_renewed:
            doubted.add(push.ref)
    added.doubted_before |= dict.fromkeys(doubted, len(forge.pushes))
