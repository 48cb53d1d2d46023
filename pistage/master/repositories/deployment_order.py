"""Decides whether a deployment to an environment is allowed, is superseded, or must be confirmed first.

`verdict_of` applies the rules of docs/reference/environments.md in this order:

1. A deployment is refused if its run is untrusted, its repository was removed, or the environment is for other refs.
2. A retirement and a deployment supersede each other by the order of their runs.
3. A newer deployment by the same task supersedes it.
4. A runner must confirm it if it is older than another task's deployment, or drops commits of the default branch.
5. An admin must confirm it if its commit cannot be compared, or may be older than the environment's history.

A deployment waits while the Git history that these rules need cannot be read. Its *rivals* are the deployments that
have begun in the environment and that it is compared with, latest start first.

In a `DeploymentCase`, `own` is the waiting deployment, and `begun` lists the environment's started deployments. `head`
is the latest commit of the run's ref, and `default_head` that of the default branch. In the verdict, the text
`question` is for the runner of rule 4, and the text `doubt` for the admin of rule 5.

- A deployment is *protected* if it is of the default branch, or if the environment's rule allows it.
- A *preview* is an environment named `review/...`. A *retirement* is a task with `retires`, which tears one down.
- A *part* is one of several components that different tasks deploy to one environment, such as an API and a website.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, Protocol

from pistage.core import limits
from pistage.core.commands import DeploymentVerdict
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.core.reasons import problem_text
from pistage.core.repositories.environments import PREVIEWS
from pistage.core.repositories.releases import OrderedDeployment, since_retirement
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
from pistage.master.repositories.deployment_refusals import refusal_of
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase
from pistage.value import replace

_UNTRUSTED: Final = "an untrusted run never deploys; deploy from a branch of the repository, or skip this with `when`"
_REMOVED: Final = "the repository of this run was removed; add it again, and push"
_UNKNOWN: Final = "Its commit may precede a deployment that was lost in a restore, or that is too old for the history."
_ROLLBACK_HINT: Final = "; use pistage environment rollback to go back"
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


class _Relation(Enum):
    """How a waiting deployment relates to a rival."""

    NO_CONFLICT = auto()
    DESCENDS_FROM_RIVAL = auto()  # its commit contains the rival's
    RIVAL_IS_NEWER = auto()  # by their commits, or else by their runs
    OVERRULED = auto()  # the rival takes precedence because of a rollback, whatever the order of the commits
    SPARES_LATER_ROLLBACK = auto()  # the rival is a later rollback, which the deployment would not undo


async def verdict_of(case: DeploymentCase, ancestry: Ancestry | None) -> DeploymentVerdict:
    """Decide whether a task may deploy to its environment now, or is refused, is superseded, or has to wait.

    `ancestry` is used to compare commits in the Git history. It is None for a run without a repository.
    """
    # The verdict is valid only for the version of the environment's history and rule that was read, `fence`.
    verdict = DeploymentVerdict(run_id=case.run_id, position=case.position, fence=case.fence)
    if case.is_untrusted:
        return replace(verdict, refusal=_UNTRUSTED)
    if case.repository_id is not None and ancestry is None:
        return replace(verdict, refusal=_REMOVED)
    try:
        return await _verdict_of_trusted_run(case, ancestry, verdict)
    except PistageError as problem:
        text = f"waits until the history of its repository can be read, to compare commits: {problem}"
        return replace(verdict, problem=text[: limits.REASON_CHARS_MAX])


async def _verdict_of_trusted_run(
    case: DeploymentCase, ancestry: Ancestry | None, verdict: DeploymentVerdict
) -> DeploymentVerdict:
    """Fill in the empty `verdict`. Raises PistageError if the Git history cannot be read."""
    has_rule = bool(case.rule.repositories)
    is_protected = has_rule or await _is_of_default_branch(case, ancestry)
    if not _may_deploy(case, is_protected=is_protected):
        refusal = refusal_of(case)
        return replace(verdict, refusal=f"{refusal.message}; {refusal.hint}", refusal_problem=problem_text(refusal))

    if superseded := _superseded_by_retirement_rule(case):
        return replace(verdict, superseded=superseded)
    if case.own.is_retirement:
        # The retirement is allowed. It is not marked as protected, which would keep other refs out afterwards.
        return verdict

    case = replace(case, begun=since_retirement(case.begun))  # earlier deployments have been torn down
    rivals = await _with_current_repository_name(case, ancestry)
    if is_protected and not has_rule:  # other refs never supersede the default branch
        rivals = [rival for rival in rivals if rival.is_protected]
    verdict = await _compare_with_rivals(case, rivals, ancestry, verdict)
    if verdict.superseded:
        return verdict

    doubt = verdict.doubt
    question = verdict.question
    if not doubt and ancestry is not None:  # the remaining checks of rules 4 and 5 need the Git history
        dropped = await _dropped_commits_text(case, rivals, ancestry)
        question = f"{question} {dropped}".strip()
        if await _may_precede_history(case, rivals, ancestry):
            doubt = _UNKNOWN
    return replace(verdict, is_protected=is_protected, doubt=doubt, question=question)


async def _is_of_default_branch(case: DeploymentCase, ancestry: Ancestry | None) -> bool:
    """Return whether a deployment is of the default branch, or of a tag of one of its commits."""
    if ancestry is None or case.own.is_rollback:
        return case.own.is_protected  # a rollback inherits `is_protected` from the deployment that it repeats
    if case.ref.startswith(TAGS) and case.default_head is not None:
        return await ancestry.is_ancestor(case.own.commit, case.default_head)
    return case.ref == BRANCHES + case.default_branch


def _may_deploy(case: DeploymentCase, *, is_protected: bool) -> bool:
    """Apply the environment's rule. Without one, it is for `home`, the last protected deployment's repository."""
    if case.rule.repositories:
        return case.rule.allows(case.repository_id, case.ref)
    if case.home is None:  # any trusted run may deploy where no default branch ever has
        return True
    return is_protected and case.home == case.own.repository


def _superseded_by_retirement_rule(case: DeploymentCase) -> str:
    """Explain why a retirement is obsolete, or why it makes a deployment obsolete. Return "" if neither applies.

    A retirement deploys no commit, so only the order in which the runs were created counts. For the retirement by a
    closed pull request, `case.used_by` says who else still uses the environment.
    """
    if case.used_by:
        return f"{case.environment!r} is not retired, because {case.used_by} uses it"
    for rival in case.begun:
        if _was_created_later(rival, case) and (rival.is_retirement or case.own.is_retirement):
            what = "its retirement in " if rival.is_retirement else ""
            return f"superseded in {case.environment!r} by {what}{rival.title}, which was started later"
    return ""


def _was_created_later(rival: OrderedDeployment, case: DeploymentCase) -> bool:
    """Return whether the run of `rival` is newer than the waiting one. A retry counts as its original run."""
    return rival.age > case.own.age  # despite its name, `age` is higher for a newer run


async def _with_current_repository_name(case: DeploymentCase, ancestry: Ancestry | None) -> list[OrderedDeployment]:
    """Return an environment's started deployments, adjusted for renames of this run's repository.

    Deployments that were recorded under a former repository name get the current name, so that their commits can be
    compared with this run's commit. A name counts as a former name if the last commit deployed under that name is in
    the history of the repository's default branch.
    """
    if ancestry is None or case.default_head is None or case.own.is_rollback:
        return list(case.begun)
    current_name = case.own.repository
    last_commits = {}
    for one in reversed(case.begun):  # oldest first, so that the latest commit of each name remains
        if one.commit and one.repository != current_name:
            last_commits[one.repository] = one.commit
    former_names = {
        name for name, commit in last_commits.items() if await ancestry.is_ancestor(commit, case.default_head)
    }
    return [replace(one, repository=current_name) if one.repository in former_names else one for one in case.begun]


async def _compare_with_rivals(
    case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry | None, verdict: DeploymentVerdict
) -> DeploymentVerdict:
    """Look for a newer deployment among the `rivals`, and return `verdict` with what was found.

    `superseded` names a newer deployment by the same task. Otherwise `doubt` names a deployment whose commit cannot be
    compared, and `question` a newer deployment by another task, which may have deployed another part.

    Checking the latest rival is not enough, because "newer" is not transitive: some pairs are ordered by their commits,
    and others by their runs. So all rivals are checked, back to the task's last rollback before this run.
    """
    doubt = ""
    question = ""
    # `is_ahead` saves Git queries. Suppose that this task deployed the commit A and then B, and the waiting commit
    # descends from B. B was allowed after A, so B is not an ancestor of A, and then the waiting commit is not either.
    is_ahead = False
    for at, rival in enumerate(rivals):
        try:
            relation = await _relation_to(case, rival, ancestry, before=rivals[at + 1 :], is_ahead=is_ahead)
        except PistageError as problem:
            _raise_if_temporary(problem)
            doubt = doubt or _not_comparable_text(rival.title, problem)
            relation = _Relation.NO_CONFLICT

        is_same_task = rival.has_task_of(case.own)
        match relation:
            case _Relation.OVERRULED | _Relation.RIVAL_IS_NEWER if is_same_task:
                superseded = _superseded_text(case, rival, relation, rivals)
                return replace(verdict, superseded=superseded, superseded_by=rival.run_id)
            case _Relation.OVERRULED | _Relation.RIVAL_IS_NEWER:
                question = question or _other_task_question(rival, relation)
            case _Relation.DESCENDS_FROM_RIVAL if is_same_task:
                is_ahead = True
            case _Relation.SPARES_LATER_ROLLBACK:
                is_ahead = False  # a rollback goes back in the Git history, which breaks the reasoning above
        if _ends_comparison(case, rival):
            break
    return replace(verdict, doubt=doubt, question=question)


async def _relation_to(
    case: DeploymentCase,
    rival: OrderedDeployment,
    ancestry: Ancestry | None,
    *,
    before: Sequence[OrderedDeployment],
    is_ahead: bool,
) -> _Relation:
    """Compare the waiting deployment with one rival. `before` lists the deployments that began before that rival."""
    if _is_overruled(case, rival, before=before):
        return _Relation.OVERRULED
    is_rival_later = _was_created_later(rival, case)
    if rival.is_rollback and is_rival_later:
        return _Relation.SPARES_LATER_ROLLBACK
    if case.own.is_rollback:  # its commit is meant to be older
        return _Relation.NO_CONFLICT
    if is_ahead and not is_rival_later and not rival.is_rollback:
        return _Relation.NO_CONFLICT
    return await _order_of(case, rival, ancestry, is_ahead=is_ahead)


def _ends_comparison(case: DeploymentCase, rival: OrderedDeployment) -> bool:
    """Return whether an ordinary deployment need look no further back than `rival`, an earlier rollback of its task."""
    is_earlier_rollback = rival.is_rollback and not _was_created_later(rival, case)
    return is_earlier_rollback and rival.has_task_of(case.own) and not case.own.is_rollback


def _is_overruled(case: DeploymentCase, rival: OrderedDeployment, *, before: Sequence[OrderedDeployment]) -> bool:
    """Return whether `rival` takes precedence because of a rollback, whatever the order of the commits.

    There are two cases:

    - `rival` is a later rollback, and the waiting deployment would bring back the release that it replaced.
    - The waiting deployment is a rollback, and `rival` came after it was requested (at `case.asked_at`).

    `before` lists the deployments that began before `rival`.
    """
    own = case.own
    is_later = _was_created_later(rival, case)
    # With older masters, a rollback does not pause the environment, so only this check holds an earlier run back.
    # `has_pauses` says that all masters support pauses, not that the environment is paused.
    if not case.has_pauses:
        return is_later and (own.is_rollback or rival.is_rollback)
    if own.is_rollback:
        # Requesting a rollback pauses the environment. If a deployment began after that, a person let it through.
        was_let_through_pause = not rival.is_rollback and rival.begun_at > case.asked_at
        return is_later or was_let_through_pause
    return is_later and rival.is_rollback and _would_undo_rollback(own, rival, before)


def _would_undo_rollback(
    own: OrderedDeployment, rollback: OrderedDeployment, before: Sequence[OrderedDeployment]
) -> bool:
    """Return whether deploying `own` would undo `rollback`. `before` lists the deployments that preceded the rollback.

    It would if `own` is a retry of one of those, or has a commit that its task has already deployed, or has the same
    `contents` (a digest of what the task receives) as the release that the rollback replaced.
    """
    is_retry_of_earlier = any(one.age == own.age for one in before)
    if is_retry_of_earlier:
        return True
    if not rollback.has_task_of(own):
        return False
    of_same_task = [one for one in before if one.has_task_of(own)]
    deployed_commits = {one.commit for one in (rollback, *of_same_task) if one.commit}
    if own.commit in deployed_commits:
        return True
    replaced_release = of_same_task[0].contents if of_same_task else ""  # "" if it is unknown
    has_rollback_changed_release = replaced_release not in {"", rollback.contents}
    return has_rollback_changed_release and own.contents == replaced_release


async def _order_of(
    case: DeploymentCase, rival: OrderedDeployment, ancestry: Ancestry | None, *, is_ahead: bool
) -> _Relation:
    """Order a deployment and `rival` by their commits, or else by their runs.

    `is_ahead` means that the deployment's commit is already known not to be an ancestor of the rival's.
    """
    own = case.own
    is_same_repository = own.repository == rival.repository
    is_same_commit = is_same_repository and own.commit == rival.commit
    if is_same_commit and own.commit and not rival.has_task_of(own):
        return _Relation.NO_CONFLICT  # two parts of one commit

    # A preview follows the latest commit of its ref, also after a force push.
    is_same_ref = is_same_repository and own.ref == rival.ref
    is_preview_of_ref = case.environment.startswith(PREVIEWS) and is_same_ref
    if is_preview_of_ref and not is_same_commit and case.head in {own.commit, rival.commit}:
        return _Relation.NO_CONFLICT if own.commit == case.head else _Relation.RIVAL_IS_NEWER

    # The Git history can order only two different commits of one repository.
    git = ancestry if is_same_repository and not is_same_commit else None
    if git is not None and await git.is_ancestor(rival.commit, own.commit):
        return _Relation.DESCENDS_FROM_RIVAL
    if _was_created_later(rival, case):
        return _Relation.RIVAL_IS_NEWER
    if git is None or is_ahead or _returns_to_default_branch(case, rival):
        return _Relation.NO_CONFLICT
    is_ancestor_of_rival = await git.is_ancestor(own.commit, rival.commit)
    return _Relation.RIVAL_IS_NEWER if is_ancestor_of_rival else _Relation.NO_CONFLICT


def _returns_to_default_branch(case: DeploymentCase, rival: OrderedDeployment) -> bool:
    """Return whether a person started this run of the default branch's latest commit, and `rival` is of another ref."""
    own = case.own
    is_default_head = own.ref == BRANCHES + case.default_branch and own.commit == case.default_head
    return case.is_by_person and is_default_head and own.ref != rival.ref


