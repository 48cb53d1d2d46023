"""Authorizes an attempt's access to secrets and identity tokens, and enforces the rules of bound secrets.

An attempt receives only the secrets that its steps use. `secrets_for` checks, in this order, that:

1. The agent holds the attempt, and a cancelled attempt still has time for cleanup.
2. The run's repository is still the one that was added.
3. No debug shell can expose the secrets (`shell_rule`).
4. The task may have its identity tokens (`id_token_claims`), and tokens for its Git provider (`provider_tokens`).
5. An approved task is still as it was approved (`guarded_code`).
6. Each stored secret exists, and the task meets all restrictions of its `SecretRule` (docs/reference/secrets.md).

Three functions apply the same rules at other times:

- `refuse_unless_grantable`: while a deployment waits for its approval, or for its turn (the environment's "lock").
- `refuse_unless_for_task`: before a task is assigned to an agent.
- `refuse_unless_for_attempt`: when a running attempt asks for one more secret, such as the login for an image push.

A "use" is one step's request for one secret. Throughout, `row` describes a task and its run, and `target` is the
environment that the task deploys to, if any.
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
from pistage.core.machine.repositories.rows import RepositoryStanding
from pistage.core.plans.plan import StepSecret
from pistage.core.plans.secrets import (
    ID_TOKEN,
    KEPT_PASSWORD,
    SECRET_GIVEN,
    SecretRule,
    secret_uses_of,
    stored_name_of,
)
from pistage.errors import Code, PistageError
from pistage.master.secrets import agent_grants, environment_grants, guarded_code, repository_grants, shell_rule
from pistage.master.secrets.environment_grants import DeploymentTarget
from pistage.master.secrets.guarded_code import hint_for_code
from pistage.master.secrets.id_token_claims import load_claims
from pistage.master.secrets.id_tokens import IdTokenSigner
from pistage.master.secrets.missing_secrets import lost_password, missing_secret
from pistage.master.secrets.provider_tokens import tokens_to_create
from pistage.master.secrets.repository_grants import how_to_run_trusted
from pistage.master.secrets.requesting_actions import actions_requesting
from pistage.master.secrets.store import SecretStore
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import approval_queries, attempt_queries, secret_queries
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
    task = json.loads(row["spec"])
    runtime_values = row["late"]  # they decide which steps are skipped, and so use no secret
    uses = [use for use in secret_uses_of(task, runtime_values) if only is None or use.name == only]
    if uses:
        _refuse_unless_same_repository(row)
    target = await environment_grants.load_target(snapshot, row) if task.get("deploys") else None
    await shell_rule.refuse_if_debugged(snapshot, row, uses)

    values = await _sign_id_tokens(signer, snapshot, row, target, uses)
    provider_tokens = await tokens_to_create(snapshot, row, uses)

    stored_uses = [use for use in uses if _is_stored(use, provider_tokens)]
    passwords = _passwords_of(task)
    distinct_names = dict.fromkeys(_stored_names(stored_uses) + passwords)
    # A secret can have several values, such as one per environment. The task selects among them.
    stored = await store.read_all(snapshot, row["project"], distinct_names, task=row)
    # Checked after reading the values, so that no change can slip in between. An environment can request approval too.
    if task.get("approval") or task.get("deploys"):
        await guarded_code.refuse_unless_as_approved(snapshot, row)
    for password in passwords:
        if password not in stored:
            raise lost_password()
        values[password] = stored[password].value.decode()
    places: dict[str, str] = {}
    for use in stored_uses:
        name = stored_name_of(use.name)
        secret = stored.get(name)
        if secret is None:
            raise missing_secret(row, target, name)
        await _refuse_unless_allowed(snapshot, row, target, replace(use, name=name), secret.rule)
        if secret.rule.source:  # the value is in an external store
            places[use.name] = secret.rule.source
        else:
            values[use.name] = secret.value.decode()

    names = ",".join((*values, *places))
    log.debug("attempt=%s agent=%s may have secrets=%s", request.attempt_id, row["agent_name"], names)
    return GrantedSecrets(values, places, row, provider_tokens)


async def refuse_unless_for_attempt(snapshot: Snapshot, attempt: Row, name: str, rule: SecretRule) -> None:
    """Apply the checks of `secrets_for` to a secret that a running attempt requests later, on no action's behalf."""
    # No step declares this use, so it has no variable. `is_exposed` means that the user who started the run could read
    # the secret. It is set so that this use cannot get a secret that is restricted to an action.
    use = StepSecret(variable="", name=name, is_exposed=True)
    _refuse_if_out_of_time(attempt)
    _refuse_unless_same_repository(attempt)
    await shell_rule.refuse_if_debugged(snapshot, attempt, [use])
    target = await environment_grants.load_target(snapshot, attempt)
    await _refuse_unless_allowed(snapshot, attempt, target, use, rule)
    approval = await approval_queries.given_to(snapshot, attempt["run_id"], attempt["task_name"])
    if approval is None:
        return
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
    target = await environment_grants.load_target(snapshot, row)
    await _refuse_unless_usable(snapshot, row, target, uses, rules)


