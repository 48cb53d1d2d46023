"""The reuse oracle: derives each task's product, and which results may be reused, from a history's commits and
events.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass, field, replace

from tests.support.ci_simulator.builds import DURATIONS_S, ArtifactModel, BuildCommit, Inputs, Product
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.stores import SimBlocks, SimSessions
from tests.support.raft_simulator.violation import Violation

_OFFERED = "offered by "  # prefixes the run of a result that `main` may accept after a merge
Job = tuple[str, str]  # the id of a run, and the name of a task or a matrix job


@dataclass(frozen=True)
class BuildRun:
    id: str
    title: str
    ref: str
    commit: BuildCommit
    kind: str  # its event, "retry" or "fresh"
    is_untrusted: bool
    is_in_doubt: bool  # created while its repository was unconfirmed

    @property
    def changes_results(self) -> bool:
        return not (self.is_untrusted or self.is_in_doubt)

    @property
    def may_reuse(self) -> bool:
        return self.kind not in {"retry", "fresh", "schedule"} and not self.is_in_doubt

    def __str__(self) -> str:
        return f"{self.title} ({self.kind}, {self.ref})"


@dataclass(frozen=True)
class Made:
    """The product of the job `home`. It can be reused until the time `until`."""

    home: Job
    product: Product
    bundle: str
    image: str
    until: int


@dataclass(frozen=True)
class Reading:
    """The facts about a due task at the time when the leader read its reuse key."""

    job: Job
    inputs: Inputs
    found: tuple[Made, ...]  # the results that it may reuse
    sound: tuple[Made, ...]  # those whose blocks exist and whose image is current
    is_git_down: bool
    may_lack_key: bool
    image: str


@dataclass
class Ledger:
    """The part of the ground truth that a restore rolls back."""

    results: dict[tuple[str, Inputs], Made] = field(default_factory=dict)  # by ref
    # For jobs that ran, were reused, or were carried over by a retry.
    made: dict[Job, Made] = field(default_factory=dict)
    keyed: set[Job] = field(default_factory=set)
    hits: dict[Job, int] = field(default_factory=dict)  # time of each hit
    failed: set[str] = field(default_factory=set)  # runs with a failed attempt, or with patterns that went unchecked
    debugged: set[str] = field(default_factory=set)
    dropped: set[str] = field(default_factory=set)  # runs without logs, or that were removed
    removed: set[Job] = field(default_factory=set)  # jobs whose artifacts were removed

    def copied(self) -> Ledger:
        return Ledger(**{name: copy(value) for name, value in vars(self).items()})


class ResultOracle:
    """Checks reuse.

    It trusts Pistage only for the existing runs and refs, and for whether a run is untrusted or in doubt.
    """

    def __init__(
        self, blocks: SimBlocks, sessions: SimSessions, reached: Counter[str], was_merged: Callable[[str, str], bool]
    ) -> None:
        self._was_merged = was_merged
        self._blocks, self._sessions, self._reached = blocks, sessions, reached
        self.runs: dict[str, BuildRun] = {}
        self.ledger = Ledger()
        self._refs: set[str] = set()
        self._retried: dict[str, str] = {}  # the run that each retry repeats
        self._fates: dict[Inputs, str] = {}  # what last invalidated each result, for the coverage counters

    def inputs_of(self, job: Job) -> Inputs:
        run_id, name = job
        return self.runs[run_id].commit.inputs_of(name, lambda one: self.ledger.made[run_id, one].product)

    def lacks_files(self, job: Job) -> bool:
        """Return whether an artifact that the job needs may be gone."""
        commit = self.runs[job[0]].commit
        made = (self.ledger.made[job[0], one] for one in commit.makers_for(commit.file.task_of(job[1])))
        return any(self._may_be_gone(one) or not self._blocks.is_whole(one.bundle) for one in made)

    # --- what happens ------------------------------------------------------------------------------------------------

    def note_refs(self, refs: set[str]) -> None:
        self._refs = refs
        self._forget("its ref was deleted", lambda ref, _, __: ref not in refs and not ref.startswith(_OFFERED))

    def note_retry(self, run_id: str, retry_of: str, kept: Iterable[str]) -> None:
        ledger, self._retried[run_id] = self.ledger, retry_of
        for name in (one for one in kept if (retry_of, one) in ledger.made):
            ledger.made[run_id, name] = ledger.made[retry_of, name]
            self._reached["hit kept by a retry"] += (retry_of, name) in ledger.hits
        ledger.debugged |= {run_id} if kept and retry_of in ledger.debugged else set()

    def note_shell(self, run_id: str) -> None:
        self.ledger.debugged.add(run_id)
        self._forget("a shell", lambda _, __, made: made.home[0] == run_id)

    def note_success(self, job: Job, product: Product, bundle: str, *, at: int) -> None:
        ledger, run = self.ledger, self.runs[job[0]]
        until = at + 1_000 * DURATIONS_S[run.commit.file.task_of(job[1]).lasts]
        ledger.made[job] = made = Made(job, product, bundle, self._sessions.image, until)
        if self._is_dated(run.id):  # its key has a date, and runs with a date reuse nothing
            return
        if job in ledger.keyed and run.changes_results and run.id not in ledger.debugged and run.ref in self._refs:
            ledger.results[run.ref, self.inputs_of(job)] = made
            if run.ref != MAIN and run.kind != "manual" and run.commit.file.task_of(job[1]).is_check:
                ledger.results[_OFFERED + run.id, self.inputs_of(job)] = made
            self._fates.pop(self.inputs_of(job), None)

    def note_failure(self, job: Job) -> None:
        self.ledger.failed.add(job[0])
        if job in self.ledger.keyed and not self.runs[job[0]].is_untrusted:
            failed = self.inputs_of(job)
            same = (failed.pipeline, failed.name, failed.files)
            self._forget("a failure", lambda _, one, __: (one.pipeline, one.name, one.files) == same)

    def note_removed_artifact(self, home: Job) -> None:
        self.ledger.removed.add(home)
        self._forget("a removed artifact", lambda _, __, made: made.home == home)

    def note_removed_results(self, pipeline: str, task: str) -> None:
        self._forget("cache rm", lambda _, one, __: (one.pipeline, one.name.partition(":")[0]) == (pipeline, task))

    def note_restore(self, backup: Ledger) -> None:
        self.ledger = backup.copied()
        self._forget("a restore", lambda *_: True)

    def _forget(self, fate: str, is_ended: Callable[[str, Inputs, Made], bool]) -> None:
        results = self.ledger.results
        for ref, inputs in [key for key, made in results.items() if is_ended(*key, made)]:
            del results[ref, inputs]
            self._fates[inputs] = fate

    # --- hits and misses ---------------------------------------------------------------------------------------------

    def read(self, job: Job, *, at: int, is_git_down: bool) -> Reading:
        inputs = self.inputs_of(job)
        found = self._reusable(self.runs[job[0]], inputs, at)
        whole = (one for one in found if not one.bundle or self._blocks.is_whole(one.bundle))
        sound = tuple(one for one in whole if one.image == self._sessions.image)
        may_lack_key = is_git_down or self.lacks_files(job)
        return Reading(job, inputs, found, sound, is_git_down, may_lack_key, self._sessions.image)

    def check_hit(self, reading: Reading, source_id: str, *, at: int) -> None:
        job, run, source = reading.job, self.runs[reading.job[0]], self.runs[source_id]
        offer = self.ledger.results.get((_OFFERED + source_id, reading.inputs))
        if offer and run.ref == MAIN and not run.is_untrusted and self._was_merged(source.ref, source.commit.id):
            self.ledger.results[MAIN, reading.inputs] = offer
            reading = replace(reading, sound=(offer,) if offer.image == reading.image else ())
            self._reached["hit after a merge"] += 1
        made = next((one for one in self._reusable(run, reading.inputs, at) if one.home[0] == source_id), None)
        if made is None:
            theirs, fresh = self.ledger.made.get((source_id, job[1])), run.commit.fresh[job[1]]
            is_stale = theirs is None or theirs.product != fresh
            raise Violation("fresh" if is_stale else "source", f"{job[1]} of {run} may not reuse {source}")
        if made not in reading.sound:
            invariant = "whole" if made.image == self._sessions.image else "source"
            raise Violation(invariant, f"{job[1]} of {run} reuses {source}, whose blocks or image are gone")
        self.ledger.made[job], self.ledger.hits[job] = made, at
        self._count_hit(run, source, reading.inputs)

    def check_failed_lookup(self, reading: Reading, failure: str) -> None:
        """Check a job that fails before it starts, which is right only if its patterns could not be checked."""
        run_id, name = reading.job
        if not (reading.is_git_down and "could not be checked for stale patterns" in failure):
            raise Violation("fresh", f"{name} of {self.runs[run_id]} fails without an attempt: {failure}")
        self.ledger.failed.add(run_id)

    def check_miss(self, reading: Reading, reason: str, *, has_key: bool, at: int) -> None:
        """Check a miss.

        The leader tries only one result, so a miss is wrong only if all candidates are intact and still stored.
        """
        job, run = reading.job, self.runs[reading.job[0]]
        stays = set(reading.found) <= set(self._reusable(run, reading.inputs, at))
        is_due = bool(reading.found) and reading.found == reading.sound and stays
        if is_due if has_key else not reading.may_lack_key:
            raise Violation("hit", f"{job[1]} of {run} is not reused: {reason}")
        self.ledger.keyed |= {job} if has_key else set()
        self._reached["miss"] += 1
        if cause := self._cause_of_miss(run, reading, stays=stays) if has_key else "no key":
            self._reached[f"miss by {cause}"] += 1

    def _reusable(self, run: BuildRun, inputs: Inputs, at: int) -> tuple[Made, ...]:
        """Return the results that a run may reuse. Only older runs count, and ids sort by age."""
        found = (self.ledger.results.get((ref, inputs)) for ref in dict.fromkeys((run.ref, MAIN)))
        return tuple(one for one in found if one and one.until > at and one.home[0] < run.id and run.may_reuse)

    def _count_hit(self, run: BuildRun, source: BuildRun, inputs: Inputs) -> None:
        task, made = run.commit.file.task_of(inputs.name), self.ledger.made
        makers = run.commit.makers_for(task)
        kinds = {
            "": True,
            f" in a {run.kind}": True,
            " in an untrusted run": run.is_untrusted,
            " from main": run.ref != source.ref,
            " of a matrix job": task.values,
            " with paths": task.has_paths,
            " behind an output": task.output_of,
            " behind a rebuild": any(made[run.id, one].bundle != made[source.id, one].bundle for one in makers),
        }
        self._reached.update(f"hit{kind}" for kind, is_so in kinds.items() if is_so)

    def _cause_of_miss(self, run: BuildRun, reading: Reading, *, stays: bool) -> str:
        """Return why inputs that passed before run again, or "" for new inputs."""
        refs = {ref for ref, inputs in self.ledger.results if inputs == reading.inputs and not ref.startswith(_OFFERED)}
        if not run.may_reuse:
            return "" if not refs else "doubt" if run.is_in_doubt else run.kind
        if reading.found:
            is_moved = any(one.image != self._sessions.image for one in reading.found)
            return "a late decision" if not stays else "an image" if is_moved else "a lost block"
        if readable := [self.ledger.results[ref, reading.inputs] for ref in refs & {run.ref, MAIN}]:
            return "expiry" if any(one.home[0] < run.id for one in readable) else "its age"
        return "its ref" if refs else self._fates.get(reading.inputs, "")

    # --- what runs get and show --------------------------------------------------------------------------------------

    def check_assignment(self, job: Job, script: str, env: dict[str, str], bundles: dict[str, str]) -> None:
        """Check that an assignment has the expected inputs. `bundles` is keyed by directory."""
        artifacts = tuple(sorted((place, self._blocks.artifacts[one]) for place, one in bundles.items()))
        wanted = self.inputs_of(job)
        if (given := replace(wanted, script=script, env=tuple(sorted(env.items())), artifacts=artifacts)) != wanted:
            raise Violation("fresh", f"{job[1]} of {self.runs[job[0]]} gets {given}, not {wanted}")

    def check_success(self, job: Job, output: str, artifact: ArtifactModel | None) -> None:
        """Check a job that Pistage shows as succeeded with this output and artifact."""
        run, made = self.runs[job[0]], self.ledger.made.get(job)
        wanted = made and made.product if run.id in self.ledger.debugged else run.commit.fresh[job[1]]
        is_same = wanted is not None and output == (None if run.commit.file.task_of(job[1]).is_check else wanted.output)
        if made is None or wanted is None or not is_same or artifact not in {None, wanted.artifact}:
            raise Violation("fresh", f"{job[1]} of {run} has succeeded with {output!r} and {artifact}, not {wanted}")
        if artifact != wanted.artifact and not self._may_be_gone(made):
            raise Violation("whole", f"{job[1]} of {run} lacks its artifact")
        self._reached["compared with a fresh run"] += 1

    def check_verdict(self, run_id: str, state: str, passed: set[str]) -> None:
        """Check a run's final state. `passed` has the successful jobs and the tasks that `paths` skipped."""
        run = self.runs[run_id]
        if state == "failed" and run_id not in self.ledger.failed:
            raise Violation("fresh", f"{run} has failed, but none of its attempts")
        for name in run.commit.fresh if state == "succeeded" else ():
            task = run.commit.file.task_of(name)
            if name not in passed and not (task.has_paths and task.name in passed):
                raise Violation("fresh", f"{run} has succeeded without {name}")

    def check_drop(self, run_id: str) -> None:
        """Record and check that the run's logs and artifacts were deleted."""
        ledger = self.ledger
        ledger.dropped.add(run_id)
        self._forget("retention", lambda _, __, made: made.home[0] == run_id)
        for job in ledger.hits:
            if ledger.made[job].home[0] == run_id and job[0] not in ledger.dropped:
                raise Violation("whole", f"{self.runs[run_id]} is dropped, but {self.runs[job[0]]} reuses {job[1]}")

    def check_expiry(self, home: Job, *, at: int) -> None:
        """Check that retention may remove an artifact with `keep`."""
        keep_ms = 1_000 * DURATIONS_S[self.runs[home[0]].commit.file.task_of(home[1]).keep]
        for job, hit_at in self.ledger.hits.items():
            if self.ledger.made[job].home == home and at < hit_at + keep_ms:
                raise Violation("whole", f"the artifact of {job[1]} in {self.runs[job[0]]} expires before its time")
        self._reached["artifact expired"] += 1

    def _is_dated(self, run_id: str) -> bool:
        return self.runs[run_id].kind == "schedule" or (
            run_id in self._retried and self._is_dated(self._retried[run_id])
        )

    def _may_be_gone(self, made: Made) -> bool:
        return made.home in self.ledger.removed or made.home[0] in self.ledger.dropped
