"""Decides whether a task gets what an environment owns: its secrets and the subject of its identity tokens.

The environment's current rule applies, so neither the pipeline file nor the age of a commit can weaken it.

An environment *has a rule* if `rule.repositories` is not empty. Its `scope` is the name of the repository that it
belongs to, or `SHARED`. Secrets are bound to its `identity`, not its name, so another environment of the same name does
not get them. A deployment is *admitted* if it meets the rule, holds the environment's lock, and has any approval that
the rule requires.
"""

from __future__ import annotations

from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec
from pistage.core.approvals import ApprovalTerms, Approver, satisfies_approved_by
from pistage.core.machine.environment_scopes import OF_TASK
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.environments import SHARED, SUBMITTED, DeploymentState, EnvironmentRule
from pistage.core.repositories.ref_rules import ref_text
from pistage.errors import Code, PistageError
from pistage.master.secrets.repository_grants import how_to_add
from pistage.master.secrets.suspended_branches import refuse_if_suspended
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import approval_queries
from pistage.remedies import Remedy, RemedyCode
from pistage.value import Frozen, replace

NARROW_FIRST: Final = (
    "first narrow it to those that keep it: pistage secret set NAME --environment ENV, without a value"
)
_ASK_AGAIN: Final = "pistage retry requests approval again"


class DeploymentTarget(Frozen):
    """The environment that a task deploys to, with its current rule."""

    name: str
    scope: str
    identity: str
    rule: EnvironmentRule
    has_lock: bool

    def subject(self, project: str) -> str:
        """Return the `sub` claim of the environment. It names the repository unless the project shares it."""
        owner = "" if self.scope == SHARED else f":repository:{_escaped(self.scope)}"
        return f"project:{project}{owner}:environment:{_escaped(self.name)}"


async def load_target(snapshot: Snapshot, task: Row) -> DeploymentTarget | None:
    """Return the environment that a task or matrix job deploys to, or None."""
    row = await snapshot.row(OF_TASK, (task["run_id"], task["position"]))
    if row is None:
        return None
    return DeploymentTarget(
        name=row["name"],
        scope=row["scope"],
        identity=row["identity"],
        rule=codec.from_json(EnvironmentRule, row["rule"]),
        has_lock=row["state"] == DeploymentState.RUNNING,
    )


def bound_to(rule: SecretRule, names: Sequence[str], known: Sequence[Row]) -> SecretRule:
    """Bind a secret's rule to the environments `names`, among the `known` rows of `secret_queries.environments`.

    The rule's repositories select among environments with the same name. Raises PistageError `invalid` if one does not
    exist or has no rule, and `conflict` if a name is ambiguous.
    """
    identities = []
    for name in names:
        rows = {row["scope"]: row for row in known if row["name"] == name}
        for scope in _selected_scopes(name, list(rows), rule.repositories):
            if not codec.from_json(EnvironmentRule, rows[scope]["rule"]).repositories:
                message = f"the environment {name!r} has no rule, so it would not protect the secret"
                raise PistageError(Code.INVALID, message, remedy=_how_to_set_rule(name, scope))
            identities.append(rows[scope]["identity"])
    return replace(rule, environments=tuple(names), environment_ids=tuple(identities))


def refuse_to_overwrite(name: str, old: SecretRule, new: SecretRule, known: Sequence[Row]) -> None:
    """Raise PistageError `conflict` if setting a value for one environment would take the secret from another.

    `known` has the rows of `secret_queries.environments`. The identity of a removed environment is ignored, so that
    the secret can be set for one that was created again under the same name.
    """
    existing = {row["identity"] for row in known}
    dropped_names = set(old.environments) - set(new.environments)
    dropped_ids = set(old.environment_ids) - set(new.environment_ids)
    if dropped_names or dropped_ids.intersection(existing):
        message = f"this value of the secret {name!r} belongs to another environment, which would lose it"
        hint = f"name all its environments ({', '.join(old.environments)}), or {NARROW_FIRST}"
        raise PistageError(Code.CONFLICT, message, hint=hint)


def environments_text(name: str, rule: SecretRule) -> str:
    """Describe which environments own a secret, for an error message."""
    return f"the secret {name!r} is only for tasks that deploy to {' or '.join(rule.environments)}"


async def refuse_unless_owned(
    snapshot: Snapshot, task: Row, target: DeploymentTarget | None, name: str, rule: SecretRule
) -> None:
    """Raise PistageError `forbidden` unless a task is an admitted deployment to an environment of the secret `name`."""
    if target is None or target.name not in rule.environments:
        refusal = _deploys_elsewhere(task, target, name, rule)
    elif target.identity not in rule.environment_ids:
        why = f"this is another {target.name}: it belongs to another repository, or was removed and created again"
        hint = "use a secret of this environment; if it was created again, an admin must bind this one to it again"
        refusal = PistageError(Code.FORBIDDEN, f"{environments_text(name, rule)}, and {why}", hint=hint)
    elif not target.rule.repositories:
        message = f"{environments_text(name, rule)}, and that environment has no rule"
        refusal = PistageError(Code.FORBIDDEN, message, remedy=_how_to_set_rule(target.name, task["repository"]))
    else:
        await refuse_unless_admitted(snapshot, task, target, f"the secret {name!r}")
        return
    raise refusal