def _superseded_text(
    case: DeploymentCase, rival: OrderedDeployment, relation: _Relation, rivals: Sequence[OrderedDeployment]
) -> str:
    hint = _redeploy_hint(case, rival, rivals) if relation is _Relation.OVERRULED else _ROLLBACK_HINT
    return f"superseded in {case.environment!r} by {_describe_winner(rival, relation)}{hint}"


def _other_task_question(rival: OrderedDeployment, relation: _Relation) -> str:
    winner = _describe_winner(rival, relation)
    return f"Another task, {rival.task!r}, has deployed there in {winner}. Approve if this deploys another part."


def _describe_winner(rival: OrderedDeployment, relation: _Relation) -> str:
    """Name a rival that takes precedence, and say why it does."""
    if relation is _Relation.RIVAL_IS_NEWER:
        return f"{rival.title}, which is newer"
    clause = "a rollback that was" if rival.is_rollback else "which was"
    return f"{rival.title}, {clause} started later"


def _redeploy_hint(case: DeploymentCase, rival: OrderedDeployment, rivals: Sequence[OrderedDeployment]) -> str:
    """Return a hint on how to restore this run's deployment, if it once succeeded and `rival` rolled it back, or ""."""
    own = case.own
    if own.is_rollback or not rival.is_rollback:
        return ""
    successes = [one for one in rivals if one.age == own.age and one.has_succeeded]
    if not successes:
        return ""
    repository = ["--repo", own.repository] if own.repository else []
    command = ["pistage", "environment", "rollback", case.environment, *repository, "--to", successes[0].run_id]
    return f"; to deploy it again, use `{shlex.join(command)}`"


