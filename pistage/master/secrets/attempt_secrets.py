"""Authorizes an attempt's access to secrets and identity tokens, and enforces the rules of bound secrets.

An attempt receives only the secrets that its steps use, and only if each secret's rule allows it. A rule can restrict a
secret to environments, repositories, refs, actions, agents and approvals, and decides whether untrusted runs get it.
Strict projects add further requirements.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping, Sequence
from sqlite3 import Row
from typing import Any, Final

from pistage import wire
from pistage.core import codec
from pistage.core.approvals import ApprovalTerms, describe_secret_requirement
from pistage.core.demand import constraint_text, is_met
from pistage.core.machine.repositories.rows import RepositoryStanding
from pistage.core.model import AgentInfo
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.secrets import (
    ID_TOKEN,
    KEPT_PASSWORD,
    SECRET_GIVEN,
    STORED_PROVIDER_TOKEN,
    SecretRule,
    secret_uses_of,
    stored_name_of,
)
from pistage.errors import Code, PistageError
from pistage.master.secrets import environment_grants, guarded_code, repository_grants, shell_rule
from pistage.master.secrets.environment_grants import DeploymentTarget
from pistage.master.secrets.guarded_code import hint_for_code
from pistage.master.secrets.id_tokens import CLAIMS_OF_COMMIT, IdTokenSigner
from pistage.master.secrets.provider_tokens import tokens_to_create
from pistage.master.secrets.repository_grants import how_to_run_trusted
from pistage.master.secrets.requesting_actions import actions_requesting
from pistage.master.secrets.store import SecretStore
from pistage.master.secrets.suspended_branches import branch_suffix
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import approval_queries, attempt_queries, secret_queries
from pistage.remedies import Remedy
from pistage.value import Frozen, Hidden, replace
from pistage.wire.git import PROVIDER_OUTAGE
from pistage.wire.secrets import SecretsRequest

log = logging.getLogger(__name__)

ISOLATE: Final = (
    "put the `dep` in its own task, with only parameters, resources and timeouts; top-level keys "
    "of the pipeline also apply to it, so move them to the other tasks"
)
ASK_FOR_APPROVAL: Final = "write `approve: true` in that task"


class GrantedSecrets(Frozen, kw_only=False):
    """The secrets that an attempt may receive.

    `values` holds those whose values are already known. `places` holds the location of each of the others in an
    external store, such as Vault. `tokens` names the provider tokens that are yet to be created.
    """

    values: Hidden[dict[str, str]]
    places: dict[str, str]
    attempt: Hidden[Row]  # the row that `requesting_attempt` returned
    tokens: Sequence[str] = ()


async def secrets_for(
    store: SecretStore,
    signer: IdTokenSigner,
    snapshot: Snapshot,
    request: SecretsRequest,
    agent_id: str | None,
    *,
    only: str | None = None,
) -> GrantedSecrets:
    """Authorize and return a running attempt's secrets, and the stored registry passwords for its images.

    `only` restricts the secrets to the one with that name. Raises PistageError:

    - `stale_fence` unless the agent holds that attempt. An `agent_id` of None may request any attempt.
    - `not_found` if a secret does not exist.
    - `forbidden` if a secret is not allowed for this run, step or agent.
    """
    row = await attempt_queries.requesting_attempt(snapshot, request, agent_id)
    _refuse_if_out_of_time(row)
    values: dict[str, str] = {}
    places: dict[str, str] = {}
    task = json.loads(row["spec"])
    every = [one for one in secret_uses_of(task, row["late"]) if only in {None, one.name}]
    if every:
        _refuse_unless_same_repository(row)
    target = await environment_grants.load_target(snapshot, row) if task.get("deploys") else None
    await shell_rule.refuse_if_debugged(snapshot, row, every)
    for use in (one for one in every if one.name.startswith(ID_TOKEN)):
        claims = await _claims(snapshot, row, target, use) | {"agent": row["agent_name"]}
        values[use.name] = signer.sign(use.name.removeprefix(ID_TOKEN), claims, wire.now_ms() // 1000)
    tokens = await tokens_to_create(snapshot, row, every)
    uses = [one for one in every if not one.name.startswith(ID_TOKEN) and one.name not in tokens]
    passwords = _passwords_of(task)
    known = await store.read_all(snapshot, row["project"], dict.fromkeys(_stored_names(uses) + passwords), row)
    # Checked after reading the values, so that no change can slip in between. An environment can request approval too.
    if task.get("approval") or task.get("deploys"):
        await guarded_code.refuse_unless_as_approved(snapshot, row)
    for password in passwords:
        if password not in known:
            raise _lost_password()
        values[password] = known[password].value.decode()
    for use in uses:
        if (secret := known.get(name := stored_name_of(use.name))) is None:
            raise _missing(row, target, name)
        await _refuse_unless_allowed(snapshot, row, target, replace(use, name=name), secret.rule)
        if secret.rule.source:
            places[use.name] = secret.rule.source
        else:
            values[use.name] = secret.value.decode()
    names = ",".join((*values, *places))
    log.debug("attempt=%s agent=%s may have secrets=%s", request.attempt_id, row["agent_name"], names)
    return GrantedSecrets(values, places, row, tokens)


async def refuse_unless_for_attempt(snapshot: Snapshot, attempt: Row, name: str, rule: SecretRule) -> None:
    """Apply the checks of `secrets_for` to a secret that a running attempt requests later, on no action's behalf."""
    use = StepSecret(variable="", name=name, is_exposed=True)
    _refuse_if_out_of_time(attempt)
    _refuse_unless_same_repository(attempt)
    await shell_rule.refuse_if_debugged(snapshot, attempt, [use])
    await _refuse_unless_allowed(snapshot, attempt, await environment_grants.load_target(snapshot, attempt), use, rule)
    if (approval := await approval_queries.given_to(snapshot, attempt["run_id"], attempt["task_name"])) is not None:
        await guarded_code.refuse_unless_as_approved(snapshot, attempt)
        if name not in codec.from_json(ApprovalTerms, approval["terms"]).secrets:
            reason = f"the secret {name!r} was created after the approval was asked, so that approval does not cover it"
            raise PistageError(Code.FORBIDDEN, reason, hint="pistage retry RUN --failed asks again")


