"""A history of generated pipelines with `split`, whose verdicts and reports are compared with an unsplit run."""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.plans.splits import Rerun
from pistage.core.reports import CoverageReport, ReportError, summary_of
from pistage.core.splitting.timings import ShareTimings
from pistage.master.splitting.resolver import SplitResolver
from pistage.master.state.queries import artifact_queries
from tests.support.ci_simulator.generated import generator
from tests.support.ci_simulator.generated.agent import SimAttempt
from tests.support.ci_simulator.generated.observed_runs import ObservedRun
from tests.support.ci_simulator.generated.world import GeneratingWorld
from tests.support.ci_simulator.stores import new_digests
from tests.support.ci_simulator.world import TaskRow
from tests.support.raft_simulator.violation import Violation

_TESTS = ("test_first", "test_second")  # of each file
_LOST = Result(state=State.LOST, failure=FailureClass.LOST, reason="the agent was lost")
_JOBS = """
SELECT job.name, job.state, job.reuse_state, COALESCE(job.kept_from, job.run_id) AS source, task.state AS task_state
FROM task AS job JOIN task USING (run_id) WHERE run_id = ? AND task.name = ? AND job.leg_of = task.position
"""


@dataclass
class _Job:
    """What the agent has seen of a job in one run."""

    files: tuple[str, ...] = ()
    passed: dict[str, str] = field(default_factory=dict)  # the content of each file whose tests have all passed


