"""Decides whether a deployment to an environment is allowed, is superseded, or must be confirmed first."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final, Protocol

from pistage.core import limits
from pistage.core.commands import DeploymentVerdict
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.core.reasons import problem_text
from pistage.core.repositories.environments import PREVIEWS, SHARED
from pistage.core.repositories.ref_rules import ref_options, ref_text
from pistage.core.repositories.releases import OrderedDeployment, since_retirement
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase
from pistage.remedies import RemedyCode
from pistage.value import replace

_UNTRUSTED: Final = "an untrusted run never deploys; deploy from a branch of the repository, or skip this with `when`"
_REMOVED: Final = "the repository of this run was removed; add it again, and push"
_UNKNOWN: Final = "Its commit may precede a deployment that was lost in a restore, or that is too old for the history."
_LISTED_MAX: Final = 5


class Ancestry(Protocol):
    """Read access to the commit history of one repository."""

    async def is_ancestor(self, commit: str, of: str) -> bool:
        """Return whether `commit` is an ancestor of the commit `of`, or equal to it.

        Raises PistageError if that cannot be determined, with the code `not_found` if the failure is permanent.
        """

    async def committed_at(self, commit: str) -> int:
        """Return the committer date in milliseconds UTC. Raises the same errors as `is_ancestor`."""

    async def changed_paths(self, since: str, commit: str) -> tuple[str, ...] | None:
        """Return the paths that differ between two commits, or None if that is unknown."""

    async def dropped_commits(self, deployed: str, commit: str, head: str, count: int) -> list[tuple[str, str, str]]:
        """Return the id, author and subject of up to `count` commits in both `deployed` and `head`, but not `commit`.

        Raises the same errors as `is_ancestor`.
        """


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
            return replace(verdict, refusal=f"{refusal.message}; {refusal.hint}", refusal_problem=problem_text(refusal))
        why = _superseded_in_preview(case)
        if why or case.own.is_retirement:  # a retirement is never protected, so previews can follow it
            return replace(verdict, superseded=why)
        case = replace(case, begun=since_retirement(case.begun))
        is_above_others = is_protected and not case.rule.repositories
        rivals = [one for one in await _as_named_now(case, ancestry) if one.is_protected or not is_above_others]
        if (found := await _superseded_by(case, rivals, ancestry, verdict)).superseded:
            return found
        doubt = found.doubt
        question = found.question
        if not doubt and ancestry is not None:
            question = f"{question} {await _dropped_text(case, rivals, ancestry)}".strip()
        if not doubt and ancestry is not None and await _may_precede_unknown(case, rivals, ancestry):
            doubt = _UNKNOWN
    except PistageError as problem:
        text = f"waits until the history of its repository can be read, to compare commits: {problem}"
        return replace(verdict, problem=text[: limits.REASON_CHARS_MAX])
    return replace(verdict, is_protected=is_protected, doubt=doubt, question=question)


def _superseded_in_preview(case: DeploymentCase) -> str:
    """Explain why a retirement is obsolete, or why it makes a deployment obsolete. Return "" if neither applies.

    A retirement deploys no commit, so only the order in which the runs were created counts.
    """
    if case.used_by:
        return f"{case.environment!r} is not retired, because {case.used_by} uses it"
    for rival in case.begun:
        if rival.age > case.own.age and (rival.is_retirement or case.own.is_retirement):
            what = "its retirement in " if rival.is_retirement else ""
            return f"superseded in {case.environment!r} by {what}{rival.title}, which was started later"
    return ""


async def _is_of_default_branch(case: DeploymentCase, ancestry: Ancestry | None) -> bool:
    if ancestry is None or case.own.is_rollback:
        return case.own.is_protected  # a rollback inherits `is_protected` from the deployment that it repeats
    if case.ref.startswith(TAGS) and case.default_head is not None:
        return await ancestry.is_ancestor(case.own.commit, case.default_head)
    return case.ref == BRANCHES + case.default_branch


def _refusal_of(case: DeploymentCase, *, is_protected: bool) -> PistageError | None:
    if case.rule.repositories:
        is_allowed = case.rule.allows(case.repository_id, case.ref)
        allowed = case.rule.text
    else:
        is_allowed = case.home is None or (is_protected and case.home == case.own.repository)
        allowed = f"the default branch of {case.home} and its tags"
    if is_allowed:
        return None
    own = f"{ref_text(case.ref)} of {case.own.repository}" if case.repository_id else "a run without a repository"
    if case.rule.names_another(case.own.repository, case.repository_id):
        why = "whose rule names an earlier repository of that name, which was removed"
        hint = f"if it is the same one, ask an admin to save the rule again with {_set_command(case, [])}"
        code = RemedyCode.RENEW_ENVIRONMENT_RULE
    else:
        why = f"which is for {allowed}"
        hint = f"deploy from there, or ask an admin {_rule_change(case)}"
        code = RemedyCode.CHANGE_ENVIRONMENT_RULE
    remedy = code.of(environment=case.environment, repository=case.scope or case.own.repository or "")
    message = f"{own} may not deploy to {case.environment!r}, {why}"
    return PistageError(Code.FORBIDDEN, message, hint=hint, remedy=remedy)


def _rule_change(case: DeploymentCase) -> str:
    """Say what an admin can do so that a refused run may deploy."""
    users = case.rule.repositories or (case.home or "",)
    if case.scope == SHARED and case.repository_id and len(users) == 1 and case.own.repository not in users:
        command = _set_command(case, ["--no-shared", *([] if case.rule.repositories else ["--repo", users[0]])])
        return f"to give each repository its own with {command}"
    if case.repository_id and case.scope not in {SHARED, case.own.repository} and not case.rule.repositories:
        command = _set_command(case, ["--repo", case.own.repository or "", "--branch", case.default_branch])
        return f"to hand it over with {command}"
    return f"to allow it with {_allowing_command(case)}"


def _allowing_command(case: DeploymentCase) -> str:
    """Return a `pistage environment set` command that would allow this run to deploy, for an error hint.

    That command replaces the environment's whole access rule. The suggestion therefore repeats the current rule, and
    adds the run's ref or repository.

    If the rule allows neither the ref nor the repository, the command is suggested without options and the admin has to
    choose. Adding both would allow every combination of the listed refs and repositories.
    """
    rule = case.rule
    own = case.own.repository
    more = []
    if case.repository_id in rule.repository_ids:
        more = ref_options(case.ref)
    elif own and rule.repository_ids and rule.allows(rule.repository_ids[0], case.ref):
        more = ["--repo", own]
    return _set_command(case, more) if more else "pistage environment set"


def _set_command(case: DeploymentCase, more: Sequence[str]) -> str:
    rule = case.rule
    given = {"--repo": rule.repositories, "--branch": rule.branches, "--tag": rule.tags}
    given["--approved-by"] = rule.approved_by
    options = shlex.join([*(word for flag, names in given.items() for one in names for word in (flag, one)), *more])
    return f"`pistage environment set {shlex.quote(case.environment)} {options}`"


async def _dropped_text(case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry) -> str:
    """List the deployed commits that a deployment would drop although the default branch has them, or return "".

    The repository's latest deployment is checked, and the task's own, which may be of another part.
    """
    own = case.own
    head = case.default_head
    if own.is_rollback or head is None or own.commit == head or case.environment.startswith(PREVIEWS):
        return ""
    earlier = [one for one in rivals if one.repository == own.repository]
    latest = [*earlier[:1], *[one for one in earlier if one.has_task_of(own)][:1]]
    for deployed, title in {one.commit: one.title for one in latest if one.commit != own.commit}.items():
        try:
            commits = await ancestry.dropped_commits(deployed, own.commit, head, _LISTED_MAX + 1)
        except PistageError as problem:
            if problem.code is not Code.NOT_FOUND:
                raise
            return f"It cannot be compared with the deployment of {title}: {problem.message}."
        if commits:
            listed = "; ".join(f"{one[:7]} {shortened(subject, 60)}" for one, _, subject in commits[:_LISTED_MAX])
            more = "; and more" if len(commits) > _LISTED_MAX else ""
            return f"It drops commits of {case.default_branch} that {title} has deployed: {listed}{more}."
    return ""


async def _as_named_now(case: DeploymentCase, ancestry: Ancestry | None) -> list[OrderedDeployment]:
    """Return an environment's started deployments, adjusted for renames of this run's repository.

    Deployments that were recorded under a former repository name get the current name, so that their commits can be
    compared with this run's commit. A name counts as a former name if the last commit deployed under that name is in
    the history of the repository's default branch.
    """
    own = case.own.repository
    same = set()
    if ancestry is not None and case.default_head is not None and not case.own.is_rollback:
        newest = {one.repository: one.commit for one in reversed(case.begun) if one.commit and one.repository != own}
        same = {name for name, commit in newest.items() if await ancestry.is_ancestor(commit, case.default_head)}
    return [replace(one, repository=own) if one.repository in same else one for one in case.begun]


async def _may_precede_unknown(case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry) -> bool:
    """Return whether deploying a commit could undo a newer deployment whose record has been deleted.

    The environment's deployment records go back only to the time `case.known_since`. The commit is safe to deploy if it
    was committed after that time. The commit is also safe if one of its ancestors was deployed after that time, because
    the ancestor has passed this same check.
    """
    own = case.own
    known = [one for one in rivals if one.begun_at >= case.known_since]
    follows_rollback = any(one.is_rollback and one.age <= own.age for one in (own, *known))
    if not (case.known_since and case.begun) or follows_rollback:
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
    case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry | None, verdict: DeploymentVerdict
) -> DeploymentVerdict:
    """Check whether a newer deployment to the same environment makes a deployment obsolete.

    Returns `verdict` with what was found. `superseded` names a newer
    deployment by the same task. Otherwise `doubt` names a deployment whose commit cannot be compared, and `question` a
    newer deployment by another task, which may have deployed another part.

    `rivals` are the environment's other deployments, latest start first. "Newer" is not transitive, so all of them are
    checked, back to the task's last rollback before this run. A later rollback supersedes only what it has replaced.
    """
    own = case.own
    doubt = ""
    question = ""
    # Set once this commit is found to descend from a commit that its task has deployed. That commit was not an ancestor
    # of the deployments before it, so this commit cannot be one either.
    is_ahead = False
    for at, rival in enumerate(rivals):
        is_same_task = rival.has_task_of(own)
        is_later = rival.age > own.age
        why = ""
        is_later_rollback = rival.is_rollback and is_later
        if is_by_time := _is_overruled(case, rival, rivals[at + 1 :]):
            why = f"{rival.title}, {'a rollback that was' if rival.is_rollback else 'which was'} started later"
        elif is_later_rollback:
            is_ahead = False  # the deployments before a rollback may be newer than those after it
        elif not own.is_rollback and (is_later or rival.is_rollback or not is_ahead):
            try:
                order = await _order_of(case, rival, ancestry, is_ahead=is_ahead)
            except PistageError as problem:
                if problem.code is not Code.NOT_FOUND:
                    raise
                order = 0
                doubt = doubt or f"It cannot be compared with the deployment of {rival.title}: {problem.message}."
            is_ahead = is_ahead or (order > 0 and is_same_task)
            why = f"{rival.title}, which is newer" if order < 0 else ""
        if why and is_same_task:
            hint = _return_hint(case, rival, rivals) if is_by_time else "; use pistage environment rollback to go back"
            return replace(
                verdict, superseded=f"superseded in {case.environment!r} by {why}{hint}", superseded_by=rival.run_id
            )
        if why and not question:
            question = (
                f"Another task, {rival.task!r}, has deployed there in {why}. Approve if this deploys another part."
            )
        if rival.is_rollback and is_same_task and not (own.is_rollback or is_later_rollback):
            break
    return replace(verdict, doubt=doubt, question=question)


def _return_hint(case: DeploymentCase, rival: OrderedDeployment, rivals: Sequence[OrderedDeployment]) -> str:
    """Say how to deploy a run again that had succeeded before the rollback `rival` replaced it, or return ""."""
    own = case.own
    success = next((one for one in rivals if one.age == own.age and one.has_succeeded), None)
    if success is None or own.is_rollback or not rival.is_rollback:
        return ""
    repository = ["--repo", own.repository] if own.repository else []
    command = shlex.join(["pistage", "environment", "rollback", case.environment, *repository, "--to", success.run_id])
    return f"; to deploy it again, use `{command}`"


def _is_overruled(case: DeploymentCase, rival: OrderedDeployment, before: Sequence[OrderedDeployment]) -> bool:
    """Return whether `rival` is a person's later decision against a deployment, whatever the order of their commits.

    `before` lists the deployments that began before `rival`. A rollback yields to later runs, and to what a person has
    let through its pause. It overrules the earlier runs that repeat a deployment or a commit from before it, or
    the release that it has replaced.
    """
    own = case.own
    is_later = rival.age > case.own.age
    if not case.has_pauses:  # nothing else would hold an earlier run back
        return is_later and (own.is_rollback or rival.is_rollback)
    if own.is_rollback:
        return is_later or (not rival.is_rollback and rival.begun_at > case.asked_at)
    if not (is_later and rival.is_rollback):
        return False
    has_begun = any(one.age == own.age for one in before)
    commits = {one.commit for one in (rival, *before) if one.commit and one.has_task_of(own)}
    replaced = next((one.contents for one in before if one.has_task_of(own)), "")
    is_replaced_release = own.contents == replaced and replaced not in {"", rival.contents}
    return has_begun or (rival.has_task_of(own) and (own.commit in commits or is_replaced_release))


async def _order_of(
    case: DeploymentCase, rival: OrderedDeployment, ancestry: Ancestry | None, *, is_ahead: bool
) -> int:
    """Return 1 if a deployment's commit descends from that of `rival`, -1 if `rival` is newer, and otherwise 0."""
    own = case.own
    is_same_commit = own.repository == rival.repository and own.commit == rival.commit
    if is_same_commit and own.commit and not rival.has_task_of(own):
        return 0  # two parts of one commit
    is_preview = case.environment.startswith(PREVIEWS) and (own.repository, own.ref) == (rival.repository, rival.ref)
    if is_preview and not is_same_commit and case.head in {own.commit, rival.commit}:
        return 0 if own.commit == case.head else -1  # a preview follows its ref, also after a force push
    git = ancestry if own.repository == rival.repository and not is_same_commit else None
    if git is not None and await git.is_ancestor(rival.commit, own.commit):
        return 1
    if rival.age > own.age:
        return -1
    # A person may return an environment from another branch to the head of the default branch.
    is_return = case.is_by_person and own.commit == case.default_head and own.ref != rival.ref
    is_return = is_return and own.ref == BRANCHES + case.default_branch
    return (
        -1 if git is not None and not (is_ahead or is_return) and await git.is_ancestor(own.commit, rival.commit) else 0
    )
