"""Explains a waiting approval in two sentences: who can approve it, and why others cannot.

A "starter" is a user who caused the run, and who therefore normally cannot approve it. If a starter is unknown, such as
a pusher whose Git account is not linked to a user, any approver might be that starter. The approval may then take
two people (`takes_two`), so that at least one of them is not the starter. A user who is known not to own that Git
account is `cleared`, and can still approve alone.

An approver must satisfy the `terms`, which come from `approve` in the pipeline file, and the `demands`, which list the
approvers of each of the task's secrets and of its environment (see `pistage.core.approvals`).

Below, `allowed` lists the users who may approve, and `alone` those of them who need no second approver.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from pistage.core.access import Role
from pistage.core.approvals import ENVIRONMENT, ApprovalTerms, describe_demander
from pistage.core.missing_approvers import ApproverPool
from pistage.core.repositories.pushes import ForgeAccount
from pistage.remedies import Remedy, RemedyCode
from pistage.value import Frozen, replace

_NAMED_MAX: Final = 4


class RetriedRun(Frozen):
    """An earlier run of which the waiting run is a retry, either directly or through other retries."""

    id: str
    title: str
    #: If somebody retried this earlier run again, these users might count as starters too.
    starters: tuple[str, ...]


class OpenApproval(Frozen):
    """The facts that decide who can give a waiting approval."""

    terms: ApprovalTerms
    demands: Mapping[str, Sequence[str]]
    repository: str = ""
    takes_two: bool = False
    first_approver: str | None = None
    unknown_starter: str = ""  # why a starter is unknown
    forge_url: str = ""
    unlinked: tuple[ForgeAccount, ...] = ()  # linking these accounts would make all starters known
    cleared: frozenset[str] = frozenset()  # users who own none of the `unlinked` accounts, and so can approve alone
    retried: tuple[RetriedRun, ...] = ()  # latest first


class ApprovalExplanation(Frozen):
    """Two sentences about a waiting approval, and the remedies that would make it easier to give."""

    who: str
    why: str
    remedies: tuple[Remedy, ...] = ()


def explain_approval(pool: ApproverPool, asked: OpenApproval) -> ApprovalExplanation:
    """Explain who among the users of `pool` can give an approval at present."""
    if not pool.has_people and not asked.demands:
        return ApprovalExplanation(who="The cluster token can approve.", why="The cluster has no users.")
    allowed = [one.name for one in pool.allowed(asked.terms, asked.demands)]
    alone = [name for name in allowed if name in asked.cleared] if asked.takes_two else allowed
    remedies = [*_links(asked)]
    has_two_approvers = len({*allowed, *_counted_first(asked)}) >= 2
    can_be_approved = bool(alone) or has_two_approvers
    if not can_be_approved:
        remedies = [*_retry_by_another(pool, asked), *remedies, *_ways_to_more_approvers(pool, asked)]
    return ApprovalExplanation(
        who=_who(asked, allowed, alone), why=_why(pool, asked, allowed), remedies=tuple(remedies)
    )


def _counted_first(asked: OpenApproval) -> list[str]:
    """Return a list with the user who has given the first of two approvals, if that approval still counts.

    The list is empty if nobody has approved yet, or if that user has since become a starter.
    """
    first = asked.first_approver
    return [first] if first is not None and first not in asked.terms.starters else []


def _who(asked: OpenApproval, allowed: list[str], alone: list[str]) -> str:
    """Return the sentence that says who can approve."""
    if not allowed:
        return "Nobody can approve yet."
    if alone == allowed:
        return f"{_listed(allowed, 'or')} can approve."
    if alone:
        return f"{_listed(alone, 'or')} can approve alone, and others need a second approver."
    return _who_of_two(asked, allowed)


def _who_of_two(asked: OpenApproval, allowed: list[str]) -> str:
    """Return the sentence that says who can approve, if every allowed user needs a second approver."""
    if first := _counted_first(asked):
        others = [name for name in allowed if name not in first]
        rest = f"{_listed(others, 'or')} must approve too" if others else "nobody can give the second approval yet"
        return f"{first[0]} has approved, and {rest}."
    if len(allowed) == 1:
        return f"Two people must approve, but only {allowed[0]} can."
    return f"{'Both' if len(allowed) == 2 else 'Two of'} {_listed(allowed, 'and')} must approve."


def _why(pool: ApproverPool, asked: OpenApproval, allowed: list[str]) -> str:
    """Return the sentence that says why other users cannot approve, or why one approver is not enough."""
    allowed_without_starter_rule = pool.allowed(replace(asked.terms, starters=()), asked.demands)
    barred_starters = [one.name for one in allowed_without_starter_rule if one.name not in allowed]
    starters = _listed(barred_starters, "and")  # "" if nobody is barred for being a starter
    if asked.takes_two:
        unknown = _unknown(asked)
        if starters:
            return f"{starters} may have caused this run, and {unknown}."
        return f"An approver could have caused this run, because {unknown}."
    if starters:
        deed = "opened this pull request" if asked.terms.is_of_fork else "caused this run"
        return f"{starters} {deed}, so somebody else must approve."
    rules = [describe_demander(key) for key in asked.demands]
    if asked.terms.by:
        rules.append("the task")
    return f"Others are not approvers of {_listed(rules, 'and')}." if rules else "Others lack the runner role."


def _unknown(asked: OpenApproval) -> str:
    """Return the clause that explains why a starter is unknown."""
    logins = list(dict.fromkeys(one.login or "(deleted)" for one in asked.unlinked))
    if len(logins) > 1:
        return f"the Git accounts {_listed(logins, 'and')} are not linked to users"
    return f"the Git account {logins[0]} is not linked to a user" if logins else asked.unknown_starter


def _links(asked: OpenApproval) -> Iterator[Remedy]:
    """Suggest linking each unknown Git account to a user. A deleted account has no login, and cannot be linked."""
    linkable = [account for account in asked.unlinked if account.login]
    for one in linkable[:_NAMED_MAX]:
        yield RemedyCode.LINK_PUSHER.of(forge=asked.forge_url, account_id=one.id, login=one.login)


def _retry_by_another(pool: ApproverPool, asked: OpenApproval) -> list[Remedy]:
    """Suggest that another user retries an earlier run, if enough users could then approve.

    Retrying a run makes a user a starter. If Ada is barred only because she retried, a new retry by Bob lets her
    approve. The result has at most one remedy.
    """
    runners = [one for one in pool.users if one.is_person and one.has(Role.RUNNER)]
    approvals = 2 if asked.takes_two else 1
    for run in asked.retried:
        eligible = list(pool.allowed(replace(asked.terms, starters=run.starters), asked.demands))
        for retrier in runners:
            allowed = [one for one in eligible if one is not retrier]
            # The users who are barred as starters now, but could approve the new retry.
            freed = [one.name for one in allowed if one.is_named_in(asked.terms.starters)]
            if freed and len(allowed) >= approvals:
                fields = {"approver": freed[0], "retrier": retrier.name, "run": run.title, "run_id": run.id}
                return [RemedyCode.RETRY_AS_OTHER_USER.of(**fields)]
    return []


def _ways_to_more_approvers(pool: ApproverPool, asked: OpenApproval) -> Iterator[Remedy]:
    """Suggest adding an approver, or changing the rules of an environment, a secret or the pipeline file."""
    if (new := pool.new_approver(asked.terms, asked.demands)) is not None:
        yield RemedyCode.ADD_APPROVER.of(
            user=new.name, role=new.role.value, project=pool.project, groups=list(new.groups), is_new=new.is_new
        )
    for key in asked.demands:
        if key.startswith(ENVIRONMENT):
            name = key.removeprefix(ENVIRONMENT)
            yield RemedyCode.CHANGE_ENVIRONMENT_APPROVERS.of(environment=name, repository=asked.repository)
        else:
            yield RemedyCode.CHANGE_SECRET_APPROVERS.of(secret=key)
    if keys := pool.keys_to_change(asked.terms, asked.demands):
        yield RemedyCode.CHANGE_APPROVE_KEY.of(keys=keys)


def _listed(names: Sequence[str], word: str) -> str:
    """Join names as in "a, b or c", where `word` is the conjunction. A long list ends with "N others"."""
    shown = list(names)
    if len(shown) > _NAMED_MAX:
        shown = shown[: _NAMED_MAX - 1]
        shown.append(f"{len(names) - len(shown)} others")
    return f"{', '.join(shown[:-1])} {word} {shown[-1]}" if len(shown) > 1 else "".join(shown)