async def _dropped_commits_text(case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry) -> str:
    """List the deployed commits that a deployment would drop although the default branch has them, or return ""."""
    own = case.own
    head = case.default_head
    if own.is_rollback or case.environment.startswith(PREVIEWS):
        return ""
    if head is None or own.commit == head:
        return ""
    for deployed, title in _replaced_commits(own, rivals).items():
        try:
            # Ask for one commit more than is listed, to find out whether there are more.
            commits = await ancestry.dropped_commits(deployed, own.commit, head, _LISTED_MAX + 1)
        except PistageError as problem:
            _raise_if_temporary(problem)
            return _not_comparable_text(title, problem)
        if commits:
            listed = "; ".join(f"{one[:7]} {shortened(subject, 60)}" for one, _, subject in commits[:_LISTED_MAX])
            more = "; and more" if len(commits) > _LISTED_MAX else ""
            return f"It drops commits of {case.default_branch} that {title} has deployed: {listed}{more}."
    return ""


def _replaced_commits(own: OrderedDeployment, rivals: Sequence[OrderedDeployment]) -> dict[str, str]:
    """Map the commits that `own` would replace to the titles of the runs that deployed them.

    These are the commits of the repository's latest deployment and of the task's latest, which may be of another part.
    """
    of_repository = [one for one in rivals if one.repository == own.repository]
    of_task = [one for one in of_repository if one.has_task_of(own)]
    latest = of_repository[:1] + of_task[:1]
    return {one.commit: one.title for one in latest if one.commit != own.commit}