async def refuse_unless_for_task(
    snapshot: Snapshot, run_id: str, position: int, rules: Mapping[str, SecretRule]
) -> None:
    """Check that a task may use its secrets, before the task is assigned to an agent.

    Raises the same PistageError as `secrets_for` if access is denied. `rules` maps secret names to their access rules.
    Restrictions to particular agents are ignored, since there is no agent yet.
    """
    row = await attempt_queries.unplaced_task(snapshot, run_id, position)
    uses = secret_uses_of(json.loads(row["spec"]), row["late"])
    await _refuse_unless_usable(snapshot, row, await environment_grants.load_target(snapshot, row), uses, rules)


async def refuse_unless_grantable(snapshot: Snapshot, run_id: str, position: int) -> None:
    """Check that a waiting deployment will get its secrets and identity tokens. For a matrix, check every pending job.

    Raises the PistageError that `secrets_for` would raise later, with the code `unavailable` if the cause is temporary.
    It ignores what is not known yet: the agent, the environment's lock, and an approval that is still to come.

    It also rejects a suspended branch that the environment's rule names, even if the task uses no secret.
    """
    row = await attempt_queries.unplaced_task(snapshot, run_id, position)
    task = json.loads(row["spec"])
    lates = await attempt_queries.runtime_values_of_jobs(snapshot, run_id, position) or [row["late"]]
    jobs = [(task, late) for late in lates]
    if task.get("variants"):
        jobs = [
            (json.loads(spec), late) for spec, late in await attempt_queries.plans_of_jobs(snapshot, run_id, position)
        ]
    uses = list(dict.fromkeys(use for job, late in jobs for use in secret_uses_of(job, late)))
    passwords = _passwords_of(task)
    stored = await secret_queries.sealed(snapshot, row["project"], _stored_names(uses) + passwords, row)
    rules: dict[str, SecretRule] = {name: codec.from_json(SecretRule, one["rule"]) for name, one in stored.items()}
    if any(one not in rules for one in passwords):
        raise _lost_password()
    approvers: tuple[str, ...] = ()
    if (target := await environment_grants.load_target(snapshot, row)) is not None:
        await environment_grants.refuse_if_branch_suspended(snapshot, row, target)
        approvers = target.rule.approved_by  # the deployment will wait for them, and then for the lock
        target = replace(target, has_lock=True, rule=replace(target.rule, approved_by=()))
    if environment_grants.is_approved(await approval_queries.given_to(snapshot, run_id, row["task_name"]), approvers):
        await guarded_code.refuse_unless_as_approved(snapshot, row)
    elif approvers or task.get("approval"):
        rules = {name: replace(rule, approved_by=()) for name, rule in rules.items()}
    await _refuse_unless_usable(snapshot, row, target, uses, rules)


async def _refuse_unless_usable(
    snapshot: Snapshot,
    row: Row,
    target: DeploymentTarget | None,
    uses: Sequence[StepSecret],
    rules: Mapping[str, SecretRule],
) -> None:
    """Apply the checks of `secrets_for` to a task that has no agent yet."""
    if uses:
        _refuse_unless_same_repository(row)
    await shell_rule.refuse_if_debugged(snapshot, row, uses)
    tokens = await tokens_to_create(snapshot, row, uses)
    for use in (replace(one, name=stored_name_of(one.name)) for one in uses if one.name not in tokens):
        if use.name.startswith(ID_TOKEN):
            await _claims(snapshot, row, target, use)
        elif use.name not in rules:
            raise _missing(row, target, use.name)
        else:
            await _refuse_unless_allowed(snapshot, row, target, use, replace(rules[use.name], agents=()))


