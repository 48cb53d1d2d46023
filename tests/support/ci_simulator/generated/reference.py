"""The reference interpreter: runs a pipeline from scratch as the manual describes it. It imports nothing of Pistage."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any

from tests.support.ci_simulator.generated import program
from tests.support.ci_simulator.generated.models import (
    DEFAULT_OUTPUTS,
    GeneratedContents,
    GeneratedPipeline,
    GeneratedTask,
)
from tests.support.ci_simulator.generated.program import StepInputs


@dataclass(frozen=True)
class RunRequest:
    """The request that started a run. A pipeline outside the repository has no `contents`."""

    pipeline: GeneratedPipeline
    contents: GeneratedContents | None
    event: str = ""
    branch: str = ""
    mode: str = "quick"
    date: str = ""
    has_caches: bool = True  # a schedule that is run with a user's parameters has none
    is_fork: bool = False

    def holds(self, condition: str) -> bool:
        """Evaluate a condition that is known before the run starts."""
        return {
            "push": self.event == "push",
            "pull request": self.event == "pull_request",
            "main": self.branch == "main",
            "push to main": (self.event, self.branch) == ("push", "main"),
            "deploys": self.event == "pull_request" and not self.is_fork,
            "retires": self.event == "pull_request_closed",
            "strict": self.mode == "strict",
            "not strict": self.mode != "strict",
        }.get(condition, True)

    def checkout_of(self, task: GeneratedTask, value: str = "") -> dict[str, str]:
        """Return the files that a task, or its matrix job with this value, gets."""
        texts = self.contents.texts() if self.contents and task.has_checkout else {}
        return {
            path: text
            for path, text in texts.items()
            if task.reuse != "paths" or path.split("/")[0] in task.directories_of(value)
        }


@dataclass(frozen=True)
class JobResult:
    """The final state of a task or matrix job, and the inputs of its steps."""

    state: str
    steps: tuple[StepInputs, ...] = ()

    @property
    def artifact(self) -> str:
        return program.build(self.steps)

    @property
    def outputs(self) -> dict[str, Any]:
        return program.outputs_of(self.steps) if self.state == "succeeded" else DEFAULT_OUTPUTS


@dataclass
class ReferenceRun:
    """The results of a run. With only a `request` it is a fresh run, in which nothing is skipped, reused or flaky.

    Tasks and matrix jobs in `skipped` are omitted as if their condition were false. Jobs in `forced` end in the given
    state.
    `kept` has the jobs of the run that a rollback repeats: their results, or None for those that run again.
    """

    request: RunRequest
    skipped: frozenset[str] = frozenset()
    forced: dict[str, str] = field(default_factory=dict)
    kept: dict[str, JobResult | None] = field(default_factory=dict)
    jobs: dict[str, JobResult] = field(default_factory=dict, init=False)  # only those that start
    #: By task, what its dependents see: "ok", "failed" or "cancelled".
    outcomes: dict[str, str] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        for task in self.request.pipeline.tasks:
            kept = {name: job for name, job in self.kept.items() if name.partition(":")[0] == task.name}
            if kept and all(kept.values()):
                self.jobs |= {name: job for name, job in kept.items() if job}
                self.outcomes[task.name] = self._outcome_of(task)
            else:
                self.outcomes[task.name] = self._run_task(task)

    @property
    def failures(self) -> list[str]:
        """Return the jobs that fail the run."""
        failed = (name for name, job in self.jobs.items() if job.state == "failed")
        return [name for name in failed if not self.request.pipeline.task_of(name).may_fail]

    def jobs_of(self, task: str) -> dict[str, JobResult]:
        return {name: job for name, job in self.jobs.items() if name.partition(":")[0] == task}

    def _run_task(self, task: GeneratedTask) -> str:
        before = {self.outcomes[name] for name in task.all_needs}
        inherited = next((one for one in ("failed", "cancelled") if one in before), "ok")
        if self.forced.get(task.name) == "cancelled":
            return "cancelled"
        if task.name in self.skipped or not self.request.holds(task.preview or task.when):
            return inherited
        if task.when != "always" and inherited != ("failed" if task.when == "failure" else "ok"):
            return inherited
        if task.found_of and self._output(task.found_of, "found") != "yes":
            return "ok"
        values = self._output(task.shards_of, "shards") if task.shards_of else task.values or ("",)
        numbers = self._split_numbers(task) if task.split_jobs else [""]
        if values and not numbers:
            self.jobs[task.name] = JobResult("failed")
        for value, number in product(values, numbers):
            if f"{task.name}:{value}" in self.skipped:
                continue
            label = ",".join(filter(None, (value, number)))
            name, job = f"{task.name}:{label}" if label else task.name, self._run_job(task, value)
            job = self.kept.get(name) or job
            self.jobs[name] = JobResult(self.forced.get(name, job.state), job.steps)
        return self._outcome_of(task)

    def _split_numbers(self, task: GeneratedTask) -> list[str]:
        """Return the jobs of `split` that have a file, or none if the files cannot be divided.

        Which job fails because of a test file is `forced`; `SplittingWorld` checks that against an unsplit run.
        """
        counts = [len(self.request.contents.tests_in(part)) for part in task.reads if self.request.contents]
        if not all(counts) or self.forced.get(task.name) == "failed":
            return []
        return [str(at + 1) for at in range(min(task.split_jobs, sum(counts)))]

    def _outcome_of(self, task: GeneratedTask) -> str:
        states = {job.state for job in self.jobs_of(task.name).values()}
        if "failed" in states and not task.may_fail:
            return "failed"
        return "cancelled" if "cancelled" in states else "ok"

    def _run_job(self, task: GeneratedTask, value: str) -> JobResult:
        request, has_failed, steps = self.request, False, []
        env = {program.DATE: request.date, program.MODE: request.mode, program.MATRIX: value, "FLAG": task.flag}
        env |= {"DAY": request.date} if task.has_day else {}
        env |= {"STAMP": self._output(task.stamp_of, "stamp")} if task.stamp_of else {}
        jobs = {name: job for supplier in task.artifacts_of for name, job in self.jobs_of(supplier).items()}
        artifacts = {name.replace(":", "/"): job.artifact for name, job in jobs.items() if job.state == "succeeded"}
        checkout = request.checkout_of(task, value)
        for step in task.steps:
            if request.holds(step.when) and (step.when == "always" or has_failed == (step.when == "failure")):
                script, variables = task.arguments_of(step), env
                if step.calls_action and request.contents:  # an action has only its own parameters
                    script, variables = f"{script} {request.contents.tool}", env | {program.MODE: ""}
                image = "docker:29-dind" if task.is_build(step) else task.image or "alpine"
                image, pull = ("", "") if task.is_publish(step) else (image, task.pull)
                inputs = program.read_inputs(script, variables, checkout, artifacts, image=image)
                key = f"tools-{value}" if step.has_cache and request.has_caches else ""
                steps.append(replace(inputs, pull=pull, cache_key=key))
                has_failed |= not (steps[-1].passes or step.may_fail)
        return JobResult("failed" if has_failed else "succeeded", tuple(steps))

    def _output(self, task: str, name: str) -> Any:
        return self.jobs.get(task, JobResult("skipped")).outputs[name]