async def refuse_unless_grantable(snapshot: Snapshot, run_id: str, position: int, *, is_repeated: bool = False) -> None:
    """Check that a waiting deployment will get its secrets and identity tokens. For a matrix, check every pending job.

    Raises the PistageError that `secrets_for` would raise later, with the code `unavailable` if the cause is temporary.
    It ignores what is not known yet: the agent, the environment's lock, and an approval that is still to come.

    It also raises if the environment's rule admits the run only because it names the run's branch, and that branch is
    suspended. This applies even if the task uses no secret.

    With `is_repeated`, the deployment has ended, and the check is for a rollback to it, which asks for a new approval.
    """
    row = await attempt_queries.unplaced_task(snapshot, run_id, position)
    task = json.loads(row["spec"])
    uses = await _load_uses_of_jobs(snapshot, run_id, position, task, row["late"])
    passwords = _passwords_of(task)
    stored = await secret_queries.sealed(snapshot, row["project"], _stored_names(uses) + passwords, row)
    rules: dict[str, SecretRule] = {name: codec.from_json(SecretRule, one["rule"]) for name, one in stored.items()}
    if any(password not in rules for password in passwords):
        raise lost_password()

    approvers: tuple[str, ...] = ()
    target = await environment_grants.load_target(snapshot, row)
    if target is not None:
        await environment_grants.refuse_if_branch_suspended(snapshot, row, target)
        # The deployment will wait for the environment's approvers and then for its lock. To check it as if it had both,
        # remove the approvers from the rule and mark the lock as held.
        approvers = target.rule.approved_by
        target = replace(target, has_lock=True, rule=replace(target.rule, approved_by=()))

    approval = await approval_queries.given_to(snapshot, run_id, row["task_name"])
    if not is_repeated and environment_grants.is_approved(approval, approvers):
        await guarded_code.refuse_unless_as_approved(snapshot, row)
    elif approvers or task.get("approval"):
        # An approval is still to come. It may be from someone whom the secrets require, so skip that requirement.
        rules = {name: replace(rule, approved_by=()) for name, rule in rules.items()}
    await _refuse_unless_usable(snapshot, row, target, uses, rules)