def _stored_names(uses: Sequence[StepSecret]) -> list[str]:
    return [stored_name_of(use.name) for use in uses]


def _refuse_if_out_of_time(row: Row) -> None:
    # A cancelled task may have no cleanup time left, for example after the run's owner was removed.
    if row["cleanup_until"] is not None and row["cleanup_until"] <= wire.now_ms():
        raise PistageError(Code.STALE_FENCE, "this task was cancelled, and has no time left for cleanup")


def _passwords_of(task: Mapping[str, Any]) -> list[str]:
    return [auth["password"] for auth in auths_in(task) if auth["password"].startswith(KEPT_PASSWORD)]


def _lost_password() -> PistageError:
    hint = "submit the pipeline again, with the password"
    return PistageError(Code.NOT_FOUND, "the registry password is no longer stored", hint=hint)


def _missing(row: Row, target: DeploymentTarget | None, name: str) -> PistageError:
    remedy = _how_to_add(row, target, name)
    if name == STORED_PROVIDER_TOKEN:
        reason = f"only a repository with a GitHub App gets short-lived tokens, and there is no secret {name!r}"
        hint = f"create an access token at the Git provider, and {remedy.hint}"
        return PistageError(Code.NOT_FOUND, reason, hint=hint, remedy=remedy)
    reason = f"there is no secret {name!r}"
    if row["is_untrusted"] and row["is_strict"]:  # it would not get the new secret either
        return PistageError(Code.NOT_FOUND, reason, hint=how_to_run_trusted(row))
    return PistageError(Code.NOT_FOUND, reason, remedy=remedy)


def _how_to_add(row: Row, target: DeploymentTarget | None, name: str) -> Remedy:
    """Return the remedy that adds a missing secret, with the binding that a strict project requires."""
    if not (row["is_strict"] and row["has_repository"]):
        return repository_grants.how_to_add(name)
    environment = target.name if target is not None and target.rule.repositories else ""
    return repository_grants.how_to_add(name, row["repository"], environment)


async def _claims(snapshot: Snapshot, row: Row, target: DeploymentTarget | None, use: StepSecret) -> dict[str, Any]:
    """Return the claims of a step's identity token: where it runs, and its registered action and environment, if any.

    Raises PistageError `forbidden` for an untrusted run.
    """
    if row["is_untrusted"]:
        reason = "runs that are marked untrusted get no identity tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="run this step in a trusted run")
    project = row["project"]
    pipeline = row["name"]
    suffix = "" if row["repository_id"] is None else await branch_suffix(snapshot, row)
    action = await guarded_code.action_for_token(snapshot, row, use)
    claims = {
        "sub": f"project:{project}:action:{action}" if action else f"project:{project}:pipeline:{pipeline}",
        "jti": wire.new_id(),
        "project": project,
        "pipeline": pipeline,
        "action": action,
        "run_id": row["run_id"],
        "run_number": row["number"],
        "task": row["task_name"],
        "environment": "",
    } | (dict.fromkeys(CLAIMS_OF_COMMIT, "") if row["repository_id"] is None else _claims_of_commit(row, suffix))
    if target is None or not target.rule.repositories:  # without a rule, nobody has vouched for the environment
        return claims
    await environment_grants.refuse_unless_admitted(snapshot, row, target, "this identity token")
    return (
        claims | {"environment": target.name} | ({"sub": target.subject(project)} if target.rule.owns_subject else {})
    )


def _claims_of_commit(row: Row, suffix: str) -> dict[str, str]:
    """Return the identity token claims that describe a run's repository and commit.

    These include the subject (`sub`). It names the repository and ref even for a step of an action, because any branch
    may use that action. `suffix` is appended to each claim that names the branch.
    """
    if not row["has_repository"]:
        reason = f"the repository {row['repository']} of this run was removed, so it gets no identity tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="push a new commit")
    git: GitFacts = codec.from_json(GitFacts, row["git"])
    return {
        "sub": f"project:{row['project']}:repository:{git.repository.replace(':', '%3A')}:ref:{git.ref}{suffix}",
        "repository": git.repository,
        "repository_id": row["repository_id"],
        "ref": git.ref + suffix,
        "branch": git.branch + suffix,
        "tag": git.tag,
        "event": git.event,
        "commit": git.commit,
        "pull_request": "" if git.pull_request is None else str(git.pull_request.number),
    }


