"""Plays the developers, the people on call and the agent of two services that share production."""

from __future__ import annotations

import inspect
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.features import Feature
from pistage.core.model import AgentInfo, Capacity, Result, State
from pistage.core.repositories.environments import EnvironmentRule
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
from pistage.errors import PistageError
from pistage.master.api.repositories.environments import _target_of
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.forge import SimForge
from tests.support.ci_simulator.incidents import services
from tests.support.ci_simulator.incidents.leader import SharingLeader
from tests.support.ci_simulator.incidents.oracle import IncidentOracle, IncidentRun
from tests.support.ci_simulator.incidents.services import DEPLOYS, RUN_TIMEOUT_S, TESTS
from tests.support.ci_simulator.leader import LeaderDiedError
from tests.support.ci_simulator.pauses import PauseOracle
from tests.support.ci_simulator.world import FAILED, PASSED
from tests.support.raft_simulator.violation import Violation

_NAMES = ("shop/prices", "shop/orders")
_PRODUCTION = {"project": "default", "name": DEPLOYS["ship"]}
_ABOUT = {"project": "default", "owner": "cluster"}
_NOT_YET = replace(FAILED, exit_code=75)
_ROUNDS_TO_REST_MAX = 2_000
_NEW_RUNS = "SELECT rowid, id, repository, git_commit, retry_of FROM run WHERE rowid > ? ORDER BY rowid"
_OPEN_RUNS = "SELECT id, started_at FROM run WHERE finished_at IS NULL ORDER BY rowid"
_ACTIVE = """
SELECT task.run_id, task.position, task.name, task.state, attempt_id, fence,
  COALESCE(task.cancel_reason, run.cancel_reason) AS cancel_reason
FROM task JOIN run ON run.id = task.run_id LEFT JOIN attempt ON attempt.id = attempt_id
WHERE task.state IN ('queued', 'running') ORDER BY run.rowid, task.position
"""
_STATE = "SELECT state FROM task WHERE run_id = ? AND name = ? AND finished_at NOT NULL"
_REQUESTS = (
    "SELECT run_id, task FROM approval JOIN run ON id = run_id WHERE approval.state = 'waiting' ORDER BY run.rowid"
)
_ROLLING_BACK = "SELECT repository FROM deployment WHERE is_rollback AND finished_at IS NULL"


