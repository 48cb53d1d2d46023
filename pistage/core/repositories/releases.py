"""Reads the history of an environment as a series of releases: which were rolled back, and which is the previous one.

Deployments belong to the same release if their tasks received the same contents.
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
    release: int = 0  # the `age` of its first deployment, or a later number
    contents: str = ""  # a digest of what it receives apart from its checkout, a dot, and a digest of everything
    watched_contents: str = ""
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
        return "." in self.contents and self.contents.partition(".")[0] == other.contents.partition(".")[0]


def since_retirement(history: Sequence[OrderedDeployment]) -> tuple[OrderedDeployment, ...]:
    """Return the deployments in `history`, latest first, that no retirement has removed. Retirements are left out."""
    recent = takewhile(lambda one: not (one.is_retirement and one.has_succeeded), history)
    return tuple(one for one in recent if not one.is_retirement)


def rolled_back(history: Sequence[OrderedDeployment]) -> dict[int, OrderedDeployment]:
    """Map each release that was rolled back or reverted, and has not been deployed since, to its last deployment.

    `history` lists the started deployments, latest first. A rollback rejects the releases that its task deployed after
    the rollback's target. If there are none, it rejects those of other tasks, since the task may have been renamed.

    Any other return to an earlier release rejects those in between. The return to a rejected release spares the
    releases from before it, so that undoing a revert does not reject what the revert had restored.
    """
    found: dict[int, OrderedDeployment] = {}
    ordinary: list[OrderedDeployment] = []
    for one in reversed(history):
        was_rejected = found.pop(one.release, None) is not None
        target = max((index for index, old in enumerate(ordinary) if old.release == one.release), default=-1)
        if one.is_rollback:
            later = ordinary[target + 1 :] if target >= 0 else [old for old in ordinary if old.age > one.release]
            found |= {old.release: old for old in [old for old in later if old.has_task_of(one)] or later}
            continue
        if target >= 0:
            spared = {old.release for old in ordinary[:target] if was_rejected}
            found |= {old.release: old for old in ordinary[target + 1 :] if old.release not in spared}
        ordinary.append(one)
    return found


def previous_release(history: Sequence[OrderedDeployment]) -> OrderedDeployment | None:
    """Return the deployment that a rollback repeats by default, or None.

    That is the last good release that differs from the current one and was neither rolled back nor reverted. For
    example, after the releases A, B and C, one rollback restores B and a second one restores A. A rollback or revert
    that did not succeed is repeated.

    `history` must have the deployments of one part of the environment. Releases of the current task are preferred to
    those that the part had under an earlier name.
    """
    if not (history := since_retirement(history)):
        return None
    current = history[0]
    successes = [one for one in history if one.has_succeeded]
    if current.is_rollback and not current.has_succeeded:
        return next((one for one in successes if one.release == current.release), None)
    excluded = set(rolled_back(history))
    is_revert = bool(excluded - rolled_back(history[1:]).keys())
    if current.has_succeeded or not is_revert:
        excluded.add(current.release)
    good = (one for one in successes if not one.is_untested)
    earlier = [one for one in good if one.release not in excluded and one.is_protected >= current.is_protected]
    of_other_commits = (one for one in earlier if not one.commit or one.commit != current.commit)
    return next((one for one in earlier if one.has_task_of(current)), None) or next(of_other_commits, None)
