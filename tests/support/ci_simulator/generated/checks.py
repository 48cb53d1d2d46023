"""Compares what Pistage assigns, skips, reuses and deploys with the reference interpreter."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from tests.support.ci_simulator.contents import FileModel
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.forge import SimForge
from tests.support.ci_simulator.generated.observed_runs import ObservedRun, Steps, interpret
from tests.support.ci_simulator.generated.reference import JobResult, RunRequest
from tests.support.ci_simulator.generated.releases import ReleaseOracle
from tests.support.ci_simulator.oracle import HeadModel, Oracle
from tests.support.raft_simulator.violation import Violation


@dataclass(frozen=True)
class ReusableResult:
    """A success of a job that no later failure contradicts."""

    files: object
    steps: Steps
    image: str


class PipelineOracle(Oracle):
    """The oracle for generated pipelines.

    It trusts Pistage only for which runs exist or are untrusted, and which tasks were cancelled.
    """

    def __init__(self, forge: SimForge) -> None:
        super().__init__(forge)
        self.runs: dict[str, ObservedRun] = {}
        self._proofs: set[tuple[str, Steps, bool]] = set()  # a job that has passed, and whether it was untrusted
        self._results: dict[tuple[str, str], ReusableResult] = {}  # by run and job
        self._environments: dict[str, dict[str, Steps | None]] = {}  # by job; None after an incomplete deployment
        self.releases = ReleaseOracle(self.reached)

    # --- skips and hits ----------------------------------------------------------------------------------------------

    def check_skips(self, run: ObservedRun) -> None:
        """Check the tasks that `paths` skips in a new run."""
        fresh = interpret(run.request)
        for name, job in (
            one for one in fresh.jobs.items() if {one[0].partition(sign)[0] for sign in ":,"} & run.skipped
        ):
            if not {(name, job.steps, False), (name, job.steps, run.is_untrusted)} & self._proofs:
                raise Violation("skip", f"{run} skips {name}, which has never passed with {job.steps}")
            task = run.request.pipeline.task_of(name)
            self.reached["skip of one matrix job"] += task.name not in run.skipped
            self.reached.update(["skip", *["skip behind a supplier"] * bool(task.artifacts_of or task.stamp_of)])

    def check_hit(self, run: ObservedRun, job: str, source: ObservedRun, image: str) -> None:
        wanted, result = self._wanted(run, job), self._results.get((source.id, job))
        task = run.request.pipeline.task_of(job)
        is_accepted = not (task.has_artifact or task.has_outputs) and self._forge.was_merged(source.ref, source.commit)
        if source.is_untrusted or not (source.ref in {run.ref, MAIN} or is_accepted):
            raise Violation("hit", f"{job} of {run} reuses {source}, which it must not read")
        if result is None:
            raise Violation("failure", f"{job} of {run} reuses {source}, but has failed with the same files")
        if (result.steps, result.image) != (wanted.steps, image):
            raise Violation("hit", f"{job} of {run} needs {wanted.steps} in image {image}, but reuses {result}")
        self._note_proof(run, job)
        self.reached.update(["hit", *["hit in a follower"] * (not run.commit)])

    # --- attempts ----------------------------------------------------------------------------------------------------

    def check_inputs(self, run: ObservedRun, job: str, steps: Steps) -> None:
        """Check what the steps of a new attempt read, provided that none is flaky."""
        wanted, task = self._wanted(run, job), run.request.pipeline.task_of(job)
        if steps != wanted.steps or [one.cache_key for one in steps] != [one.cache_key for one in wanted.steps]:
            raise Violation("inputs", f"{job} of {run} gets {steps}, not {wanted.steps}")
        unskipped = run.reference(has_skips=False).jobs.get(job, wanted)
        if lacking := dict(unskipped.steps[0].artifacts).keys() - dict(steps[0].artifacts):
            raise Violation("files", f"{job} of {run} lacks the artifacts of {lacking}; skipped: {run.skipped}")
        run.executed.add(job)
        self.reached["inputs compared"] += 1
        self.reached["date in a reusable task"] += bool(run.request.date and task.reuse and "--dated" in task.options)

    def check_first_step(self, run: ObservedRun, job: str) -> None:
        """Check an attempt that starts its first step. From then on, a deployment has changed its environment."""
        if (task := run.request.pipeline.task_of(job)).deploys:
            self.releases.check_start(run, job)
            jobs = self._environments.setdefault(task.deploys, {})
            if task.name != next(iter(jobs), "").partition(":")[0]:
                jobs.clear()
            jobs[job] = None

    def check_limits(self, run: ObservedRun, job: str, running: Iterable[tuple[str, str]]) -> None:
        """Check a new attempt against the other `running` ones, each given by its run and job."""
        pipeline, others = run.request.pipeline, [(self.runs[run_id], name) for run_id, name in running]
        task = pipeline.task_of(job)
        siblings = [name for other, name in others if other is run and pipeline.task_of(name) is task]
        if 0 < task.max_parallel <= len(siblings):
            raise Violation("concurrency", f"{job} of {run} starts while {siblings} run")
        for other, name in others:
            is_shared = other is run or not (run.is_untrusted or other.is_untrusted)
            if is_shared and task.lock and task.lock == other.request.pipeline.task_of(name).lock:
                raise Violation("concurrency", f"{job} of {run} starts while {name} of {other} has its lock")
            if other is not run and run.group and other.group == run.group:
                raise Violation("concurrency", f"{job} of {run} starts while {other} runs")

    def check_cache(self, run: ObservedRun, key: str, source: ObservedRun, stored_key: str) -> None:
        is_readable = source.ref in {run.ref, MAIN} and run.is_untrusted >= source.is_untrusted
        if stored_key != key or not is_readable or source.request.pipeline.stem != run.request.pipeline.stem:
            raise Violation("cache", f"{run} asks for the cache {key}, and gets {stored_key} of {source}")
        self.reached["cache restored"] += 1

    def note_failure(self, run: ObservedRun, job: str) -> None:
        """Record a failed attempt, or a failed step in an attempt that succeeds."""
        run.unsteady.add(job)
        if not run.is_untrusted:
            files, count = run.files_of(job), len(self._results)
            self._results = {key: one for key, one in self._results.items() if one.files != files}
            self.reached["result ended by a failure"] += count - len(self._results)

    def note_success(self, run: ObservedRun, job: str, steps: Steps, image: str) -> None:
        pipeline = run.request.pipeline
        task, undated = pipeline.task_of(job), self._note_proof(run, job)
        if task.reuse and job not in run.unsteady:
            self._results[run.id, job] = ReusableResult(run.files_of(job), steps, image)
        if task.deploys:
            self._environments[task.deploys][job] = undated
        self.releases.check_pass(run, job)

    def _note_proof(self, run: ObservedRun, job: str) -> Steps:
        """Record a pass for `paths`, which ignores the date, and return the inputs without it."""
        steps = run.reference(is_dated=False).jobs[job].steps
        self._proofs.add((job, steps, run.is_untrusted))
        return steps

    def _wanted(self, run: ObservedRun, job: str) -> JobResult:
        if (wanted := run.reference().jobs.get(job)) is None:
            raise Violation("results", f"{job} of {run} starts, but not in the reference; forced: {run.forced}")
        return wanted

    # --- finished runs -----------------------------------------------------------------------------------------------

    def check_run(self, run: ObservedRun, state: str, jobs: Mapping[str, tuple[str, object, str | None]]) -> None:
        """Check a finished run. `jobs` has the state, outputs and artifact of each job that succeeded or failed."""
        reference, pipeline = run.reference(), run.request.pipeline
        run.state, wanted = state, {}
        # A rollback may skip a matrix, but keep those of its jobs that have passed.
        earlier = run.earlier.reference().jobs if run.earlier else {}
        kept = {name: job for name, job in earlier.items() if name in run.kept and name.partition(":")[0] in run.forced}
        for name, job in (kept | dict(reference.jobs)).items():
            task, has_passed = pipeline.task_of(name), job.state == "succeeded"
            outputs = job.outputs if has_passed and task.has_outputs else {}
            wanted[name] = (job.state, outputs, job.artifact if has_passed and task.has_artifact else None)
        is_cancelled = state == "cancelled" or "cancelled" in run.forced.values()
        for name in sorted(jobs.keys() if is_cancelled else jobs.keys() | wanted.keys()):
            if jobs.get(name) != wanted.get(name):
                raise Violation("results", f"{name} of {run} ends as {jobs.get(name)}, not {wanted.get(name)}")
        if state != "cancelled" and (state == "failed") != bool(reference.failures):
            raise Violation("results", f"{run} has {state}, and the reference fails in {reference.failures}")
        self.reached[f"run {state}"] += 1
        self.releases.check_whole(run, {name for name, state in run.forced.items() if state == "cancelled"})
        if state == "succeeded":
            self.releases.check_tested(run, {task.name for task in pipeline.tasks})

    def _unproven(self, head: HeadModel, file: FileModel) -> str:
        """Return a job that fails in a fresh run. A flaky supplier with `may_fail` can excuse it on this commit."""
        contents: Any = self._forge.commits[head.commit].contents
        branch = head.occasion.name if head.occasion.event == "push" else ""
        request = RunRequest(contents.files[0], contents, head.occasion.event, branch)
        failures: list[str] = []
        for forced in ({}, *(run.forced for run in self.runs.values() if run.commit == head.commit)):
            excused = frozenset(one for one in forced.items() if request.pipeline.task_of(one[0]).may_fail)
            failures = [one for one in interpret(request, forced=excused).failures if not file.is_behind_gate(one)]
            failures = [one for one in failures if (head.commit, one.partition(":")[0]) not in self.superseded]
            if not failures:
                return ""
        return failures[0]

    # --- deployments -------------------------------------------------------------------------------------------------

    def check_deployed(self, request: RunRequest, run: ObservedRun | None) -> None:
        """Check the environments after a push to main has succeeded, or after `paths` has skipped its file.

        A skipped deployment must have what a run without flakiness deploys, even if its supplier was flaky here.
        """
        steady = interpret(run.request if run else request)
        fresh = run.reference(has_skips=False) if run else steady
        actual = run.reference().jobs if run else {}
        for task in (one for one in request.pipeline.tasks if one.deploys):
            for name, job in fresh.jobs_of(task.name).items():
                deployed = self._environments.get(task.deploys, {}).get(name)
                # A deployment that runs gets the default outputs of skipped tasks.
                wanted = actual.get(name) or steady.jobs.get(name, job)
                if wanted.state == "succeeded" and deployed != wanted.steps:
                    raise Violation("deployed", f"after {run}, {task.deploys} has {deployed}, not {wanted.steps}")
                self.reached["environment compared" + " after a skip" * (name not in actual)] += 1

    def check_success(self, run: ObservedRun, task: str) -> None:
        """Check a deployment that its environment's history lists as succeeded."""
        states = {name: job.state for name, job in run.reference().jobs_of(task).items()}
        if set(states.values()) != {"succeeded"}:
            raise Violation("deployed", f"{run} is listed as deployed, but its jobs have ended as {states}")