async def refuse_unless_admitted(snapshot: Snapshot, task: Row, target: DeploymentTarget, what: str) -> None:
    """Raise PistageError unless a task meets the rule of its environment and holds the lock, so that it gets `what`."""
    reason = f"{what} belongs to the environment {target.name!r}"
    rule = target.rule
    if not (task["has_repository"] and rule.allows(task["repository_id"], task["ref"] or "")):
        own = f"{ref_text(task['ref'])} of {task['repository']}" if task["has_repository"] else "no current repository"
        message = f"{reason}, which is for {rule.text}, and this run is for {own}"
        raise PistageError(Code.FORBIDDEN, message, hint="deploy from there")
    await refuse_if_branch_suspended(snapshot, task, target)
    if not target.has_lock:
        raise PistageError(Code.FORBIDDEN, f"{reason}, and this task does not hold its lock", hint="retry the run")
    if rule.approved_by:
        approval = await approval_queries.given_to(snapshot, task["run_id"], task["task_name"])
        whom = f"{' or '.join(rule.approved_by)}, excluding users who started the run"
        refuse_unless_approved(approval, rule.approved_by, f"{reason}, which requires approval by {whom}", _ASK_AGAIN)


async def refuse_if_branch_suspended(snapshot: Snapshot, task: Row, target: DeploymentTarget) -> None:
    """Raise PistageError if the rule of an environment allows a run only by the name of a suspended branch."""
    if target.rule.repositories:
        what = f"the access of {task['repository']} to the environment {target.name!r}"
        await refuse_if_suspended(snapshot, task, what, target.rule.branches)


def is_approved(approval: Row | None, approved_by: tuple[str, ...]) -> bool:
    """Return whether a task's approval, if any, satisfies the current approvers of a secret or an environment.

    The approver's roles and groups are those from the time of the approval.
    """
    if approval is None:
        return False
    who = codec.from_json(Approver, approval["approver"])
    terms = codec.from_json(ApprovalTerms, approval["terms"])
    return not approved_by or satisfies_approved_by(who, terms, approved_by)


def refuse_unless_approved(approval: Row | None, approved_by: tuple[str, ...], reason: str, hint: str) -> None:
    """Raise PistageError `forbidden` unless `is_approved`. `hint` is the remedy for a task without any approval."""
    if approval is None:
        raise PistageError(Code.FORBIDDEN, f"{reason}, and this task has none", hint=hint)
    if not is_approved(approval, approved_by):
        who: Approver = codec.from_json(Approver, approval["approver"])
        raise PistageError(Code.FORBIDDEN, f"{reason}, and {who.name} gave it", hint=_ASK_AGAIN)


def _selected_scopes(name: str, scopes: list[str], repositories: Sequence[str]) -> list[str]:
    """Choose among the environments called `name`, which belong to `scopes`, for a secret of `repositories`.

    A secret of certain repositories gets their environments and the shared one. For any other secret, the name must be
    unique. Raises PistageError if no environment is found, or if the name is ambiguous.
    """
    if repositories:
        scopes = [scope for scope in scopes if scope in {SHARED, *repositories}]
    elif len(scopes) > 1:
        message = f"several repositories have an environment {name!r}, such as {scopes[0]} and {scopes[1]}"
        raise PistageError(
            Code.CONFLICT, message, hint="select one with --repo", remedy=RemedyCode.NAME_REPOSITORY.of()
        )
    if not scopes:
        owners = " or ".join(repositories)
        message = f"there is no environment {name!r}"
        if owners:
            message += f" of {owners}"
        remedy = _how_to_set_rule(name, next(iter(repositories), None), is_new=True)
        raise PistageError(Code.INVALID, message, remedy=remedy)
    return scopes


def _deploys_elsewhere(task: Row, target: DeploymentTarget | None, name: str, rule: SecretRule) -> PistageError:
    """Build the error for a task that deploys to none of the environments of the secret `name`."""
    if target is not None and target.rule.repositories:  # this environment has a rule, so it can get its own value
        message = f"{environments_text(name, rule)}, and this task deploys to {target.name}"
        return PistageError(Code.FORBIDDEN, message, remedy=how_to_add(name, task["repository"] or "", target.name))
    why = "this task does not" if target is None else f"this task deploys to {target.name}"
    hint = f"use it only in a task with `deploys: {rule.environments[0]}`; an older commit may lack that"
    return PistageError(Code.FORBIDDEN, f"{environments_text(name, rule)}, and {why}", hint=hint)


def _how_to_set_rule(environment: str, repository: str | None, *, is_new: bool = False) -> Remedy:
    owner = "" if repository in {None, SHARED, SUBMITTED} else repository
    return RemedyCode.SET_ENVIRONMENT_RULE.of(environment=environment, repository=owner, is_new=is_new)


def _escaped(name: str) -> str:
    return name.replace("%", "%25").replace(":", "%3A")