async def _may_precede_history(case: DeploymentCase, rivals: Sequence[OrderedDeployment], ancestry: Ancestry) -> bool:
    """Return whether deploying a commit could undo a newer deployment whose record has been deleted.

    The environment's deployment records go back only to the time `case.known_since`. The commit is safe to deploy if it
    was committed after that time. The commit is also safe if one of its ancestors was deployed after that time, because
    the ancestor has passed this same check. A rollback since that time ends the doubt for itself and for later runs.
    """
    if not case.known_since or not case.begun:
        return False
    own = case.own
    known = [one for one in rivals if one.begun_at >= case.known_since]
    follows_rollback = any(one.is_rollback and not _was_created_later(one, case) for one in known)
    if own.is_rollback or follows_rollback:
        return False
    try:
        if await ancestry.committed_at(own.commit) > case.known_since:
            return False
        for one in known:
            if one.repository == own.repository and await ancestry.is_ancestor(one.commit, own.commit):
                return False
    except PistageError as problem:
        _raise_if_temporary(problem)  # otherwise a commit is gone, so the deployment cannot be proven safe
    return True


def _raise_if_temporary(problem: PistageError) -> None:
    """Re-raise an error of `Ancestry`, so that the deployment waits, unless a commit is gone for good."""
    if problem.code is not Code.NOT_FOUND:
        raise problem


def _not_comparable_text(title: str, problem: PistageError) -> str:
    return f"It cannot be compared with the deployment of {title}: {problem.message}."