class SplittingWorld(GeneratingWorld):
    """The first step of a task with `split` runs its share like pytest, and has pytest's report."""

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, directory, generator.generate_splitting_contents)
        self.people.edit = generator.edit_splitting_contents
        self._follower = generator.with_splits(self._follower, self._rng)
        self._jobs: dict[tuple[str, str], _Job] = {}  # by run and name
        self._reports: dict[str, bytes] = {}  # by attempt

    def _actions(self) -> dict[Callable[[], object], float]:
        return super()._actions() | {self.push_main: 3, self.retry: 6}

    async def work(self) -> bool:
        leader: Any = self.leader
        has_split = await SplitResolver(leader, new_digests(self.forge, self._blocks)).resolve_due()
        return await super().work() or has_split

    def _note_command(self, command: c.Command) -> None:
        super()._note_command(command)
        if isinstance(command, c.ResolveTasks) and self.forge.is_api_down:  # the files could not be listed
            for one in (one for one in command.resolutions if "files of the commit are unknown" in (one.failure or "")):
                sql = "SELECT name FROM task WHERE run_id = ? AND position = ?"
                self.oracle.runs[one.run_id].unsteady.add(self.leader.rows(sql, one.run_id, one.position)[0][0])

    # --- the agent ---------------------------------------------------------------------------------------------------

    async def _accept(self, task: TaskRow) -> None:
        await super()._accept(task)
        assign = self._assigned[task["attempt_id"]]
        if assign.task.split is None or assign.task.split.share is None:
            return
        job, files = self._jobs.setdefault((task["run_id"], task["name"]), _Job()), assign.task.split.share.files
        if not files or job.files not in {(), files} or assign.rerun:
            raise Violation("share", f"{task['name']} gets {files} and {assign.rerun} after {job}")
        job.files, job.passed = files, {}

    async def _finish(self, task: sqlite3.Row) -> None:
        assign = self._assigned[task["attempt_id"]]
        may_be_lost = assign.task.split and assign.number <= assign.task.retry.limits.get(FailureClass.LOST, 0)
        if may_be_lost and not task["cancel_reason"] and self._rng.random() < 0.05:
            self.leader.apply(c.RecordEvents(events=(c.Finished(**self._about(task), result=_LOST),)))
            self.reached["attempt lost"] += 1
        else:
            await super()._finish(task)

    def _failing_step(self, task: sqlite3.Row, assigned: Task) -> str:
        if assigned.split is not None and not self._run_tests(self._assigned[task["attempt_id"]]):
            return assigned.first_step().id
        return super()._failing_step(task, assigned)

    def _run_tests(self, assign: wire.Assign) -> bool:
        """Run the files of an attempt, store its report, and return whether the runner exits with 0."""
        assert assign.git is not None
        rng, job = self._rng, self._jobs[assign.run_id, assign.task.name]
        texts = self.forge.commits[assign.git.commit].contents.texts()
        files = job.files
        is_last = assign.number > assign.task.retry.limits.get(FailureClass.FAILURE, 0)
        luck = 1 if self._is_calm and is_last else rng.choice((1, 0.6))
        stops_early, is_truncated = (luck < 1 and rng.random() < 0.2 for _ in range(2))
        cases, failures = [], set()
        for done, path in enumerate(files, 1):
            module, time_s = path.removesuffix(".py").replace("/", "."), rng.random() + 5 * ("slowly" in texts[path])
            fails = texts[path] == "fails" or rng.random() > luck
            job.passed = {**job.passed, path: "" if fails else texts[path]}
            for name, result in zip(_TESTS, ("", "<failure/>" * fails), strict=True):
                cases.append(f'<testcase classname="{module}" name="{name}" time="{time_s}">{result}</testcase>')
            failures |= {f"{module}: {_TESTS[-1]}"} if fails else set()
            if fails and stops_early and done < len(files):
                self.reached["runner stopped early"] += 1
                break
        ending = "" if is_truncated else "</testsuite>"
        written = cases[: len(cases) - (is_truncated and rng.random() < 0.5)]
        self._reports[assign.attempt_id] = f'<testsuite name="pytest" time="1">{"".join(written)}{ending}'.encode()
        self.reached["report truncated"] += is_truncated
        return not failures

    def _with_reports(self, finished: c.Finished, attempt: SimAttempt) -> c.Finished:
        assign = self._assigned[finished.attempt_id]
        if (split := assign.task.split) is None or assign.task.reports is None:
            return finished
        results = ShareTimings(split)
        reader, results.tests.is_incomplete = results.tests.reader(), True
        with suppress(ReportError):
            reader.feed(self._reports[finished.attempt_id])
            reader.close()
            results.tests.is_incomplete = False
        has_passed = finished.result.state is State.SUCCEEDED
        share = results.conclude(has_passed=has_passed)
        if not has_passed:  # as an agent of 0.5.0 would; no later attempt may get it
            share = replace(share, rerun=Rerun(failed=(0,), counts=()))
        reports = summary_of(results.tests, CoverageReport(), share=results.share)
        return replace(finished, share=share, reports=reports)

    # --- the comparison with an unsplit run --------------------------------------------------------------------------

    async def _check_run(self, run: ObservedRun, state: str) -> None:
        await super()._check_run(run, state)
        async with self.leader.snapshot() as snapshot:
            reports = {one["task"]: one["summary"] for one in await artifact_queries.test_reports(snapshot, run.id)}
        for task in (one for one in run.request.pipeline.tasks if one.split_jobs):
            assert run.request.contents is not None
            files = {path: text for part in task.reads for path, text in run.request.contents.tests_in(part).items()}
            combinations: dict[str, list[sqlite3.Row]] = {}
            for row in self.leader.rows(_JOBS, run.id, task.name):
                combinations.setdefault(row["name"][:-1], []).append(row)
            for rows in combinations.values():
                ran = [row for row in rows if row["state"] != "skipped"]
                if run.rolls_back and rows[0]["task_state"] == "skipped":
                    continue  # the task has no verdict, although the rollback keeps those of its jobs that have passed
                if ran and all(row["state"] == "succeeded" for row in ran):
                    self._check_pass(run, ran, files)
                    self._check_reports(run, [reports[row["name"]] for row in ran if task.has_reports], len(files))

    def _check_pass(self, run: ObservedRun, rows: list[sqlite3.Row], files: dict[str, str]) -> None:
        jobs = [self._jobs[row["source"], row["name"]] for row in rows]
        if Counter(path for job in jobs for path in job.files) != Counter(list(files)):
            raise Violation("share", f"{run} passes with {[job.files for job in jobs]}, and has {list(files)}")
        if {path: text for job in jobs for path, text in job.passed.items()} != files:
            raise Violation("unsplit", f"{rows[0]['name']} of {run} passes with {jobs}, and has {files}")
        self.reached["split compared"] += 1
        self.reached["split with hits and misses"] += {row["reuse_state"] for row in rows} == {"hit", "miss"}
        self.reached["split with kept jobs"] += len({row["source"] for row in rows if not row["reuse_state"]}) > 1

    def _check_reports(self, run: ObservedRun, reports: list[Any], files: int) -> None:
        if not reports or any(one["tests"].get("is_incomplete") for one in reports):
            return
        if sum(one["tests"]["passed"] for one in reports) != len(_TESTS) * files:
            raise Violation("report", f"{run} has {files} files, but shows {json.dumps(reports)}")
