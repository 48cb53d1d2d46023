"""Reads the history of an environment as a series of releases: which were rolled back, and which is the previous one.

Deployments belong to the same release if their tasks received the same contents. Every `history` lists the started
deployments, latest first. The rules are in the section "Rollbacks" of `docs/reference/environments.md`.

A rollback is a requested repetition of an earlier release. A revert is an ordinary deployment whose contents equal an
earlier release. Both reject the releases in between: after A, B, C and A again, B and C are rejected until they are
deployed again.

A retirement is a deployment that shuts the environment down, such as a preview that is no longer needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from pistage.value import Frozen


class OrderedDeployment(Frozen):
    """A deployment, with the facts needed to order it among the deployments to the same environment.

    The field `age` increases with the creation time of the original run. Despite the name, a higher `age` therefore
    means a newer deployment.
    """

    title: str
    age: int
    is_rollback: bool = False
    is_protected: bool = False  # it is from the default branch, or the environment's rule allowed it
    repository: str | None = None
    commit: str = ""
    begun_at: int = 0
    ref: str = ""
    file: str = ""  # the name of its pipeline, without the repository
    task: str = ""
    release: int = 0  # identifies the release; it is at least the `age` of the release's first deployment
    # "INPUTS.ALL": a digest of what the task receives apart from its checkout, and a digest of everything it receives.
    contents: str = ""
    watched_contents: str = ""  # only leaders of 0.5.0 read this
    has_succeeded: bool = False
    run_id: str = ""
    position: int = 0
    is_retirement: bool = False
    is_untested: bool = False  # it has tests that have not passed

    def has_task_of(self, other: OrderedDeployment) -> bool:
        """Return whether the same task made both deployments. Different tasks may deploy different parts."""
        return (self.repository, self.file, self.task) == (other.repository, other.file, other.task)

    def has_inputs_of(self, other: OrderedDeployment) -> bool:
        """Return whether two releases are known to be equal, apart from their commits and checked-out files."""
        inputs, separator, _ = self.contents.partition(".")
        other_inputs, _, _ = other.contents.partition(".")
        are_inputs_known = bool(separator)
        return are_inputs_known and inputs == other_inputs


def previous_release(history: Sequence[OrderedDeployment]) -> OrderedDeployment | None:
    """Return the deployment that a rollback repeats by default, or None.

    That is the last good release that differs from the current one and was neither rolled back nor reverted. For
    example, after the releases A, B and C, one rollback restores B and a second one restores A. A rollback or revert
    that did not succeed is repeated. If the current deployment is protected, only protected ones are candidates.

    Several tasks may deploy different parts of an environment, such as a website and a database. `history` must have
    the deployments of only one part. It can still contain several tasks, if the part's task was renamed. Releases of
    the task that deployed last are then preferred.
    """
    history = since_retirement(history)
    if not history:
        return None
    current = history[0]
    successes = [one for one in history if one.has_succeeded]
    if current.is_rollback and not current.has_succeeded:
        return next((one for one in successes if one.release == current.release), None)
    excluded = _excluded_releases(history)
    good = [one for one in successes if not one.is_untested]
    candidates = [one for one in good if one.release not in excluded]
    if current.is_protected:
        candidates = [one for one in candidates if one.is_protected]
    return _preferred(candidates, current)


def rolled_back(history: Sequence[OrderedDeployment]) -> dict[int, OrderedDeployment]:
    """Map each release that was rolled back or reverted, and has not been deployed since, to its last deployment."""
    rejected: dict[int, OrderedDeployment] = {}
    earlier: list[OrderedDeployment] = []  # oldest first, without rollbacks
    for deployment in reversed(history):
        was_rejected = rejected.pop(deployment.release, None) is not None
        if deployment.is_rollback:
            undone = _undone_by_rollback(deployment, earlier)
        else:
            undone = _undone_by_revert(deployment, earlier, was_rejected=was_rejected)
            earlier.append(deployment)
        for one in undone:
            rejected[one.release] = one
    return rejected


def since_retirement(history: Sequence[OrderedDeployment]) -> tuple[OrderedDeployment, ...]:
    """Return the deployments since the last successful retirement, latest first. Other retirements are left out."""
    recent = takewhile(lambda one: not (one.is_retirement and one.has_succeeded), history)
    return tuple(one for one in recent if not one.is_retirement)


def _excluded_releases(history: Sequence[OrderedDeployment]) -> set[int]:
    """Return the releases that a rollback must not restore: the rejected releases and the current release.

    If the current deployment is a revert that has not succeeded, its release stays available, so that the rollback can
    repeat it. A revert is recognized by the fact that it rejects further releases.
    """
    current = history[0]
    rejected = set(rolled_back(history))
    rejected_before_current = set(rolled_back(history[1:]))
    rejected_by_current = rejected - rejected_before_current
    is_failed_revert = bool(rejected_by_current) and not current.has_succeeded
    return rejected if is_failed_revert else rejected | {current.release}


def _preferred(candidates: Sequence[OrderedDeployment], current: OrderedDeployment) -> OrderedDeployment | None:
    """Return the latest candidate that the task of `current` deployed.

    If there is none, return the latest candidate whose commit is unknown or differs from the commit of `current`.
    """
    for one in candidates:
        if one.has_task_of(current):
            return one
    for one in candidates:
        if not one.commit or one.commit != current.commit:
            return one
    return None


def _undone_by_rollback(rollback: OrderedDeployment, earlier: Sequence[OrderedDeployment]) -> list[OrderedDeployment]:
    """Return the deployments that a rollback rejects: those that its task made after the rollback's target.

    If there are none, it rejects those of other tasks, since the task may have been renamed.
    """
    later = _after_target(rollback, earlier)
    of_same_task = [one for one in later if one.has_task_of(rollback)]
    return of_same_task or later


def _after_target(rollback: OrderedDeployment, earlier: Sequence[OrderedDeployment]) -> list[OrderedDeployment]:
    """Return the deployments that followed the release which `rollback` restores. `earlier` is oldest first."""
    target = _last_index_of(rollback.release, earlier)
    if target is None:  # the history does not reach back that far
        # A release's id is on the same scale as `age`, so it stands in for the age of the missing deployment.
        return [one for one in earlier if one.age > rollback.release]
    return list(earlier[target + 1 :])


def _undone_by_revert(
    deployment: OrderedDeployment, earlier: Sequence[OrderedDeployment], *, was_rejected: bool
) -> list[OrderedDeployment]:
    """If a deployment returns to an earlier release, return the deployments in between.

    For example, in A, B, A the last deployment rejects B.

    `was_rejected` means that the deployment brings back a rejected release, as the last one does in A, B, A, B. The
    deployment in between is then A, but B is newer than A and does not revert it. Releases that were deployed before
    the earlier B are therefore spared.
    """
    target = _last_index_of(deployment.release, earlier)
    if target is None:
        return []
    spared = {one.release for one in earlier[:target]} if was_rejected else set()
    return [one for one in earlier[target + 1 :] if one.release not in spared]


def _last_index_of(release: int, deployments: Sequence[OrderedDeployment]) -> int | None:
    return max((index for index, one in enumerate(deployments) if one.release == release), default=None)
