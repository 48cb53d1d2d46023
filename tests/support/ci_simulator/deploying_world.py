"""A history with deployments: slow tests, delayed approvals, retries, rollbacks, lost agents, restores and leader
crashes.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pistage import wire
from pistage.core import commands as c
from pistage.core import partial_retry
from pistage.core.access import Role
from pistage.core.commands import versions
from pistage.core.machine.masters import command_version
from pistage.core.model import State
from pistage.core.plans.git import TAGS
from pistage.core.repositories.environments import EnvironmentRule, PauseKind
from pistage.errors import PistageError
from pistage.master.state.queries import run_queries
from tests.support.ci_simulator.contents import deploying_contents
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.environments import AttemptModel, EnvironmentOracle
from tests.support.ci_simulator.pauses import PauseOracle
from tests.support.ci_simulator.world import World
from tests.support.master.state.rollback_targets import previous_success
from tests.support.raft_simulator.violation import Violation

_RELEASED_VERSION = versions.ENVIRONMENT_RULES_SINCE - 1
_ENVIRONMENTS = {"stage": "staging", "ship": "production"}  # by task
_REQUESTS = """
SELECT run_id, task, terms LIKE '%role:admin%' FROM approval JOIN run ON id = run_id
WHERE approval.state = 'waiting' ORDER BY run.rowid, task
"""
_OPEN_TASKS = """
SELECT run_id, task.name, task.state FROM task JOIN run ON id = run_id
WHERE task.finished_at IS NULL ORDER BY run.rowid, position
"""
_SUCCESSES = "SELECT run_id FROM deployment JOIN run ON run.id = run_id WHERE environment = ? AND deployment.state = ?"
_GAVE_WAY = """
SELECT 1 FROM deployment WHERE run_id = ? AND (reason LIKE '%needed the slot of this run%' OR reason LIKE '%"retry":"%')
"""
_KNOWN_ATTEMPTS = """
SELECT attempt_id FROM task JOIN deployment USING (run_id) JOIN environment ON environment.name = environment
WHERE task.state = 'running' AND deployment.position IN (task.position, leg_of) AND is_known
"""
_ENDS = "SELECT run_id, task, state, begun NOT NULL FROM deployment WHERE state IN ('superseded', 'refused')"


class DeployingWorld(World):
    """A history with deployments. In half of the seeds a rule lets every ref deploy.

    A third of the seeds start before the command version that added releases. Most of those raise it on the way. The
    others keep it, so that the scripted events at the end also check the rules of older masters.

    Simulated users choose from what Pistage lists, but no check relies on those lists.
    """

    _LUCK = 0.85

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, directory, deploying_contents)
        self._has_rule, self._good = seed % 2 == 0, self.forge.commits[self.forge.refs[MAIN]].contents
        self.truth = EnvironmentOracle(self.forge, self.reached, has_rule=self._has_rule)
        self.pauses = PauseOracle(self.leader, self.reached)
        starts_old = seed % 3 == 2
        self.leader.command_version = _RELEASED_VERSION if starts_old else versions.NEWEST
        self._stays_old = starts_old and seed // 3 % 3 == 2
        self.leader.on_apply = self._note_command
        self.leader.is_slow = lambda: not self._is_calm and self._rng.random() < 0.2
        self._paces: dict[str, float] = {}  # by run
        self._cut_off = ""  # a partitioned agent whose lease has not expired yet
        self._approved: set[tuple[str, str]] = set()
        self._ends: set[tuple[object, ...]] = set()
        self._newest: dict[tuple[str, str, str], str] = {}  # the run of each ref, commit and event
        self._failed: dict[tuple[str, str], set[str]] = {}  # failed tasks behind approvals, by ref and commit
        self._backups: list[tuple[sqlite3.Connection, tuple[dict, ...]]] = []

    async def play(self, events: int) -> None:
        """Run the random events, then the event orders that random choice seldom produces."""
        await super().play(events)
        for rival in (self._push_good, self._start_parent, self.roll_back):
            await self._overtake(rival)
        await self._push_sideways_and_back()
        await self._push_sideways_and_back(is_lost=True)
        await self._push_broken_deployment()
        await self._cancel_rollback_with_the_lock()
        await self._restore_and_force_back()
        await self._remove_deploying_agent()

    def _actions(self) -> dict[Callable[[], object], float]:
        people = self.people
        at_forge = {self.push_main: 5, people.push: 1.5, people.amend: 1, people.force_push: 1, self.force_back: 1}
        at_forge |= {people.push_elsewhere: 0.5, self.tag_old: 1}
        users = {self.decide: 16, self.retry: 6, self.roll_back: 3, self.start_by_hand: 1.5, self.cancel: 4}
        faults = {self.lose_agent: 2, self.change_leader: 1.5, self.upset_api: 0.7, self.remove_run: 0.5}
        faults |= {self.back_up: 1, self.restore: 0.4, self.upgrade: 1.2}
        checks = {self.show: 1, self.come_to_rest: 0.6, self.release: 0.4}
        return at_forge | users | faults | checks | {self.look: 6, self.post: 3, self.work: 55}

    def _set_up(self) -> None:
        super()._set_up()
        self._register("b")
        for name in _ENVIRONMENTS.values() if self._has_rule else ():
            rule = EnvironmentRule(repositories=("shop/app",))
            assert self.leader.apply(c.PutEnvironment(project="default", name=name, rule=rule)).error is None
        self._empty_backup = self.leader.back_up()  # without a rule, it has no environment either

    def _note_command(self, command: c.Command) -> None:
        self.pauses.note_command(command)
        self.truth.has_pauses = command_version(self.leader.db) >= versions.PAUSES_SINCE
        for run in self.truth.note_command(command):
            self._newest[run.ref, run.commit, run.event] = run.id
        if isinstance(command, c.DecideDeployments):
            for run_id, task, state, had_lock in (new := {*map(tuple, self.leader.rows(_ENDS))} - self._ends):
                if state == "superseded":
                    self.oracle.superseded.add((self.truth.runs[run_id].commit, task))
                self.reached[state + " with the lock" * had_lock] += 1
            self._ends |= new

    # --- the forge ---------------------------------------------------------------------------------------------------

    def push_main(self) -> None:
        """Push to `main`, usually a commit that passes."""
        if self._rng.random() < 0.3:
            self.people.push(MAIN)
        else:
            self.forge.set_ref(MAIN, self.forge.commit(self._good, self.forge.refs[MAIN]))

    def force_back(self) -> None:
        self.forge.set_ref(MAIN, self._a_commit_of_main())

    def tag_old(self) -> None:
        self.forge.set_ref(f"{TAGS}v{self._rng.randint(1, 2)}", self._a_commit_of_main())

    def _a_commit_of_main(self) -> str:
        return self._rng.choice(self.forge.ancestors_of(self.forge.refs[MAIN])[:4])

    # --- the leader --------------------------------------------------------------------------------------------------

    async def look(self) -> None:
        await super().look()
        if not self._backups:
            self.back_up()  # before any deployment

    def back_up(self) -> None:
        self.oracle.note_backup()
        self._backups[1:] = [
            (self.leader.back_up(), (dict(self.truth.history), dict(self._newest), dict(self._failed)))
        ]

    def restore(self) -> None:
        """Restore a backup. Agents keep executing, and each environment keeps its deployed version."""
        self._backup, known = self._backups[0 if self._rng.random() < 0.25 else -1]
        self.truth.history, self._newest, self._failed = map(dict, known)
        super().restore()
        self.pauses.allowed.clear()  # the restore has a pause of its own
        self.oracle.note_forgotten_pushes(is_first_backup=self._backup is self._backups[0][0])
        self.leader.command_version = command_version(self.leader.db)
        self.truth.heads += (row[0] for row in self.leader.rows("SELECT commit_id FROM head WHERE ref = ?", MAIN))
        self.reached["restore while deploying"] += bool(self.truth.executing)
        lacks = len(self.leader.rows("SELECT 1 FROM environment")) < len(self.truth.current)
        self.reached["restore without the environment"] += lacks
        for agent in "ab":
            self._register(agent)

    def upgrade(self) -> None:
        if self.leader.command_version < versions.NEWEST and not self._stays_old:
            assert self.leader.apply(c.RaiseVersion(command_version=versions.NEWEST)).error is None
            self.leader.command_version = versions.NEWEST
            self.reached["upgrade"] += 1

    def _commit_late(self) -> None:
        while self.leader.in_flight:
            self.leader.apply(self.leader.in_flight.pop(0))
            self.reached["late verdict"] += 1

    # --- the agents --------------------------------------------------------------------------------------------------

    async def work(self) -> bool:
        """Advance the tasks. After it hears from the masters, an agent stops attempts that they do not know."""
        running = {row[0] for row in self.leader.rows("SELECT attempt_id FROM task WHERE state = 'running'")}
        for attempt_id, attempt in list(self.truth.executing.items()):
            if attempt_id not in running and attempt.agent != self._cut_off and self._rng.random() < 0.2:
                del self.truth.executing[attempt_id]
        if self._is_calm and self._rng.random() < 0.3:
            self.decide()  # a run that awaits approval may block its concurrency group
        has_decided = (self._is_calm or self._rng.random() < 0.7) and await self.leader.decide_deployments()
        return await super().work() or has_decided or bool(self.truth.executing)

    def _goes_on(self, task: sqlite3.Row) -> bool:
        """Decide whether a task advances. Some runs have slow tests."""
        pace = self._paces.setdefault(task["run_id"], self._rng.choice((0.08, 0.5, 0.9, 0.9)))
        return self._rng.random() < (0.4 if task["model"] in _ENVIRONMENTS else max(pace, 0.3 * self._is_calm))

    async def _begin(self, task: sqlite3.Row, agent: str = "a", epoch: int = 1) -> str:
        agent, epoch = self._rng.choice(self.leader.rows("SELECT id, epoch FROM agent ORDER BY id"))
        if attempt_id := agent != self._cut_off and await super()._begin(task, agent, epoch):
            self._execute(task, attempt_id, agent)
        return attempt_id or ""

    def _execute(self, task: sqlite3.Row, attempt_id: str, agent: str) -> None:
        model, run_id = self._model_of(task), task["run_id"]
        if model.is_gated and (run_id, model.name) not in self._approved:
            raise Violation("approved", f"{self.truth.runs[run_id]} is deployed without its approval")
        if model.deploys:
            self.pauses.check_start(run_id, model.deploys, is_rollback=bool(self.truth.runs[run_id].rolls_back))
            self.truth.check_start(attempt_id, AttemptModel(run_id, task["name"], model.deploys, agent))
            [(fence,)] = self.leader.rows("SELECT fence FROM attempt WHERE id = ?", attempt_id)
            started = c.StepStarted(at=self.leader.at, attempt_id=attempt_id, fence=fence, step="1")
            self.leader.apply(c.RecordEvents(events=(started,)))

    def _end(self, task: sqlite3.Row) -> bool:
        """Finish a task.

        A cancelled attempt may have completed already, and one that a restore brought back runs again.
        """
        attempt_id, passes = task["attempt_id"], False
        is_unknown = task["model"] in _ENVIRONMENTS and attempt_id not in self.truth.executing
        if task["agent_id"] == self._cut_off:
            return False
        if task["cancel_reason"] and (is_unknown or self._rng.random() < 0.8):
            self._stop(task)
            self.reached["deployment stopped"] += task["model"] in _ENVIRONMENTS
        else:
            if is_unknown:
                self._execute(task, attempt_id, task["agent_id"])
            passes = super()._end(task)
        self._note_result(task, passes=passes)
        if self.truth.executing.pop(attempt_id, None) and self._rng.random() < 0.7:
            self._commit_late()
        return passes

    def _note_result(self, task: sqlite3.Row, *, passes: bool) -> None:
        """Record a result.

        A failure counts for a ref if no newer run has replaced its run and no further attempt follows.
        """
        run, name = self.truth.runs[task["run_id"]], task["model"]
        is_over = self.leader.rows("SELECT 1 FROM task WHERE run_id = ? AND name = ? AND finished_at", run.id, name)
        is_gated = self._good.files[0].is_behind_gate(name) and run.event != "manual"
        if passes:
            self._failed = {head: one - {name} if head[1] == run.commit else one for head, one in self._failed.items()}
        elif is_gated and is_over and self._newest.get((run.ref, run.commit, run.event)) == run.id:
            self._failed[run.ref, run.commit] = self._failed.get((run.ref, run.commit), set()) | {name}

    def lose_agent(self) -> None:
        """Partition an agent, which an administrator may try to remove. The next call expires its lease."""
        if not (agent := self._cut_off):
            self._cut_off = self._rng.choice([one.agent for one in self.truth.executing.values()] or "ab")
            if self._rng.random() < 0.5:
                self._try_to_remove(self._cut_off)
            return
        known = {row[0] for row in self.leader.rows(_KNOWN_ATTEMPTS)}
        lost = {key: one for key, one in self.truth.executing.items() if one.agent == agent}
        for attempt_id in lost:
            del self.truth.executing[attempt_id]
            self.reached["deployment lost"] += 1
        for (epoch,) in self.leader.rows("SELECT epoch FROM agent WHERE id = ?", agent):
            assert self.leader.apply(c.LoseAgent(agent_id=agent, epoch=epoch, reason="silent")).error is None
        for attempt_id in known & lost.keys():
            self.pauses.pause(lost[attempt_id].environment, PauseKind.LOST)
        self._register(agent)
        self._cut_off = ""

    def _try_to_remove(self, agent: str) -> None:
        """Remove an agent by force, which must fail while it executes a deployment that the masters know.

        The check cannot wait for a second deployment, because the pause after a lost one usually holds that back.
        """
        known = {row[0] for row in self.leader.rows(_KNOWN_ATTEMPTS)}
        if self.leader.apply(c.RemoveAgent(agent_id=agent, is_forced=True)).error is None:
            for attempt_id, one in self.truth.executing.items():
                if one.agent == agent and attempt_id in known:
                    raise Violation("overlap", f"agent {agent} was removed while it deploys to {one.environment}")

    # --- users of Pistage --------------------------------------------------------------------------------------------

    def decide(self) -> bool:
        """Decide a random approval request, so some are delayed.

        After a restore, the admin checks the environment as instructed.
        """
        if not (requests := self.leader.rows(_REQUESTS)):
            return self.pauses.resume(self._rng)
        run_id, task, is_for_admin = self._rng.choice(requests)
        is_approved, name = self._is_calm or self._rng.random() < 0.9, _ENVIRONMENTS[task]
        if is_for_admin:
            if any(one.environment == name for one in self.truth.executing.values()):
                return True
            is_approved = not self.truth.goes_back(self.truth.runs[run_id], name)
        elif is_approved:
            self._approved.add((run_id, task))
        about = {"run_id": run_id, "task": task, "owner": "cluster", "role_max": Role.ADMIN}
        assert self.leader.apply(c.DecideApproval(**about, is_approved=is_approved)).error is None
        self.reached[("approved" if is_approved else "rejected") + " after a restore" * is_for_admin] += 1
        return True

    async def retry(self) -> None:
        """Retry a whole run, its failed tasks, or everything from one task on."""
        if run_id := self._a_run("finished_at NOT NULL"):
            async with self.leader.snapshot() as snapshot:
                tasks = (await run_queries.run_to_retry(snapshot, run_id)).tasks
            kept, chance = (), self._rng.random()
            with suppress(PistageError):  # nothing has failed
                if chance < 0.4:
                    kept = partial_retry.kept_when_retrying_from(tasks, self._rng.choice(tasks).name)
                elif chance < 0.8:
                    kept = partial_retry.kept_when_retrying_failed(tasks)
            if (
                self.leader.apply(c.RetryRun(run_id=wire.new_id(), retry_of=run_id, owner="ada", kept=kept)).error
                is None
            ):
                self.reached["partial retry" if kept else "whole retry"] += 1

    async def roll_back(self) -> str:
        """Roll back to the previous or any successful deployment. Return the run id, or "" if there is none."""
        task, name = self._rng.choice(list(_ENVIRONMENTS.items()))
        async with self.leader.snapshot() as snapshot:
            previous = await previous_success(snapshot, "default", name)
            targets = self.leader.rows(f"{_SUCCESSES} ORDER BY begun", name, State.SUCCEEDED)
            if previous and previous["has_run"] and self._rng.random() < 0.5:
                targets = [previous]
        return await self.leader.roll_back(name, self._rng.choice(targets)["run_id"], task) if targets else ""

    async def start_by_hand(self) -> None:
        if not self.forge.is_api_down and self.forge.stale_pulls is None:
            await self.leader.start_by_hand(MAIN, self._a_commit_of_main())
            self.oracle.note_look()

    def cancel(self) -> None:
        """Cancel a deployment or its run, usually while it holds the lock."""
        tasks = [one for one in self.leader.rows(_OPEN_TASKS) if one["name"].startswith((*_ENVIRONMENTS,))]
        if tasks := [one for one in tasks if one["state"] != State.PENDING or self._rng.random() < 0.1]:
            run_id, task, state = self._rng.choice(tasks)
            about = {"run_id": run_id, "owner": "ada", "reason": "by hand"}
            self.leader.apply(self._rng.choice((c.CancelRun(**about), c.CancelTask(**about, task=task))))
            self.reached[f"cancelled while {state}"] += 1

    def remove_run(self) -> None:
        """Remove a run. Failures of commits that are not a ref's tip may disappear with it."""
        super().remove_run()
        self._failed = {head: one for head, one in self._failed.items() if self.forge.refs.get(head[0]) == head[1]}

    # --- checks that need calm ---------------------------------------------------------------------------------------

    def _calm_down(self) -> None:
        super()._calm_down()
        self._commit_late()
        if self._cut_off:
            self.lose_agent()

    async def come_to_rest(self) -> None:
        await super().come_to_rest()
        for run_id, task, _ in self.leader.rows(_OPEN_TASKS):
            raise Violation("live", f"{task} of {self.truth.runs[run_id]} waits for ever")
        green = await self.show()
        for (ref, commit), tasks in self._failed.items():
            for task in sorted(tasks):
                self.oracle.check_failure(ref, commit, task, is_shown=green.get(ref) == commit)

    async def release(self) -> None:
        """Push two good commits to `main` amid other activity and start an older one.

        Check that the last one is deployed.
        """
        self._calm_down()
        await self.look()
        for _ in range(2):
            await self._push_good()
        await self.start_by_hand()
        is_rolling_back = any(self.truth.runs[run_id].rolls_back for run_id, *_ in self.leader.rows(_OPEN_TASKS))
        await self.come_to_rest()
        if is_rolling_back:
            await self._retry_if_it_gave_way(self._newest[MAIN, self.forge.refs[MAIN], "push"])
        self._check_head_deployed()
        if self._rng.random() < 0.5 and (run_id := await self.roll_back()):
            await self.come_to_rest()
            self._check_rolled_back(run_id)

    async def _retry_if_it_gave_way(self, run_id: str) -> None:
        """Follow the hint of a deployment that was superseded because a rollback needed the slot of its run."""
        if self.leader.rows(_GAVE_WAY, run_id):
            async with self.leader.snapshot() as snapshot:
                kept = partial_retry.kept_when_retrying_failed((await run_queries.run_to_retry(snapshot, run_id)).tasks)
            self.leader.apply(c.RetryRun(run_id=wire.new_id(), retry_of=run_id, owner="ada", kept=kept))
            await self.come_to_rest()
            self.reached["gave way to a rollback"] += 1

    async def _push_good(self) -> None:
        """Push a commit that passes. It changes the deployments, so it is a new release."""
        [file], command = self._good.files, f"check --{len(self.forge.commits)}"
        tasks = tuple(replace(one, command=command) if one.deploys else one for one in file.tasks)
        contents = replace(self._good, files=(replace(file, tasks=tasks),))
        self.forge.set_ref(MAIN, self.forge.commit(contents, self.forge.refs[MAIN]))
        self.oracle.note_forge()
        await self.look()

    def _check_head_deployed(self) -> None:
        for name in _ENVIRONMENTS.values():
            if (current := self.truth.current.get(name)) is None or current.commit != self.forge.refs[MAIN]:
                raise Violation("live", f"{name} has {current}, not the head of main")
        self.reached["head deployed"] += 1

    def _check_rolled_back(self, run_id: str) -> None:
        """Check that a rollback was deployed.

        Without a rule, `main` owns the environment by then, and other refs may not deploy.
        """
        run = self.truth.runs[run_id]
        if (self._has_rule or run.is_of_main) and self.truth.current[run.rolls_back].id != run_id:
            raise Violation("live", f"{run} was approved, and not deployed")
        self.reached["rollback at rest"] += 1

    # --- the end of each history -------------------------------------------------------------------------------------

    async def _overtake(self, rival: Callable[[], Awaitable[object]]) -> None:
        """Delay the deployment verdicts of a push until a later run has deployed."""
        self._calm_down()
        await self._push_good()
        late = self.leader.stalled[self._newest[MAIN, self.forge.refs[MAIN], "push"]] = []
        for is_after in (False, True):
            if is_after:
                await rival()
            for _ in range(30):
                await self.work()
        self.leader.stalled.clear()
        self.leader.apply(c.DecideDeployments(verdicts=tuple(late)))
        await self.come_to_rest()
        if rival != self.roll_back:
            self._check_head_deployed()

    async def _start_parent(self) -> None:
        await self.leader.start_by_hand(MAIN, self.forge.commits[self.forge.refs[MAIN]].parents[0])

    async def _push_sideways_and_back(self, *, is_lost: bool = False) -> None:
        """Push a sibling commit, then the first again.

        With `is_lost`, a restore undoes the record of the first deployment.
        """
        self._backups.clear()
        self.back_up()
        first = self.forge.commit(self._good, base := self.forge.refs[MAIN])
        for commit in (self.forge.commit(self._good, first), self.forge.commit(self._good, base), first):
            self.forge.set_ref(MAIN, commit)
            await self.come_to_rest()
            if is_lost and first in self.forge.commits[commit].parents:
                self.restore()
                await self.look()

    async def _cancel_rollback_with_the_lock(self) -> None:
        """Cancel a rollback by two commits before it reaches an agent, and start the commit between them."""
        for _ in range(3):
            await self._push_good()
            await self.come_to_rest()
        self._calm_down()
        target = self.leader.rows(f"{_SUCCESSES} ORDER BY begun", "staging", State.SUCCEEDED)[-3]["run_id"]
        run_id = await self.leader.roll_back("staging", target, "stage")
        while await self.leader.resolve() or await self.leader.decide_deployments() or self.decide():
            pass
        self.leader.apply(c.CancelRun(run_id=run_id, owner="ada", reason="by hand"))
        await self._start_parent()
        await self.come_to_rest()

    async def _restore_and_force_back(self) -> None:
        """Restore a backup that has no deployment to compare with, then force `main` back from a deployed commit."""
        await self._push_good()
        parent = self.forge.refs[MAIN]
        await self._push_good()
        await self.come_to_rest()
        self._backups = [(self._empty_backup, ({}, {}, {}))]
        self.restore()
        await self.look()  # deploys nothing, because the tip that it finds may have run already
        self.forge.set_ref(MAIN, parent)
        await self.come_to_rest()

    async def _push_broken_deployment(self) -> None:
        [file] = self._good.files
        tasks = tuple(replace(one, command="false") if one.name == "ship" else one for one in file.tasks)
        broken = replace(self._good, files=(replace(file, tasks=tasks),))
        self.forge.set_ref(MAIN, self.forge.commit(broken, self.forge.refs[MAIN]))
        await self.come_to_rest()

    async def _remove_deploying_agent(self) -> None:
        """Try to remove an agent as soon as it executes a deployment."""
        self._calm_down()
        await self._push_good()
        for _ in range(60):
            await self.work()
            for attempt in self.truth.executing.values():
                self.reached["removal while deploying"] += 1
                self._try_to_remove(attempt.agent)
                return
