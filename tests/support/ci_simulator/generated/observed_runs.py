"""Models the runs of a history, and interprets each with the reference interpreter."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache

from tests.support.ci_simulator.generated.program import StepInputs
from tests.support.ci_simulator.generated.reference import JobResult, ReferenceRun, RunRequest

Steps = tuple[StepInputs, ...]


@dataclass
class ObservedRun:
    """A run, with the events that its request does not determine: skips, failed attempts and cancellations."""

    id: str
    title: str
    request: RunRequest
    commit: str = ""
    ref: str = ""
    is_untrusted: bool = False
    is_cancelled_by_user: bool = False
    rolls_back: str = ""  # the environment, for a rollback and for its retries
    target: ObservedRun | None = None  # the run that a rollback repeats; not set for its retries
    earlier: ObservedRun | None = None  # set for a rollback, and for its retries
    kept: frozenset[str] = frozenset()  # the tasks and jobs that a retry keeps
    state: str = ""  # once it has ended
    skipped: frozenset[str] = frozenset()  # by `paths`
    omitted: frozenset[str] = frozenset()  # deployments before the one that a rollback repeats
    forced: dict[str, str] = field(default_factory=dict)
    unsteady: set[str] = field(default_factory=set)  # jobs with a failed attempt or step
    executed: set[str] = field(default_factory=set)  # jobs that an agent has started

    @property
    def group(self) -> str:
        """Return the run's concurrency group. Untrusted runs have separate groups, which are not checked."""
        return (
            ""
            if self.is_untrusted or self.rolls_back
            else self.request.pipeline.group.replace("{{ .git.ref }}", self.ref)
        )

    def reference(self, *, is_dated: bool = True, has_skips: bool = True) -> ReferenceRun:
        """Interpret the run, optionally without its date, or without the skips by `paths`."""
        request = self.request if is_dated else replace(self.request, date="")
        earlier = self.earlier.reference(is_dated=is_dated).jobs if self.earlier else {}
        kept = frozenset((name, job if name in self.kept else None) for name, job in earlier.items())
        skipped = self.omitted | self.skipped if has_skips else self.omitted
        return interpret(request, skipped, frozenset(self.forced.items()), kept)

    def files_of(self, job: str) -> object:
        """Identify a job together with its checkout."""
        checkout = self.request.checkout_of(self.request.pipeline.task_of(job), job.partition(":")[2].partition(",")[0])
        return self.request.pipeline.stem, job, sorted(checkout.items())

    def __str__(self) -> str:
        return f"{self.title} ({self.request.event or 'after'} {self.ref} {self.request.date})"


@lru_cache(maxsize=256)
def interpret(
    request: RunRequest,
    skipped: frozenset[str] = frozenset(),
    forced: frozenset[tuple[str, str]] = frozenset(),
    kept: frozenset[tuple[str, JobResult | None]] = frozenset(),
) -> ReferenceRun:
    return ReferenceRun(request, skipped, dict(forced), dict(kept))
