"""The deployment oracle: derives each environment's version from the commit graph, the request order and agents'
executions.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

from pistage.core import commands as c
from pistage.core.plans.git import TAGS, GitFacts
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.forge import SimForge
from tests.support.raft_simulator.violation import Violation


@dataclass(frozen=True)
class RunModel:
    """A run. A retry has the `age` of the run that it repeats; a rollback gets a new age."""

    id: str
    ref: str
    commit: str
    event: str
    age: int
    rolls_back: str = ""
    is_of_main: bool = False  # certainly of `main`; for a tag this is known only at deployment
    first_head: int = 0  # index in `heads` when the run was created
    replaced: tuple[RunModel, ...] = ()  # for a rollback that has started: the known deployments before it

    def __str__(self) -> str:
        return f"{'the rollback to ' * bool(self.rolls_back)}{self.commit[:7]} of {self.ref} (age {self.age})"


@dataclass(frozen=True)
class AttemptModel:
    run_id: str
    task: str
    environment: str
    agent: str


class EnvironmentOracle:
    """Tracks deployments. `history` reaches back to the last rollback; a restore resets it, but never `deployed`."""

    def __init__(self, forge: SimForge, reached: Counter[str], *, has_rule: bool) -> None:
        self._forge, self._reached, self._has_rule = forge, reached, has_rule
        self.runs: dict[str, RunModel] = {}
        self.executing: dict[str, AttemptModel] = {}  # by id
        self.current: dict[str, RunModel] = {}
        self.history: dict[str, tuple[RunModel, ...]] = {}
        self.deployed: dict[str, tuple[RunModel, ...]] = {}
        self.heads = [forge.refs[MAIN]]  # tips of `main`, as reported to the masters
        self.has_pauses = True  # without them, a rollback supersedes every earlier run

    def note_command(self, command: c.Command) -> list[RunModel]:
        """Record a command, and return the runs that it requests."""
        known = len(self.runs)
        if isinstance(command, c.MoveHeads):
            self.heads += (move.after for move in command.moves if move.ref == MAIN)
            for run in (run for move in command.moves for run in move.runs):
                self._note_run(run.run_id, run.plan.git)
        elif isinstance(command, c.SubmitRun):
            self._note_run(command.run_id, command.plan.git)
        elif isinstance(command, c.RetryRun):
            anew = {"age": known, "rolls_back": command.rolls_back} if command.rolls_back else {}
            self.runs[command.run_id] = replace(self.runs[command.retry_of], id=command.run_id, **anew)
        return list(self.runs.values())[known:]

    def _note_run(self, run_id: str, git: GitFacts | None) -> None:
        assert git is not None
        run = RunModel(run_id, git.ref, git.commit, git.event, len(self.runs))
        self.runs[run_id] = replace(run, is_of_main=git.ref == MAIN, first_head=len(self.heads) - 1)

    def check_start(self, attempt_id: str, attempt: AttemptModel) -> None:
        """Check a deployment that an agent receives. Only the jobs of one matrix may execute concurrently."""
        run, name = self.runs[attempt.run_id], attempt.environment
        for other in (one for one in self.executing.values() if one.environment == name):
            if other.run_id != run.id or other.task == attempt.task:
                raise Violation("overlap", f"{run} begins in {name}, where {self.runs[other.run_id]} executes")
        if self.goes_back(run, name):
            raise Violation("backwards", f"{run} is deployed to {name}, which has {self.current[name]}")
        history = self.history.get(name, ())
        for earlier in (one for one in history if self._is_older(run, one, name)):
            raise Violation("history", f"{run} is deployed to {name}, which has had {earlier}")
        self._count(run, name)
        if run.rolls_back != name and run.ref.startswith(TAGS):
            run = replace(run, is_of_main=all(self._is_on_main(run)) or any(one.is_of_main for one in history))
        if run.rolls_back == name:
            run = replace(run, replaced=history)
        self.executing[attempt_id], self.current[name] = attempt, run
        self.history[name] = (run,) if run.rolls_back == name else (*history, run)
        self.deployed[name] = (run,) if run.rolls_back == name else (*self.deployed.get(name, ()), run)

    def goes_back(self, run: RunModel, name: str) -> bool:
        """Return whether a run is older than the environment's current deployment, or an ancestor of an earlier one."""
        later = [one for one in self.deployed.get(name, ()) if run.commit in self._forge.ancestors_of(one.commit)[1:]]
        others = [self.current[name], *(() if run.rolls_back == name else later)] if name in self.current else []
        return any(self._is_older(run, one, name) for one in others)

    def _is_on_main(self, run: RunModel) -> list[bool]:
        """Return whether the run is on `main`; for a tag, once for each time at which the leader may have checked."""
        if not run.ref.startswith(TAGS):
            return [run.ref == MAIN]
        return [run.commit in self._forge.ancestors_of(head) for head in self.heads[run.first_head :]]

    def _is_older(self, run: RunModel, other: RunModel, name: str) -> bool:
        """Compare two runs in the order that docs/guides/deployments.md defines."""
        if not self._has_rule and not other.is_of_main and any(self._is_on_main(run)):
            return False
        if run.rolls_back == name:
            return run.age < other.age
        if other.rolls_back == name and run.age < other.age:
            # The rollback rejects the commits that were deployed before it, whichever run has them.
            replaced = (replace(one, age=other.age) if one.commit == run.commit else one for one in other.replaced)
            is_replaced = any(self._is_older(run, one, name) for one in replaced)
            return is_replaced or run.commit == other.commit or not self.has_pauses
        if run.commit != other.commit and run.commit in self._forge.ancestors_of(other.commit):
            return True
        return run.age < other.age and other.commit not in self._forge.ancestors_of(run.commit)[1:]

    def _count(self, run: RunModel, name: str) -> None:
        last = self.current.get(name, run)
        kinds = {
            "deployed": True,
            "deployed again by its run": name in self.current and last.id == run.id,
            f"deployed by {run.event}": True,
            "deployed by a rollback": run.rolls_back == name,
            "deployed after a newer run": run.age < last.age,
            "deployed sideways": not run.rolls_back and last.commit not in self._forge.ancestors_of(run.commit),
        }
        self._reached.update(kind for kind, holds in kinds.items() if holds)