def auths_in(task: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the registry credentials in a task's JSON representation."""
    return [one["auth"] for one in (*task["contexts"], *task["services"]) if one.get("auth")]


async def _sign_id_tokens(
    signer: IdTokenSigner, snapshot: Snapshot, row: Row, target: DeploymentTarget | None, uses: Sequence[StepSecret]
) -> dict[str, str]:
    """Return the identity tokens among `uses` by name. Raises PistageError if the attempt may not have one."""
    tokens = {}
    for use in uses:
        if use.name.startswith(ID_TOKEN):
            audience = use.name.removeprefix(ID_TOKEN)
            claims = await load_claims(snapshot, row, target, use)
            claims["agent"] = row["agent_name"]
            tokens[use.name] = signer.sign(audience, claims, wire.now_ms() // 1000)
    return tokens


async def _load_uses_of_jobs(
    snapshot: Snapshot, run_id: str, position: int, task: Mapping[str, Any], own_values: str | None
) -> list[StepSecret]:
    """Return the distinct uses of secrets by the pending jobs of a matrix, or else by the task itself.

    The values of runtime expressions decide which steps are skipped and so use no secret. Each job has its own values,
    and `own_values` are those of the task.
    """
    values_of_pending = await attempt_queries.runtime_values_of_jobs(snapshot, run_id, position)
    uses: list[StepSecret] = []
    if task.get("variants"):  # the jobs have different plans
        for spec, runtime_values in await attempt_queries.plans_of_jobs(snapshot, run_id, position):
            uses += secret_uses_of(json.loads(spec), runtime_values)
    elif values_of_pending:
        for job_values in values_of_pending:
            uses += secret_uses_of(task, job_values)
    else:
        uses += secret_uses_of(task, own_values)
    return list(dict.fromkeys(uses))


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
    provider_tokens = await tokens_to_create(snapshot, row, uses)
    for requested in uses:
        if requested.name in provider_tokens:  # `tokens_to_create` has checked it
            continue
        use = replace(requested, name=stored_name_of(requested.name))
        if use.name.startswith(ID_TOKEN):
            await load_claims(snapshot, row, target, use)  # raises if the task may not have the token
        elif use.name not in rules:
            raise missing_secret(row, target, use.name)
        else:
            rule_for_any_agent = replace(rules[use.name], agents=())
            await _refuse_unless_allowed(snapshot, row, target, use, rule_for_any_agent)


def _refuse_if_out_of_time(row: Row) -> None:
    # A cancelled task may have no cleanup time left, for example after the run's owner was removed.
    if row["cleanup_until"] is not None and row["cleanup_until"] <= wire.now_ms():
        raise PistageError(Code.STALE_FENCE, "this task was cancelled, and has no time left for cleanup")


def _refuse_unless_same_repository(row: Row) -> None:
    """Check the repository's `standing`: whether its URL still leads to the repository that was added to Pistage."""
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


async def _refuse_unless_allowed(
    snapshot: Snapshot, row: Row, target: DeploymentTarget | None, use: StepSecret, rule: SecretRule
) -> None:
    """Check the restrictions of one value of a secret, in the order of docs/reference/secrets.md.

    A secret can have different values for different environments, and each value has its own `rule`.
    """
    if rule.environments:
        await _refuse_unless_of_environment(snapshot, row, target, use.name, rule)
    if rule.repositories:  # the run must be for one of them, and for an allowed branch or tag
        await repository_grants.refuse_unless_bound(snapshot, row, use.name, rule)
    # A strict project requires secrets to be bound to the run's repository, except for those supplied with the run.
    is_secret_input = use.name.startswith(SECRET_GIVEN)
    if not is_secret_input:
        repository_grants.refuse_if_unbound(row, use.name, rule)
    if row["is_untrusted"] and not rule.allows_untrusted:
        reason = f"the secret {use.name!r} is not for runs that are marked untrusted"
        raise PistageError(Code.FORBIDDEN, reason, hint=how_to_run_trusted(row))
    if rule.agents:
        agent_grants.refuse_unless_labelled(row, use.name, rule)
    if rule.actions:
        _refuse_unless_asked_by(rule.actions, use, await actions_requesting(snapshot, row, use))
    # A restricted secret is denied if action code that no admin has reviewed can influence the task.
    await guarded_code.refuse_unless_guarded(snapshot, row, use, rule)
    if rule.approved_by:
        approval = await approval_queries.given_to(snapshot, row["run_id"], row["task_name"])
        reason = describe_secret_requirement(use.name, rule.approved_by)
        environment_grants.refuse_unless_approved(approval, rule.approved_by, reason, ASK_FOR_APPROVAL)


async def _refuse_unless_of_environment(
    snapshot: Snapshot, row: Row, target: DeploymentTarget | None, name: str, rule: SecretRule
) -> None:
    """Check that the task deploys to an environment of the secret `name`, and that this environment admits the run."""
    if target is None or target.identity not in rule.environment_ids:
        # The task will be refused. Let the message name every environment that has a value of this secret.
        environments = list(rule.environments)
        rules_of_values = await secret_queries.rules_of_values(snapshot, row["project"], name)
        for other in rules_of_values.values():
            environments += other.environments
        rule = replace(rule, environments=tuple(dict.fromkeys(environments)))
    await environment_grants.refuse_unless_owned(snapshot, row, target, name, rule)


def _refuse_unless_asked_by(actions: Sequence[str], use: StepSecret, is_current: Mapping[str, bool]) -> None:
    """Check that the current version of one of `actions` requests the secret.

    `is_current` has an entry for each action that requests it: whether the run has that action's current version.
    """
    if any(is_current.get(name) for name in actions):
        return
    reason = f"the secret {use.name!r} is only for steps of the registered action {' or '.join(actions)}"
    if any(name in is_current for name in actions):  # an allowed action requests it, but in an older version
        hint = "start a new run, which uses the current version"
        raise PistageError(Code.FORBIDDEN, f"{reason}, and this run has a version that was replaced", hint=hint)
    if use.shared:  # the reason why the action's steps are not isolated from the rest of the pipeline
        raise PistageError(Code.FORBIDDEN, f"{reason}, and {use.shared}", hint=hint_for_code(use.shared) or ISOLATE)
    raise PistageError(Code.FORBIDDEN, reason, hint=f"let the action do this work, in a step with dep: {actions[0]}")


def _is_stored(use: StepSecret, provider_tokens: Sequence[str]) -> bool:
    """Return whether a step uses a stored secret, as opposed to a token that is created for the attempt."""
    return not use.name.startswith(ID_TOKEN) and use.name not in provider_tokens


def _stored_names(uses: Sequence[StepSecret]) -> list[str]:
    """Return the names under which the secrets are stored.

    They differ from those in `uses` only for provider tokens, which one stored secret replaces without a GitHub App.
    """
    return [stored_name_of(use.name) for use in uses]


def _passwords_of(task: Mapping[str, Any]) -> list[str]:
    """Return the names under which the registry passwords of a task are stored."""
    return [auth["password"] for auth in auths_in(task) if auth["password"].startswith(KEPT_PASSWORD)]
