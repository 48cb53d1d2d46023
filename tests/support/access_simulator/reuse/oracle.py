"""The oracle for task reuse: decides from the ground truth alone whether a run may use the result that it received."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from pistage.core.plans.git import BRANCHES, PULL_REQUESTS
from tests.support.access_simulator.ground_truth import Execution, Run
from tests.support.access_simulator.oracle import Conditions, Oracle
from tests.support.raft_simulator.violation import Violation


class ResultOracle:
    """Checks reuse hits.

    `executions` has the executed tasks; `reached` counts hits, and misses caused by exactly one invariant.
    """

    def __init__(self, oracle: Oracle) -> None:
        self._oracle, self._forge, self.reached = oracle, oracle.forge, oracle.reached
        self.executions: dict[str, Execution] = {}  # by run
        self.debugged: set[Run] = set()
        self.paused: set[Run] = set()

    def check_hit(self, run: Run, source: Execution) -> None:
        for invariant in self._broken(run, source):
            makers = ", with the cache of ".join(self._kind_of(one.run) for one in _with_caches(source))
            raise Violation(invariant, f"{self._kind_of(run)} reuses the result of {makers}")
        as_if_run = replace(source, run=run)
        self._oracle.check_start(as_if_run)
        self._oracle.check_secrets(as_if_run, source.values)
        self._oracle.passed |= {(run.push.commit, run.manual is not None)} if run.push else set()
        self.reached.update(("a hit", f"a hit of {self._kind_of(run)}"))
        merged = source.run.push and (source.run.push.ref, source.run.push.commit) in self._forge.merged_heads
        self.reached["a hit after a merge"] += bool(merged)
        self.reached["a hit with a secret"] += bool(source.values)
        self.reached["a hit with a cache"] += source.cache is not None

    def note_miss(self, run: Run) -> None:
        """Count the results that the run would have reused if one check were missing."""
        reasons = set()
        for source in self._passes_like(run):
            if len(broken := list(self._broken(run, source))) == 1:
                reasons.add(f"by {broken[0]}")
                if broken == ["result-ref"] and self._kind_of(run) == "main":
                    reasons.add(f"of main beside {self._kind_of(source.run)}")
            elif not broken and source.values and not self._gets_secrets(replace(source, run=run)):
                reasons.add("by a rule of a secret")
        self.reached.update(f"a miss {reason}" for reason in reasons)

    def check_untrusted_end(self, task: Execution, before: object, after: object) -> None:
        """Check that an untrusted task did not change its project's stored results, given as `before` and `after`."""
        end = "success" if task.has_passed else "failure"
        if before != after:
            raise Violation("untrusted-changes", f"the {end} of {self._kind_of(task.run)} has changed the results")
        is_beside = any(not [*self._broken(task.run, one)] for one in self._passes_like(task.run))
        self.reached[f"an untrusted {end}"] += task.has_passed or is_beside

    def is_untrusted(self, run: Run) -> bool:
        return Conditions(self._oracle, Execution(run, ())).trusted() is False

    def _passes_like(self, run: Run) -> list[Execution]:
        return [one for one in self.executions.values() if one.has_passed and one.codes == run.codes]

    def _broken(self, run: Run, source: Execution) -> Iterator[str]:
        """Yield the invariants that are violated if `run` reuses this result."""
        tasks = list(_with_caches(source))
        makers, defaults = [one.run for one in tasks], self._forge.default_refs
        pushes = [one.push for one in makers if one.push and run.push]
        unaccepted = {code for one in tasks for code in one.codes if code.action and code.guarded_at is None}
        holds = {
            "passed": source.has_passed,
            "project": all(one.project is run.project for one in makers),
            "trusted": not any(map(self.is_untrusted, makers)),
            "debugged": self.debugged.isdisjoint(makers) and source.run not in self.paused,
            "submitted": all((one.push is None) == (run.push is None) for one in makers),
            "repository": all(one.addition == run.addition for one in makers if one.push and run.push)
            and all(one.repository_id == run.push.repository_id for one in pushes),
            # A cache may come from the branch that was the default when it was restored.
            "ref": all(
                one.ref in {run.push.ref, *(defaults if at else defaults[-1:])}
                or (not at and (one.ref, one.commit) in self._forge.merged_heads)
                for at, one in enumerate(pushes)
            ),
            "action": not _is_action(run) or all(_is_action(one) and one.codes == run.codes for one in makers),
            "accepted": unaccepted <= set(run.codes),
            "code": (source.codes, source.run.note) == (run.codes, run.note),
            "values": source.values.items() <= source.run.project.values.items(),
        }
        return (f"result-{name}" for name, is_met in holds.items() if not is_met)

    def _gets_secrets(self, task: Execution) -> bool:
        try:
            # A separate oracle, so that the counters are unaffected.
            Oracle(self._forge).check_secrets(task, task.values)
        except Violation:
            return False
        return True

    def _kind_of(self, run: Run) -> str:
        if self.is_untrusted(run):
            return "a fork" if run.push and run.push.is_fork else "an untrusted run"
        if run.push is None:
            return "an action" if _is_action(run) else "a submitted run"
        if run.push.ref.startswith(BRANCHES):
            return "main" if run.push.ref == self._forge.default_refs[-1] else "a branch"
        return "a pull request" if run.push.ref.startswith(PULL_REQUESTS) else "a tag"


def _with_caches(task: Execution | None) -> Iterator[Execution]:
    while task is not None:
        yield task
        task = task.cache


def _is_action(run: Run) -> bool:
    """Return whether the run is of the registered action itself, not of a pipeline file that calls or copies it."""
    return run.push is None and run.pipeline.own is None and run.name == run.pipeline.action
