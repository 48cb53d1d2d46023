"""The incident oracle: derives what each repository must have deployed, and the color of each check."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from pistage.core.repositories.statuses import StatusState
from tests.support.ci_simulator.incidents.services import DEPLOYS, TESTS, ServiceContents
from tests.support.raft_simulator.violation import Violation


@dataclass(eq=False)
class IncidentRun:
    """A run, with what the agent and the people have done to it."""

    id: str
    repository: str
    commit: str
    contents: ServiceContents
    is_rollback: bool = False
    passed: set[str] = field(default_factory=set)  # its own tasks, and those that it has kept
    has_failed: bool = False
    is_cancelled: bool = False  # by a person, also through a rollback that cancels its tests
    is_overdue: bool = False

    @property
    def is_disturbed(self) -> bool:
        return self.has_failed or self.is_cancelled or self.is_overdue

    def __str__(self) -> str:
        return f"{'the rollback to ' * self.is_rollback}{self.contents.version!r} ({self.commit[:7]})"


class IncidentOracle:
    """Knows the steps that have started in production, and the tests that have begun."""

    def __init__(self, reached: Counter[str]) -> None:
        self._reached = reached
        self.runs: dict[str, IncidentRun] = {}
        self.deployed: defaultdict[str, list[IncidentRun]] = defaultdict(list)  # in production, by repository
        self.testing: dict[tuple[str, str], IncidentRun] = {}  # by run id and task
        self._undone: set[str] = set()  # versions

    def check_target(self, named: str, target: IncidentRun) -> None:
        """Check the run that Pistage has chosen for a rollback. `named` is a repository or ""."""
        if target.repository != named and (named or len([one for one in self.deployed.values() if one]) > 1):
            raise Violation("named", f"the rollback of {named or 'no named repository'} restores {target}")
        current, version = self.deployed[target.repository][-1], target.contents.version
        if version in self._undone or (version == current.contents.version and "ship" in current.passed):
            raise Violation("reverted", f"a rollback from {current} chooses {target}")
        self._reached["rollback after a revert"] += not current.is_rollback and self._is_repeated(current)

    def note_rollback(self, repository: str) -> None:
        """Record that a rollback may cancel the tests of its repository in production."""
        for (_, task), run in self.testing.items():
            run.is_cancelled |= TESTS[task] == DEPLOYS["ship"] and run.repository == repository

    def check_start(self, run: IncidentRun, task: str) -> None:
        """Check the first step of a deployment."""
        for (_, test), other in self.testing.items():
            is_shared = task == "ship" or other.repository == run.repository
            if TESTS[test] == DEPLOYS[task] and is_shared:
                raise Violation("soak", f"{run} is deployed to {DEPLOYS[task]} during the {test} of {other}")
        if task == "ship":
            self._note_release(run)

    def _note_release(self, run: IncidentRun) -> None:
        """Record a deployment. A return to a version undoes those since its last ordinary deployment."""
        history, version = self.deployed[run.repository], run.contents.version
        versions = [one.contents.version for one in history if not one.is_rollback]
        if version in versions:
            last = max(at for at, one in enumerate(versions) if one == version)
            restored = versions[:last] if version in self._undone else []
            self._undone |= set(versions[last + 1 :]).difference(restored)
        self._undone.discard(version)
        order = list(self.runs.values())
        self._reached["fix after a later rollback"] += any(
            one.is_rollback and order.index(one) > order.index(run) for one in history[-1:]
        )
        self._reached["rollback" if run.is_rollback else "deployment"] += 1
        history.append(run)

    def _is_repeated(self, run: IncidentRun) -> bool:
        history = self.deployed[run.repository]
        return any(one.contents == run.contents and one.commit != run.commit for one in history)

    def check_test_end(self, run: IncidentRun, task: str, state: str) -> None:
        """Check a test that had begun, and has ended."""
        del self.testing[run.id, task]
        if state == "cancelled" and not run.is_cancelled:
            raise Violation("soak", f"the {task} of {run} was cancelled after it had begun")
        self._reached["test passed"] += state == "succeeded"

    def check_stop(self, run: IncidentRun, task: str) -> None:
        """Check a deployment that its agent is told to stop after a step has started."""
        if not run.is_cancelled:
            raise Violation("whole", f"{task} of {run} is stopped while it deploys")

    def runs_of(self, commit: str) -> list[IncidentRun]:
        return [one for one in self.runs.values() if one.commit == commit and not one.is_rollback]

    def is_due(self, head: IncidentRun) -> bool:
        """Return whether the newest commit of a repository is good, and has neither been deployed nor rolled back."""
        history = self.deployed[head.repository]
        own = [at for at, one in enumerate(history) if one.commit == head.commit]
        is_settled = own and any(one.is_rollback or "ship" in one.passed for one in history[own[0] :])
        return head.contents.is_good and not is_settled

    def check_newest(self, head: IncidentRun) -> None:
        history = self.deployed[head.repository]
        if self.is_due(head):
            raise Violation("newest", f"{head} is not deployed; production has {history[-1] if history else 'nothing'}")
        if any(one.commit == head.commit for one in history) and not history[-1].is_rollback:
            if history[-1].commit != head.commit:
                raise Violation("newest", f"{history[-1]} has replaced {head}")
            self._reached["newest deployed"] += 1

    def check_statuses(self, commit: str, states: Mapping[str, StatusState]) -> None:
        """Check the statuses of a commit, once nothing runs and the provider has received everything."""
        runs = self.runs_of(commit)
        for context, state in states.items():
            if state in {StatusState.PENDING, StatusState.RUNNING}:
                raise Violation("pending", f"{context} of {runs[-1]} is {state}")
            self._reached["deployment status cancelled"] += context != "Pistage/ci" and state is StatusState.CANCELLED
        self._check_color(runs, is_green=states["Pistage/ci"] is StatusState.SUCCESS)

    def _check_color(self, runs: Sequence[IncidentRun], *, is_green: bool) -> None:
        run = runs[-1]
        unrun = [name for name in run.contents.tasks if name not in run.passed]
        is_only_superseded = unrun == ["ship"] or (run.contents.is_gated and unrun[:1] == ["ship"])
        if is_green and unrun and not is_only_superseded:
            raise Violation("green", f"{run} is green without {unrun}")
        if not is_green and (is_only_superseded or not unrun) and not any(one.is_disturbed for one in runs):
            raise Violation("red", f"{run} is red, although it was only not deployed")
        self._reached["green without its deployment"] += is_green and bool(unrun)
