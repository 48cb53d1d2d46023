"""The commit status oracle: derives the correct status of each commit from provider and agent events alone."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from pistage.core.plans.git import BRANCHES, TAGS
from pistage.core.repositories.statuses import CommitStatus, StatusState
from tests.support.ci_simulator.contents import FileModel, Occasion, TaskModel
from tests.support.ci_simulator.forge import SimForge
from tests.support.raft_simulator.violation import Violation

QUEUE = f"{BRANCHES}gh-readonly-queue/"


@dataclass(frozen=True)
class HeadModel:
    """A ref at a commit, and the event for which it must be tested."""

    ref: str
    commit: str
    occasion: Occasion

    def context_of(self, file: FileModel) -> str:
        return f"Pistage/{file.stem}" + (" (tag)" if self.occasion.event == "tag" else "")


class Oracle:
    """Checks commit statuses.

    A ref's commit is in `told` once Pistage has fully polled it; before that, no CI could report on it.
    """

    def __init__(self, forge: SimForge) -> None:
        self._forge = forge
        self._untouched = self._heads = self._heads_at_forge()  # refs that predate Pistage need no run
        self._first = self._untouched_in_backup = frozenset(self._heads)
        self.told: set[HeadModel] = set()
        self.superseded: set[tuple[str, str]] = set()  # deployments that a check may ignore, by commit and task
        self._passed: set[object] = set()
        self._asked: Counter[object] = Counter()
        self._started: defaultdict[object, set[str]] = defaultdict(set)
        self._branch_of: dict[str, str] = {}  # the branch of every pull request so far
        self.reached: Counter[str] = Counter()

    # --- what happens ------------------------------------------------------------------------------------------------

    def note_forge(self) -> None:
        """Record any changes at the Git provider."""
        before, self._heads = self._heads, self._heads_at_forge()
        self._branch_of |= {one.ref: BRANCHES + one.branch for one in self._forge.pulls.values()}
        for head in self._heads - before:
            was_there = any((one.ref, one.occasion) == (head.ref, head.occasion) for one in before)
            is_new_request = head.ref in self._branch_of and not was_there
            self._asked[head.ref if is_new_request else (head.ref, head.commit, head.occasion.event)] += 1
            for ref in (ref for ref, branch in self._branch_of.items() if branch == head.ref):
                is_open = any(one.ref == ref for one in self._heads)  # a lagging API lists closed pull requests
                self._asked[ref, head.commit, "pull_request"] += not is_open
        self.told &= self._heads

    def note_look(self) -> None:
        """Record that Pistage has polled and the provider's response was up to date."""
        self._untouched &= self._heads
        self.told = self._heads - self._untouched

    def note_restore(self) -> None:
        self.told = set()

    def note_backup(self) -> None:
        self._untouched_in_backup = frozenset(self._untouched)

    def note_forgotten_pushes(self, *, is_first_backup: bool) -> None:
        """Record that a ref needs no run if it is back at its first commit, and the backup knows of no other."""
        self._untouched = set(self._first if is_first_backup else self._untouched_in_backup)

    def note_start(self, run_id: str, head: tuple[str, str, str], file: str) -> None:
        """Record a task start in a run that is not a retry. `head` is its ref, commit and event."""
        self._started[head, file].add(run_id)
        if len(self._started[head, file]) > self._asked[head] + self._asked[head[0]]:
            raise Violation("twice", f"{file} has run {len(self._started[head, file])} times for {head}")

    def note_pass(self, commit: str, file: FileModel, task: TaskModel, leg: str) -> None:
        self._passed.add(self._proof(commit, file, task, leg))

    # --- checks ------------------------------------------------------------------------------------------------------

    def check_post(self, status: CommitStatus) -> None:
        """Check every commit that is green after this status."""
        pipeline = self._forge.pipeline_of(status.ref)
        for head, file in self._duties():
            is_affected = pipeline == self._forge.pipeline_of(head.ref) and (
                pipeline or status.context == head.context_of(file)
            )
            if head.commit == status.commit and is_affected:
                self._check_green(head, file)

    def check_at_rest(self, *, was_restored: bool) -> None:
        """Check the statuses once nothing runs, Pistage has seen every change and the provider has received every
        status.
        """
        for head, file in self._duties():
            self._check_green(head, file)
            states = self._forge.statuses.get((head.commit, self._forge.pipeline_of(head.ref)), {})
            state, is_tag = states.get(head.context_of(file)), head.occasion.event == "tag"
            may_lack = not is_tag and (file.has_paths or self._forge.commits[head.commit].skips_ci)
            is_open = state in {StatusState.PENDING, StatusState.RUNNING} and not (is_tag and was_restored)
            if is_open or (state is None and not may_lack):
                raise Violation("final", f"{file.path} is {state} for {head}")
            self.reached[f"final {state}"] += 1

    def check_shown(self, ref: str, commit: str) -> None:
        """Check a ref that Pistage shows as succeeded. A merge queue commit is tested for two events."""
        for head, file in self._duties():
            if (head.ref, head.commit) == (ref, commit) and (task := self._unproven(head, file)):
                raise Violation("shown", f"{head} is shown as succeeded, but {file.path} {task} has not passed")
        self.reached["shown succeeded"] += 1

    def check_failure(self, ref: str, commit: str, task: str, *, is_shown: bool) -> None:
        """Check, when idle, that a ref is not green if a task behind an approval failed and has not passed since."""
        for head, file in self._duties():
            if (head.ref, head.commit) == (ref, commit):
                if is_shown or self._forge.is_green(commit, ref, head.context_of(file)):
                    raise Violation("gate", f"{head} is green, but {file.path} {task} has failed")
                self.reached["failure behind a gate"] += 1

    def _check_green(self, head: HeadModel, file: FileModel) -> None:
        if self._forge.is_green(head.commit, head.ref, head.context_of(file)):
            if task := self._unproven(head, file):
                raise Violation(
                    "green", f"{head} is green at {self._forge.kind}, but {file.path} {task} has not passed"
                )
            self.reached["green"] += 1

    def _duties(self) -> Iterator[tuple[HeadModel, FileModel]]:
        for head in sorted(self.told, key=repr):
            files = self._forge.commits[head.commit].contents.files
            yield from ((head, file) for file in files if file.is_asked(head.occasion))

    def _unproven(self, head: HeadModel, file: FileModel) -> str:
        for task in (task for task in file.tasks if task.applies(head.occasion) and not file.is_behind_gate(task.name)):
            if (head.commit, task.name) in self.superseded:
                continue
            if not all(self._proof(head.commit, file, task, leg) in self._passed for leg in task.legs):
                return task.name
        return ""

    def _proof(self, commit: str, file: FileModel, task: TaskModel, leg: str) -> object:
        """Return the key of the required evidence. A task that cannot be skipped must have passed on this exact
        commit.
        """
        may_be_skipped = task.has_paths or file.has_paths or task.after_output_of
        return file.stem, task, leg, self._forge.commits[commit].contents.read_by(task) if may_be_skipped else commit

    def _heads_at_forge(self) -> set[HeadModel]:
        forge, heads = self._forge, set()
        for ref, commit in forge.refs.items():
            if ref.startswith(BRANCHES):
                heads.add(HeadModel(ref, commit, Occasion("push", ref.removeprefix(BRANCHES))))
            if ref.startswith(QUEUE):
                heads.add(HeadModel(ref, commit, Occasion("pull_request", ref.removeprefix(QUEUE).split("/")[0])))
            if ref.startswith(TAGS):
                heads.add(HeadModel(ref, commit, Occasion("tag", ref.removeprefix(TAGS))))
        for one in forge.pulls.values():
            heads.add(HeadModel(one.ref, forge.head_of(one), Occasion("pull_request", one.base, one.is_draft)))
        return heads