class IncidentWorld:
    """The event generator of `--incidents`. `history` has the name of each event so far."""

    def __init__(self, seed: int, directory: Path) -> None:
        self._rng = Random(seed)
        self._kind = (ForgeKind.GITEA, ForgeKind.GITHUB)[seed % 2]
        self.forges = {name: SimForge(directory / f"{at}.git", self._kind) for at, name in enumerate(_NAMES)}
        self.leader = SharingLeader(directory, self.forges)
        self.leader.on_apply = self._note_command
        self.history: list[str] = []
        self.reached: Counter[str] = Counter()
        self.oracle = IncidentOracle(self.reached)
        self.pauses = PauseOracle(self.leader, self.reached)
        self._paces: dict[str, float] = {}  # by run
        self._last_rowid = 0
        self._is_calm = False

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        await self._set_up()
        developers: dict[Callable[[], object], float] = {self.push: 12, self.revert: 2, self.retry: 2}
        on_call = {self.roll_back: 3, self.fix_during_rollback: 2, self.freeze: 2, self.cancel: 1.5, self.decide: 12}
        others = {self.pass_time: 5, self.change_leader: 2, self.post: 12, self.work: 70, self.come_to_rest: 2}
        actions = developers | on_call | others
        for action in self._rng.choices(list(actions), list(actions.values()), k=events):
            self.history.append(action.__name__)
            try:
                if inspect.isawaitable(done := action()):
                    await done
            except LeaderDiedError:
                self.reached["leader died"] += 1
                self.leader.elect()
        await self.come_to_rest()

    async def _set_up(self) -> None:
        room = Capacity(cpus_milli=1 << 20, memory_bytes=1 << 40, slots=10_000)
        about = {"id": "a", "name": "a", "incarnation": "1", "version": "1", "runtimes": ("docker",)}
        self._order(c.RaiseVersion(command_version=self.leader.command_version))
        self._order(c.RegisterAgent(info=AgentInfo(**about, capacity=room, features=tuple(Feature))))
        self._order(c.PutForge(**_ABOUT, name="git", forge=Forge(kind=self._kind, url="https://git.example.org")))
        for name, forge in self.forges.items():
            contents: Any = services.first_contents(self._rng, name, is_plain=name == _NAMES[0])
            forge.url = f"https://git.example.org/{name}"
            forge.post_fails = self._post_fails
            forge.set_ref(MAIN, forge.commit(contents))
            repository = Repository(url=forge.url, forge="git", path=name)
            self._order(c.PutRepository(**_ABOUT, id=name, name=name, repository=repository))
            await self.leader.look_at(name)
        self._order(c.PutEnvironment(**_PRODUCTION, rule=EnvironmentRule(repositories=_NAMES)))

    def _order(self, command: c.Command) -> None:
        assert (error := self.leader.apply(command).error) is None, error

    def _note_command(self, command: c.Command) -> None:
        """Record new runs, expired timeouts, and the ends of tests."""
        self.pauses.note_command(command)
        runs = self.oracle.runs
        for rowid, run_id, name, commit, retry_of in self.leader.rows(_NEW_RUNS, self._last_rowid):
            contents: Any = self.forges[name].commits[commit].contents
            runs[run_id], self._last_rowid = IncidentRun(run_id, name, commit, contents), rowid
            if isinstance(command, c.RetryRun):
                runs[run_id].is_rollback = bool(command.rolls_back) or runs[retry_of].is_rollback
                runs[run_id].passed = set(command.kept)
        for (name,) in self.leader.rows(_ROLLING_BACK):
            self.oracle.note_rollback(name)
        for (run_id, task), run in list(self.oracle.testing.items()):
            for (state,) in self.leader.rows(_STATE, run_id, task):
                run.passed |= {task} if state == State.SUCCEEDED else set()
                self.oracle.check_test_end(run, task, state)

    def _note_time(self) -> None:
        for run_id, started_at in self.leader.rows(_OPEN_RUNS):
            run = self.oracle.runs[run_id]
            read_at = self.leader.at + 1_000  # the leader may apply one command before it reads the deadlines
            if run.contents.has_timeout and started_at and read_at >= started_at + 1000 * RUN_TIMEOUT_S:
                run.is_overdue = True

    # --- the developers ----------------------------------------------------------------------------------------------

    async def push(self, name: str = "") -> None:
        name = name or self._rng.choice(_NAMES)
        await self._commit(name, f"{'red' if self._rng.random() < 0.1 else name} {len(self.history)}")

    async def revert(self) -> None:
        """Let the newest commit deploy, and return to the files of its parent."""
        await self.come_to_rest()
        forge = self.forges[name := self._rng.choice(_NAMES)]
        for parent in forge.commits[forge.refs[MAIN]].parents:
            contents: Any = forge.commits[parent].contents
            await self._commit(name, contents.version)
            await self.come_to_rest()
            if self._rng.random() < 0.7:
                await self.roll_back(name)

    async def _commit(self, name: str, version: str) -> None:
        forge = self.forges[name]
        contents: Any = forge.commits[forge.refs[MAIN]].contents
        forge.set_ref(MAIN, forge.commit(replace(contents, version=version), forge.refs[MAIN]))
        await self.leader.look_at(name)

    def retry(self) -> None:
        """Retry one of the latest runs, which is refused unless it has ended."""
        if runs := [one for one in self.oracle.runs.values() if not one.is_rollback][-8:]:
            self._retry(self._rng.choice(runs))

    def _retry(self, run: IncidentRun) -> None:
        command = c.RetryRun(run_id=wire.new_id(), retry_of=run.id, owner="ada")
        self.reached["retry"] += self.leader.apply(command).error is None

    # --- the people on call ------------------------------------------------------------------------------------------

    async def roll_back(self, name: str = "") -> None:
        """Ask for a rollback as the API route does, usually with a repository."""
        name = name or self._rng.choice((*_NAMES, *_NAMES, ""))
        try:
            async with self.leader.snapshot() as snapshot:
                target = await _target_of(snapshot, *_PRODUCTION.values(), name, None)
        except PistageError:
            self.reached["rollback refused"] += 1
            return
        self.oracle.check_target(name, self.oracle.runs[target["run_id"]])
        await self.leader.roll_back(DEPLOYS["ship"], target["run_id"], "ship")

    async def fix_during_rollback(self) -> None:
        """Push a fix, and roll back while its slow tests run."""
        await self.push(name := self._rng.choice(_NAMES))
        self._paces[list(self.oracle.runs)[-1]] = 0.05
        await self.roll_back(name)
        if self._rng.random() < 0.5:
            await self.come_to_rest()

    def freeze(self) -> None:
        reason = "an incident" if self._rng.random() < 0.6 else ""
        self._order(c.FreezeEnvironment(**_PRODUCTION, reason=reason, owner="ada"))

    def cancel(self) -> None:
        if runs := self.leader.rows(_OPEN_RUNS):
            run = self.oracle.runs[self._rng.choice(runs)["id"]]
            run.is_cancelled = True
            self._order(c.CancelRun(run_id=run.id, owner="ada", reason="by hand"))

    def decide(self) -> bool:
        """Give an approval or a confirmation, or else let a deployment through. Return whether one was waiting."""
        if not (requests := self.leader.rows(_REQUESTS)):
            return self.pauses.resume(self._rng)
        run_id, task = self._rng.choice(requests)
        self._order(c.DecideApproval(run_id=run_id, task=task, owner="cluster", role_max=Role.ADMIN, is_approved=True))
        return True

    # --- the leader and the agent ------------------------------------------------------------------------------------

    def pass_time(self) -> None:
        self.leader.at += 15_000

    def change_leader(self) -> None:
        self.leader.fuse = self._rng.randint(1, 6)

    async def post(self) -> None:
        for name in _NAMES:
            with suppress(PistageError):
                await self.leader.post_for(name)

    def _post_fails(self) -> str:
        return "" if self._is_calm or self._rng.random() < 0.9 else self._rng.choice(("before", "after"))

    async def work(self) -> bool:
        """Do one round of the leader's work and of the agent's. Return whether there was any."""
        self._note_time()
        has_decided = await self.leader.resolve() | await self.leader.decide_deployments()
        tasks = self.leader.rows(_ACTIVE)
        for task in tasks:
            pace = self._paces.setdefault(task["run_id"], self._rng.choice((0.1, 0.5, 0.9)))
            if self._is_calm or self._rng.random() < (pace if task["name"] == "test" else 0.5):
                (self._begin if task["state"] == State.QUEUED else self._finish)(task)
        return has_decided or bool(tasks)

    def _begin(self, task: sqlite3.Row) -> None:
        run, name, attempt_id = self.oracle.runs[task["run_id"]], task["name"], wire.new_id()
        given = c.Assignment(
            attempt_id=attempt_id, run_id=run.id, position=task["position"], agent_id="a", agent_epoch=1
        )
        answer = self.leader.apply(c.AssignTasks(assignments=(given,))).value
        if answer["refused"]:
            return
        if name in DEPLOYS:
            self.pauses.check_start(run.id, DEPLOYS[name], is_rollback=run.is_rollback)
            self.oracle.check_start(run, name)
        about = {"at": self.leader.at, "attempt_id": attempt_id, "fence": answer["fence"]}
        self._order(c.RecordEvents(events=(c.Accepted(**about, runtime="docker"), c.StepStarted(**about, step="1"))))

    def _finish(self, task: sqlite3.Row) -> None:
        run, name = self.oracle.runs[task["run_id"]], task["name"]
        result = self._result_of(run, name)
        if task["cancel_reason"]:
            result = Result(state=State.CANCELLED)
            if name in DEPLOYS:
                self.oracle.check_stop(run, name)
        run.has_failed |= result is FAILED
        if result is PASSED:
            run.passed.add(name)
            self.reached["deployment past its run_timeout"] += name in DEPLOYS and run.is_overdue
            for test in (one for one in TESTS if TESTS[one] == DEPLOYS.get(name) and one in run.contents.tasks):
                self.oracle.testing[run.id, test] = run
        about = {"at": self.leader.at, "attempt_id": task["attempt_id"], "fence": task["fence"]}
        self._order(c.RecordEvents(events=(c.Finished(**about, result=result),)))

    def _result_of(self, run: IncidentRun, task: str) -> Result:
        if task == "smoke" and run.contents.smoke == "probe" and self._rng.random() < 0.6:
            return _NOT_YET
        is_unlucky = not self._is_calm and self._rng.random() < 0.07
        return FAILED if is_unlucky or not run.contents.is_good else PASSED

    # --- the end -----------------------------------------------------------------------------------------------------

    async def come_to_rest(self) -> None:
        """End the freeze and the pauses, and retry a newest commit whose run was disturbed. Then check the outcome."""
        self._is_calm, self.leader.fuse = True, None
        self._order(c.FreezeEnvironment(**_PRODUCTION, reason="", owner="ada"))
        for name, forge in self.forges.items():
            if self.leader.rows(
                "SELECT 1 FROM head WHERE repository_id = ? AND commit_id != ?", name, forge.refs[MAIN]
            ):
                await self.leader.look_at(name)
        await self._work_until_idle()
        for forge in self.forges.values():
            for head in self.oracle.runs_of(forge.refs[MAIN])[-1:]:
                if self.oracle.is_due(head) and head.is_disturbed:
                    self._retry(head)
                    await self._work_until_idle()
                self.oracle.check_newest(head)
        await self.post()
        for forge in self.forges.values():
            for (commit, _), states in forge.statuses.items():
                self.oracle.check_statuses(commit, states)
        self._is_calm = False

    async def _work_until_idle(self) -> None:
        for _ in range(_ROUNDS_TO_REST_MAX):
            if not self.leader.rows(_OPEN_RUNS):
                return
            if not (await self.work() or self.decide()):
                await self.post()
                self.leader.at += 5_000
        raise Violation("live", f"{self.oracle.runs[self.leader.rows(_OPEN_RUNS)[0]['id']]} waits for ever")
