"""Rules for manual approvals: which users may approve or reject a task, and which approvals a bound secret accepts.

An approver must satisfy two sets of rules. The `terms` come from `approve` in the pipeline file. The `demands` come
from the task's secrets and environment, and map each of them to the approvers that it accepts, as in
`{"DEPLOY_KEY": ["ada"], "environment:production": ["role:admin"]}`.

The "starters" are the users who caused the run. They can approve it only if the terms allow that and there are no
demands.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Final

from pistage.core import limits
from pistage.core.access import CLUSTER, DEFAULT_PROJECT, LOCAL, Account, Role, UserKind, check_user_name
from pistage.core.values.stable_unicode import stable_repr
from pistage.core.wording import displayed
from pistage.errors import Code, PistageError
from pistage.value import Frozen

#: The valid forms of an entry in `by`, for use in hints.
APPROVERS: Final = "the name of a user, role:runner, role:editor, role:admin or group:GROUP"
#: The environment variable that is set in every step of an approved task. Agents learn nothing else about an approval.
APPROVED_BY: Final = "APPROVED_BY"
#: The prefix of an approver that is a single sign-on group.
GROUP: Final = "group:"
#: The prefix of an environment's key in `demands`, whose other keys are the names of secrets.
ENVIRONMENT: Final = "environment:"
_ROLE: Final = "role:"
_ROLES: Final = {_ROLE + role: role for role in Role if role.includes(Role.RUNNER)}
_NAMED_MAX: Final = 10
_ASK_ANOTHER: Final = "ask an approver who did not start the run, or stop it with pistage cancel"


class ApprovalState(StrEnum):
    """The state of an approval request."""

    WAITING = "waiting"
    APPROVED = "approved"
    REJECTED = "rejected"
    EXPIRED = "expired"
    WITHDRAWN = "withdrawn"  # the task finished for another reason, such as cancellation


class ApprovalTerms(Frozen):
    """The restrictions on who may decide an approval.

    They come from the keys `by` and `self` in the pipeline file, from the users who started the run, and from the
    task's secrets.
    """

    by: tuple[str, ...] = ()  # the permitted approvers; if empty, any user with the runner role may approve
    allows_self: bool = False  # `self: true`, which lets starters approve their own run
    starters: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    is_of_fork: bool = False  # the approval is for a fork's commit, whose author counts as having started the run


class Approver(Frozen):
    """The identity, role and groups of a caller at the time of an approval decision.

    `kind` is None if the caller is not a user, as with the cluster token.
    """

    name: str
    kind: UserKind | None = None
    role: Role | None = None  # role in the run's project
    groups: tuple[str, ...] = ()
    former_names: tuple[str, ...] = ()

    def is_named_in(self, names: Iterable[str]) -> bool:
        """Return whether `names` contains the approver's current name or a former name."""
        own_names = {self.name, *self.former_names}
        return any(name in own_names for name in names)

    @property
    def is_person(self) -> bool:
        return self.kind not in {None, UserKind.SERVICE}

    def has(self, role: Role) -> bool:
        """Return whether the approver has `role` or a higher role."""
        return self.role is not None and self.role.includes(role)

    def is_among(self, by: Sequence[str]) -> bool:
        """Return whether this user is one of the permitted approvers in `by`, by name, role or group."""
        matching_entries = {self.name, *self.former_names}
        matching_entries.update(GROUP + group for group in self.groups)
        matching_entries.update(entry for entry, role in _ROLES.items() if self.has(role))
        return any(entry in matching_entries for entry in by)


def approver_of(name: str, account: Account | None, project: str, role_max: Role) -> Approver:
    """Build the `Approver` for the caller `name`, whose account may be None.

    The role is capped at `role_max`, the highest role that the caller's credential allows.
    """
    if account is None:
        return Approver(name=name)
    role = account.role_in(project)
    if role is not None and role.includes(role_max):
        role = role_max
    return Approver(
        name=name, kind=account.kind, role=role, groups=tuple(sorted(account.groups)), former_names=account.former_names
    )


def refusal_of(
    who: Approver, terms: ApprovalTerms, demands: Mapping[str, Sequence[str]], *, has_people: bool
) -> PistageError | None:
    """Return the error that explains why `who` may not approve or reject a task, or None if they may.

    Two things restrict the approvers: the pipeline file, and the task's secrets and environment if they require
    approval by certain users. `demands` maps each such secret or environment to those users.

    In a cluster without human users, a caller with the cluster token is exempt from the pipeline file's restriction,
    but not from the `demands`.
    """
    is_exempt = not has_people and who.name in {CLUSTER, LOCAL}
    if not is_exempt:
        refusal = _refusal_by_definition(who, terms, has_demands=bool(demands))
        if refusal is not None:
            return refusal
    unmet = next((name for name, by in demands.items() if not satisfies_approved_by(who, terms, by)), None)
    if unmet is None:
        return None
    hint = _hint_for_unmet_demand(who, terms, has_people=has_people)
    return PistageError(Code.FORBIDDEN, _stored_demand_text(unmet, demands[unmet]), hint=hint)


def _hint_for_unmet_demand(who: Approver, terms: ApprovalTerms, *, has_people: bool) -> str:
    if not has_people:
        hint = "the cluster has no users yet; add one with pistage user add NAME"
    elif who.is_named_in(terms.starters):
        hint = _ASK_ANOTHER
    else:
        hint = "ask one of them"
    return hint


