"""The release oracle: tracks what agents have deployed, which tests passed against it, and what was rolled back."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from pistage.core.reasons import Reason
from tests.support.ci_simulator.generated.models import GeneratedTask
from tests.support.ci_simulator.generated.observed_runs import ObservedRun, Steps
from tests.support.raft_simulator.violation import Violation


@dataclass(frozen=True)
class ReleaseModel:
    """Everything that a deploying task receives. `files` is its checkout, or the commit id if it has no inputs."""

    task: GeneratedTask
    mode: str
    jobs: tuple[tuple[str, Steps], ...]
    files: tuple[tuple[str, str], ...]
    action: str  # the version of the action in its definition, even if the calling step is skipped


@dataclass(eq=False)
class DeploymentModel:
    """A deployment that has started a step. `effect` is what its steps read, without the date."""

    run: ObservedRun
    release: ReleaseModel
    effect: tuple[tuple[str, Steps], ...]
    finished: set[str] = field(default_factory=set)  # the jobs that have passed

    @property
    def is_complete(self) -> bool:
        return len(self.finished) == len(self.effect)


@dataclass
class EnvironmentModel:
    history: list[DeploymentModel] = field(default_factory=list)
    rejected: list[DeploymentModel] = field(default_factory=list)  # rolled back, and not deployed since
    is_frozen: bool = False
    exempt: set[str] = field(default_factory=set)  # runs that were deploying when the freeze began

    @property
    def current(self) -> DeploymentModel | None:
        return self.history[-1] if self.history else None


class ReleaseOracle:
    """Checks deployments and their tests, from the steps that agents start and finish."""

    def __init__(self, reached: Counter[str]) -> None:
        self._reached = reached
        self.environments: defaultdict[str, EnvironmentModel] = defaultdict(EnvironmentModel)
        #: By run and task: the deployment that it made, or the earlier one that stands in for a kept or skipped task.
        self._deployments: defaultdict[str, dict[str, DeploymentModel]] = defaultdict(dict)
        self._proofs: set[object] = set()  # a test job, and the effect of the deployment that it passed against

    def note_run(self, run: ObservedRun, retry_of: ObservedRun | None) -> None:
        """Record the earlier deployments on which a new run relies."""
        for task in (one for one in run.request.pipeline.tasks if one.deploys):
            if retry_of is None:
                earlier = self.environments[task.deploys].current if task.name in run.skipped else None
            else:
                is_kept = task.name in run.kept | run.skipped
                earlier = self._deployments[retry_of.id].get(task.name) if is_kept else None
            if earlier is not None:
                self._deployments[run.id][task.name] = earlier

    def check_rollback(self, target: ObservedRun, task: GeneratedTask) -> None:
        """Check the run that Pistage has chosen for a rollback while no deployment was about to start."""
        environment, wanted = self.environments[task.deploys], self._deployments[target.id][task.name].release
        if (current := environment.current) and current.is_complete and current.release == wanted:
            raise Violation("rollback", f"{task.deploys} has {current.run}, and {target} has the same release")
        if any(one.release == wanted for one in environment.rejected):
            raise Violation("rollback", f"the release of {target} was rolled back, and a rollback returns to it")
        for _, own, test in self._tested_by(target, set(target.request.pipeline.tests_of(task.name))):
            for job, result in target.reference().jobs_of(test).items():
                is_bad = result.state == "failed" and not target.request.pipeline.task_of(test).may_fail
                if is_bad and own.release is wanted and (job, own.effect) not in self._proofs:
                    raise Violation("rollback", f"{job} has not passed against {target}, and a rollback returns to it")
        self._reached["rollback past the same release"] += any(
            one.release == environment.history[-1].release for one in environment.history[-2:-1]
        )

    def check_start(self, run: ObservedRun, job: str) -> None:
        """Check a job of a deployment when it starts a step."""
        task = run.request.pipeline.task_of(job)
        environment = self.environments[task.deploys]
        if task.name in self._deployments[run.id]:
            if environment.current is not self._deployments[run.id][task.name]:
                raise Violation("deployed", f"{job} of {run} starts after another deployment to {task.deploys}")
            return
        new = DeploymentModel(run, _release_of(run, task), _jobs_of(run, task, is_dated=False))
        if run.rolls_back == task.deploys:
            self._roll_back(environment, new)
        else:
            self._check_allowed(environment, new)
            self.check_tested(run, run.request.pipeline.upstream_of(task.name), is_promotion=True)
        environment.rejected = [one for one in environment.rejected if one.release != new.release]
        environment.history.append(new)
        self._deployments[run.id][task.name] = new
        self._reached["deployment"] += 1

    def _roll_back(self, environment: EnvironmentModel, new: DeploymentModel) -> None:
        run, name = new.run, new.release.task.name
        if run.target is not None and self._deployments[run.target.id][name].release.jobs != new.release.jobs:
            raise Violation("rollback", f"{run} deploys other contents than {run.target}, which it repeats")
        if (current := environment.current) and current.release.task.name == name and current.effect != new.effect:
            environment.rejected.append(current)
        self._reached["rollback in a frozen environment"] += environment.is_frozen

    def _check_allowed(self, environment: EnvironmentModel, new: DeploymentModel) -> None:
        run, task = new.run, new.release.task
        if environment.is_frozen and run.id not in environment.exempt:
            raise Violation("frozen", f"{task.name} of {run} starts while {task.deploys} is frozen")

    def check_pass(self, run: ObservedRun, job: str) -> None:
        """Check that a job has passed against the deployments that it tests, and record that."""
        pipeline = run.request.pipeline
        if (task := pipeline.task_of(job)).deploys:
            self._deployments[run.id][task.name].finished.add(job)
        for name, own, _ in self._tested_by(run, {task.name}):
            current = self.environments[pipeline.task_of(name).deploys].history[-1]
            if current is not own and (own.run is run or current.effect != own.effect):
                raise Violation("tested", f"{job} of {run} passes against {current.run}, not {own.run}")
            self._proofs.add((job, current.effect))
            kind = "own" if own.run is run else "skipped" if name in run.skipped else "kept"
            self._reached[f"test of its {kind} deployment"] += 1

    def check_tested(self, run: ObservedRun, tasks: set[str], *, is_promotion: bool = False) -> None:
        """Check the tests among `tasks`, when a later deployment or the run's success relies on them."""
        for _, own, test in self._tested_by(run, tasks):
            jobs = run.reference(has_skips=test not in run.skipped).jobs_of(test)
            for job in (job for job, result in jobs.items() if result.state == "succeeded"):
                if own.run is run and job not in run.executed:
                    raise Violation("tested", f"{job} of {run} is reused or skipped, although its deployment ran")
                if (job, own.effect) not in self._proofs:
                    raise Violation("tested", f"{run} relies on {job}, which has not passed against {own.run}")
                self._reached["test before a promotion"] += is_promotion

    def _tested_by(self, run: ObservedRun, tasks: set[str]) -> Iterator[tuple[str, DeploymentModel, str]]:
        """Yield each deploying task and its deployment with each of its tests. A rollback tests only itself."""
        for name, own in self._deployments[run.id].items():
            if run.rolls_back in {"", own.release.task.deploys}:
                yield from ((name, own, test) for test in sorted(run.request.pipeline.tests_of(name) & tasks))

    def check_whole(self, run: ObservedRun, cancelled: set[str]) -> None:
        """Check that only a user, or the failure of another matrix job, has cancelled a deployment that had started."""
        for name, own in self._deployments[run.id].items():
            jobs = {job for job, _ in own.effect}
            if own.run is run and jobs & cancelled and not (run.is_cancelled_by_user or jobs & run.unsteady):
                raise Violation("whole", f"{name} of {run} was stopped while it was deploying")

    def check_superseded(self, run: ObservedRun, task: GeneratedTask, reason: Reason, *, was_ready: bool) -> None:
        """Check that a deployment which has started a step is why another one that was not ready is superseded."""
        history = self.environments[task.deploys].history
        has_slot = run.group or run.request.event == "schedule"  # the holder of the lock may be waiting for that slot
        if not (has_slot or was_ready) and not any(one.run.id == reason.fields["run_id"] for one in history):
            raise Violation("unstarted", f"{task.name} of {run} is {reason}, which has started no step")
        self._reached["superseded"] += 1

    def check_history(self, name: str, run_ids: list[str]) -> None:
        """Check the deployments that Pistage lists for an idle environment."""
        if run_ids != [one.run.id for one in self.environments[name].history]:
            raise Violation("unstarted", f"the history of {name} differs from the deployments that started a step")


def _release_of(run: ObservedRun, task: GeneratedTask) -> ReleaseModel:
    jobs, files = _jobs_of(run, task, is_dated=True), tuple(run.request.checkout_of(task).items())
    if not (files or task.stamp_of or any(step.artifacts for _, steps in jobs for step in steps)):
        files = (("commit", run.commit),)
    has_mode = not all(step.calls_action for step in task.steps)  # an action has only its own parameters
    action = run.request.contents.tool * any(step.calls_action for step in task.steps)
    return ReleaseModel(task, run.request.mode * has_mode, jobs, files, action)


def _jobs_of(run: ObservedRun, task: GeneratedTask, *, is_dated: bool) -> tuple[tuple[str, Steps], ...]:
    forced = {job: state for job, state in run.forced.items() if job != task.name}
    jobs = replace(run, forced=forced).reference(is_dated=is_dated).jobs_of(task.name)
    return tuple((job, result.steps) for job, result in sorted(jobs.items()))
