"""Decides whether a deployment to an environment is allowed, and whether a newer deployment has superseded it."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final, Protocol

from pistage.core import limits
from pistage.core.commands import DeploymentVerdict
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.core.repositories.ref_rules import ref_options, ref_text
from pistage.errors import Code, PistageError
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase, OrderedDeployment
from pistage.value import replace

_UNTRUSTED: Final = "an untrusted run never deploys; deploy from a branch of the repository, or skip this with `when`"
_REMOVED: Final = "the repository of this run was removed; add it again, and push"
_UNKNOWN: Final = "Its commit may precede a deployment that was lost in a restore, or that is too old for the history."


class Ancestry(Protocol):
    """Read access to the commit history of one repository."""

    async def is_ancestor(self, commit: str, of: str) -> bool:
        """Return whether `commit` is an ancestor of the commit `of`, or equal to it.

        Raises PistageError if that cannot be determined, with the code `not_found` if the failure is permanent.
        """

    async def committed_at(self, commit: str) -> int:
        """Return the committer date in milliseconds UTC. Raises the same errors as `is_ancestor`."""


async def verdict_of(case: DeploymentCase, ancestry: Ancestry | None) -> DeploymentVerdict:
    """Decide whether a task may deploy to its environment now, or is rejected, is superseded by another deployment, or
    has to wait.

    `ancestry` is used to compare commits in the Git history. It is None for a run without a repository.
    """
    verdict = DeploymentVerdict(run_id=case.run_id, position=case.position, fence=case.fence)
    if case.is_untrusted or (case.repository_id is not None and ancestry is None):
        return replace(verdict, refusal=_UNTRUSTED if case.is_untrusted else _REMOVED)
    try:
        is_protected = bool(case.rule.repositories) or await _is_of_default_branch(case, ancestry)
        if refusal := _refusal_of(case, is_protected=is_protected):
            return replace(verdict, refusal=refusal)
        is_above_others = is_protected and not case.rule.repositories
        rivals = [one for one in await _as_named_now(case, ancestry) if one.is_protected or not is_above_others]
        why, doubt = await _superseded_by(case.own, rivals, ancestry)
        if why:
            return replace(verdict, superseded=f"superseded in {case.environment!r} by {why}")
        if not doubt and ancestry is not None and await _may_precede_unknown(case, rivals, ancestry):
            doubt = _UNKNOWN
    except PistageError as problem:
        text = f"waits until the history of its repository can be read, to compare commits: {problem}"
        return replace(verdict, problem=text[: limits.REASON_CHARS_MAX])
    return replace(verdict, is_protected=is_protected, doubt=doubt)


async def _is_of_default_branch(case: DeploymentCase, ancestry: Ancestry | None) -> bool:
    if ancestry is None or case.own.is_rollback:
        return case.own.is_protected  # a rollback inherits `is_protected` from the deployment that it repeats
    if case.ref.startswith(TAGS) and case.default_head is not None:
        return await ancestry.is_ancestor(case.own.commit, case.default_head)
    return case.ref == BRANCHES + case.default_branch


def _refusal_of(case: DeploymentCase, *, is_protected: bool) -> str:
    if case.rule.repositories:
        is_allowed, allowed = case.rule.allows(case.repository_id, case.ref), case.rule.text
    else:
        is_allowed = case.home is None or (is_protected and case.home == case.own.repository)
        allowed = f"the default branch of {case.home} and its tags"
    if is_allowed:
        return ""
    own = f"{ref_text(case.ref)} of {case.own.repository}" if case.repository_id else "a run without a repository"
    return (
        f"{own} may not deploy to {case.environment!r}, which is for {allowed}; deploy from there, or ask an admin"
        f" to allow it with {_allowing_command(case)}"
    )


def _allowing_command(case: DeploymentCase) -> str:
    """Return a `pistage environment set` command that would allow this run to deploy, for an error hint.

    That command replaces the environment's whole access rule. The suggestion therefore repeats the current rule, and
    adds the run's ref or repository.

    If the rule allows neither the ref nor the repository, the command is suggested without options and the admin has to
    choose. Adding both would allow every combination of the listed refs and repositories.
    """
    rule, own, more = case.rule, case.own.repository, []
    if case.repository_id in rule.repository_ids:
        more = ref_options(case.ref)
    elif own and rule.repository_ids and rule.allows(rule.repository_ids[0], case.ref):
        more = ["--repo", own]
    given = {"--repo": rule.repositories, "--branch": rule.branches, "--tag": rule.tags}
    options = shlex.join([*(word for flag, names in given.items() for one in names for word in (flag, one)), *more])
    return f"`pistage environment set {shlex.quote(case.environment)} {options}`" if more else "pistage environment set"


async def _as_named_now(case: DeploymentCase, ancestry: Ancestry | None) -> list[OrderedDeployment]:
    """Return an environment's started deployments, adjusted for renames of this run's repository.

    Deployments that were recorded under a former repository name get the current name, so that their commits can be
    compared with this run's commit. A name counts as a former name if the last commit deployed under that name is in
    the history of the repository's default branch.
    """
    own, same = case.own.repository, set()
    if ancestry is not None and case.default_head is not None:
        newest = {one.repository: one.commit for one in reversed(case.begun) if one.commit and one.repository != own}
        same = {name for name, commit in newest.items() if await ancestry.is_ancestor(commit, case.default_head)}
    return [replace(one, repository=own) if one.repository in same else one for one in case.begun]


async def _may_precede_unknown(case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry) -> bool:
    """Return whether deploying a commit could undo a newer deployment whose record has been deleted.

    The environment's deployment records go back only to the time `case.known_since`. The commit is safe to deploy if it
    was committed after that time. The commit is also safe if one of its ancestors was deployed after that time, because
    the ancestor has passed this same check.
    """
    own, known = case.own, [one for one in rivals if one.begun_at >= case.known_since]
    if not (case.known_since and case.begun) or any(one.is_rollback for one in (own, *known)):
        return False
    try:
        if await ancestry.committed_at(own.commit) > case.known_since:
            return False
        for one in known:
            if one.repository == own.repository and await ancestry.is_ancestor(one.commit, own.commit):
                return False
    except PistageError as problem:
        if problem.code is not Code.NOT_FOUND:
            raise
    return True


async def _superseded_by(
    own: OrderedDeployment, rivals: Sequence[OrderedDeployment], ancestry: Ancestry | None
) -> tuple[str, str]:
    """Check whether a newer deployment to the same environment makes the deployment `own` obsolete.

    Returns a pair of messages, `(superseded, doubt)`. `superseded` names the newer deployment, or is "" if there is
    none. In the latter case, `doubt` may name a deployment whose commit cannot be compared with the commit of `own`.
    Otherwise `doubt` is "".

    `rivals` are the environment's other deployments, latest start first. "Newer" is not transitive, so all of them are
    checked, back to the last rollback.
    """
    doubt = ""
    # Set once this commit is found to descend from another deployment's commit. That commit was not an ancestor of the
    # deployments before it, so this commit cannot be one either.
    is_ahead = False
    for rival in rivals:
        is_later = rival.age > own.age
        if is_later and (own.is_rollback or rival.is_rollback):
            return f"{rival.title}, {'a rollback that was' if rival.is_rollback else 'which was'} started later", ""
        if own.is_rollback or (is_ahead and not is_later and not rival.is_rollback):
            continue
        git = ancestry if own.repository == rival.repository and own.commit != rival.commit else None
        try:
            if git is not None and await git.is_ancestor(rival.commit, own.commit):
                is_ahead = True
            elif is_later or (git is not None and not is_ahead and await git.is_ancestor(own.commit, rival.commit)):
                return f"{rival.title}, which is newer; use pistage environment rollback to go back", ""
        except PistageError as problem:
            if problem.code is not Code.NOT_FOUND:
                raise
            doubt = doubt or f"It cannot be compared with the deployment of {rival.title}: {problem.message}."
        if rival.is_rollback:
            break
    return "", doubt