def _refusal_by_definition(who: Approver, terms: ApprovalTerms, *, has_demands: bool) -> PistageError | None:
    """Return the error that explains why the pipeline file's rules bar `who`, or None if they do not."""
    # Do not edit these messages: they are part of the state digest that masters compare. `core.wording` rewords them
    # for display.
    if not who.is_person:
        what = "a service account" if who.kind is UserKind.SERVICE else "no user"
        message = f"only a person decides on an approval, and {who.name} is {what}"
        hint = "log in: pistage login"
    elif not who.has(Role.RUNNER):
        message = f"{who.name} is no runner of the project"
        hint = "an admin can grant it with pistage member add"
    elif terms.by and not who.is_among(terms.by):
        message = f"the approval is for {_one_of(terms.by)} to decide"
        hint = "ask one of them"
    elif who.is_named_in(terms.starters) and terms.is_of_fork:
        message = f"{who.name} opened this pull request, so somebody else must decide"
        hint = "ask another member"
    elif who.is_named_in(terms.starters) and not terms.allows_self:
        message = (
            f"{who.name} started this run or one that led to it, or had a shell there, so somebody else must decide"
        )
        if has_demands:  # `self: true` would not help
            hint = _ASK_ANOTHER
        else:
            hint = "stop it with pistage cancel; to let users approve their own runs, set `self: true` in `approve`"
    else:
        return None
    return PistageError(Code.FORBIDDEN, message, hint=hint)


def satisfies_approved_by(who: Approver, terms: ApprovalTerms, approved_by: Sequence[str]) -> bool:
    """Return whether an approval by `who` unlocks a secret or environment that has its own approvers.

    `approved_by` lists the approvers that its rule accepts. `who` must be a human user who matches that list and did
    not cause the run. The pipeline file's own approval settings, `by` and `self`, have no effect on this check.
    """
    return who.is_person and not who.is_named_in(terms.starters) and who.is_among(approved_by)


def needs_second_person(terms: ApprovalTerms, demands: Mapping[str, Sequence[str]]) -> bool:
    """Return whether the approver must be someone other than the users who started the run."""
    return bool(demands) or not terms.allows_self


def names_one_user(by: Sequence[str]) -> bool:
    """Return whether a list of approvers names exactly one user and no role or group, so no second one can approve."""
    return len(set(by)) == 1 and not by[0].startswith((_ROLE, GROUP))


def describe_secret_requirement(secret: str, approved_by: Sequence[str]) -> str:
    """Return a message for users that names the approvers whose approval a task needs to use `secret`."""
    return displayed(_stored_demand_text(secret, approved_by))


def describe_demander(key: str) -> str:
    """Name the secret or environment that a key of `demands` stands for."""
    kind = "environment" if key.startswith(ENVIRONMENT) else "secret"
    return f"the {kind} {stable_repr(key.removeprefix(ENVIRONMENT))}"


def _stored_demand_text(key: str, approved_by: Sequence[str]) -> str:
    """Return the sentence that the state machine stores to explain whose approval a secret or environment requires.

    All masters must produce the same text, so its wording cannot change. `describe_secret_requirement` returns the
    wording for display. `key` is a key of `demands`.
    """
    if key.startswith(ENVIRONMENT):
        whom = f"{_one_of(approved_by)}, excluding users who started the run"
        return f"{describe_demander(key)} requires approval by {whom}"
    return (
        f"the secret {stable_repr(key)} demands an approval by {_one_of(approved_by)}, other than who started the run"
    )


def waiting_text(terms: ApprovalTerms, demands: Mapping[str, Sequence[str]], *, has_people: bool) -> str:
    """Describe whose approval a task is waiting for. The state machine stores this, so its wording must not change."""
    whom = f" by {_one_of(terms.by) or 'a runner'}"
    if terms.starters and not terms.allows_self:
        whom += f" (not {_one_of(terms.starters)})"
    parts = [f"waits for an approval{whom if has_people else ''}"]
    parts += (_stored_demand_text(key, approved_by) for key, approved_by in demands.items())
    return "; ".join(parts)[: limits.REASON_CHARS_MAX]


def _one_of(names: Sequence[str]) -> str:
    """Join names as in "ada or bob". A long list is cut off, and ends with "or others"."""
    shown = list(names[:_NAMED_MAX])
    if len(names) > _NAMED_MAX:
        shown.append("others")
    return " or ".join(shown)


def is_approver(text: str) -> bool:
    """Return whether `text` is a valid entry of `by`: a user name, `role:ROLE` or `group:GROUP`."""
    if text.startswith(_ROLE):
        return text in _ROLES
    if text.startswith(GROUP):
        group = text.removeprefix(GROUP)
        return 0 < len(group) <= limits.NAME_CHARS_MAX and group.isprintable() and group == group.strip()
    try:
        check_user_name(text)
    except PistageError:
        return False
    return True


def approve_command(project: str, pipeline: str, number: int, task: str) -> str:
    """Return the `pistage approve` command line that approves a task."""
    what = f"{pipeline}#{number}/{task}"
    flags = [] if project == DEFAULT_PROJECT else ["--project", project]
    if what.startswith("-"):  # keep it from being read as an option
        flags.append("--")
    return shlex.join(["pistage", "approve", *flags, what])


def variables_of(approver: str, inputs: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that an approval passes to the steps of its task."""
    return {APPROVED_BY: approver} | {f"APPROVAL_{name.upper()}": text for name, text in inputs.items()}