def auths_in(task: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the registry credentials in a task's JSON representation."""
    return [one["auth"] for one in (*task["contexts"], *task["services"]) if one.get("auth")]


async def _refuse_unless_allowed(
    snapshot: Snapshot, row: Row, target: DeploymentTarget | None, use: StepSecret, rule: SecretRule
) -> None:
    """Check the restrictions of one value of a secret, in the order of docs/reference/secrets.md."""
    if rule.environments:
        await _refuse_unless_of_environment(snapshot, row, target, use.name, rule)
    if rule.repositories:
        await repository_grants.refuse_unless_bound(snapshot, row, use.name, rule)
    if not use.name.startswith(SECRET_GIVEN):
        repository_grants.refuse_if_unbound(row, use.name, rule)
    if row["is_untrusted"] and not rule.allows_untrusted:
        reason = f"the secret {use.name!r} is not for runs that are marked untrusted"
        raise PistageError(Code.FORBIDDEN, reason, hint=how_to_run_trusted(row))
    if rule.agents:
        _refuse_unless_labelled(use.name, rule, row)
    if rule.actions:
        _refuse_unless_asked_by(rule.actions, use, await actions_requesting(snapshot, row, use))
    await guarded_code.refuse_unless_guarded(snapshot, row, use, rule)
    if rule.approved_by:
        approval = await approval_queries.given_to(snapshot, row["run_id"], row["task_name"])
        reason = describe_secret_requirement(use.name, rule.approved_by)
        environment_grants.refuse_unless_approved(approval, rule.approved_by, reason, ASK_FOR_APPROVAL)


async def _refuse_unless_of_environment(
    snapshot: Snapshot, row: Row, target: DeploymentTarget | None, name: str, rule: SecretRule
) -> None:
    if target is None or target.identity not in rule.environment_ids:  # the refusal names all that have a value
        rules = (rule, *(await secret_queries.rules_of_values(snapshot, row["project"], name)).values())
        rule = replace(rule, environments=tuple(dict.fromkeys(owner for one in rules for owner in one.environments)))
    await environment_grants.refuse_unless_owned(snapshot, row, target, name, rule)


def _refuse_unless_labelled(name: str, rule: SecretRule, row: Row) -> None:
    labels = codec.from_json(AgentInfo, row["info"]).labels
    # The agent's join token must also have granted the label. A label such as `os` is only self-reported.
    granted = labels if row["granted"] is None else json.loads(row["granted"])
    unmet = next((one for one in rule.agents if not (is_met(one, labels) and is_met(one, granted))), None)
    if unmet is not None:
        wanted = constraint_text(unmet)
        reason = f"the secret {name!r} is only for agents with {wanted}, which {row['agent_name']} does not have"
        raise PistageError(Code.FORBIDDEN, reason, hint=f"make the task require such an agent: agent: {wanted!r}")
    if row["is_strict"] and (row["granted"] is None or row["asker"] is None):
        reason = (
            f"project {row['project']} is strict, so the secret {name!r} needs labels that a join token granted,"
            f" and {row['agent_name']} authenticates with the cluster token"
        )
        raise PistageError(Code.FORBIDDEN, reason, hint="let the agent join with `pistage agent token --label …`")


def _refuse_unless_same_repository(row: Row) -> None:
    if row["standing"] == RepositoryStanding.REPLACED:
        reason = f"another repository has the address of {row['repository']}, so its runs get no secrets or tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="see pistage repo show")
    if row["standing"] == RepositoryStanding.TRANSFERRED:
        reason = f"{row['repository']} has another owner at its Git provider, so its runs get no secrets or tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="see pistage repo show")
    # A rollback repeats a task that has had these secrets, and must work while the provider is down.
    if row["standing"] == RepositoryStanding.UNCONFIRMED and not row["is_rollback"]:
        reason = f"the Git provider has not confirmed that {row['repository']} is still the same repository"
        hint = "retry once its API answers; see pistage repo show"
        raise PistageError(Code.UNAVAILABLE, reason, hint=hint, details={PROVIDER_OUTAGE: True})


def _refuse_unless_asked_by(actions: Sequence[str], use: StepSecret, askers: Mapping[str, bool]) -> None:
    if any(askers.get(name) for name in actions):
        return
    reason = f"the secret {use.name!r} is only for steps of the registered action {' or '.join(actions)}"
    if not askers.keys().isdisjoint(actions):
        hint = "start a new run, which uses the current version"
        raise PistageError(Code.FORBIDDEN, f"{reason}, and this run has a version that was replaced", hint=hint)
    if use.shared:
        raise PistageError(Code.FORBIDDEN, f"{reason}, and {use.shared}", hint=hint_for_code(use.shared) or ISOLATE)
    raise PistageError(Code.FORBIDDEN, reason, hint=f"let the action do this work, in a step with dep: {actions[0]}")
