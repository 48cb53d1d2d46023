"""The plan of a remote run before its tree is uploaded, and whether the runs of one command have tested anything."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

from pistage.cli.local.packed_history import MergeBase
from pistage.cli.run_follower import has_done_work
from pistage.core import codec
from pistage.core.plans.git import Checkout, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.plans.withheld import may_hide_tests
from pistage.value import Frozen

if TYPE_CHECKING:
    from pistage.client import Run


class RemotePreview(Frozen):
    """What the plan of one pipeline file shows while `paths` and `changed` skip nothing yet."""

    tasks: tuple[Task, ...]
    withheld: Sequence[Mapping[str, Any]]
    must_run_steps: bool
    is_refused: bool
    base: MergeBase | None

    @classmethod
    def of(cls, plan: Mapping[str, Any]) -> Self:
        git = codec.from_plain(GitFacts, plan["git"])
        base = git.remote.base_commit if git.remote else ""
        return cls(
            tasks=tuple(codec.from_plain(list[Task], plan["tasks"])),
            withheld=plan.get("withheld") or (),
            must_run_steps=bool(plan.get("must_run_steps")),
            is_refused=bool(plan.get("refusal")),
            base=MergeBase(branch=git.base_branch, commit=base) if base else None,
        )

    @property
    def checkouts(self) -> set[Checkout]:
        return {task.checkout for task in self.tasks if task.checkout is not None}

    @property
    def is_idle(self) -> bool:
        """Return whether the file needs no run: it would do nothing, and only because it is a remote run."""
        return self.must_run_steps and not self.has_work

    @property
    def has_work(self) -> bool:
        """Return whether a run of the file would do anything, if only to fail."""
        return self.is_refused or any(map(_may_act, self.tasks))

    @property
    def idle_reason(self) -> str:
        """Return why the first withheld task of an idle file is skipped, or else its first task."""
        withheld = {one["task"] for one in self.withheld}
        skipped = [job for task in self.tasks for job in (task, *task.variants) if job.skip_reason is not None]
        first = min(skipped, key=lambda task: task.name not in withheld, default=None)
        return "no task would run" + (f" ({first.name}: {first.skip_reason})" if first else "")

    @property
    def has_steps(self) -> bool:
        """Return whether a step would run, if `paths` and `changed` let it."""
        jobs = (job for task in self.tasks for job in _unskipped_jobs(task))
        return any(step.skip_reason is None for job in jobs for step in job.steps())


def has_tested_nothing(runs: Sequence[Run], previews: Sequence[RemotePreview]) -> bool:
    """Return whether a command must fail although its `runs` have succeeded. `previews` has all its files.

    The masters apply the same rule to a single run. An edit that `paths` or `changed` find irrelevant needs no test.
    """
    if any(map(has_done_work, runs)) or not any(preview.must_run_steps for preview in previews):
        return False
    if any(may_hide_tests(one["need"]) for preview in previews for one in preview.withheld):
        return True
    return not any(preview.has_steps for preview in previews)


def _may_act(task: Task) -> bool:
    """Return whether a task may run, wait or fail. A call does nothing by itself."""
    return any(job.call is None or job.refusal for job in _unskipped_jobs(task))


def _unskipped_jobs(task: Task) -> list[Task]:
    return [] if task.skip_reason is not None else [job for job in task.variants or [task] if job.skip_reason is None]
