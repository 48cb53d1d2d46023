"""Warnings about missing secrets, approvers, notification channels and pipelines that a pipeline file refers to.

These are not errors, because the missing resource may be created before it is needed.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from pistage.api_types.common import Finding as FindingAnswer
from pistage.core import codec
from pistage.core.approvals import describe_secret_requirement
from pistage.core.definition import Finding, PlanningResult
from pistage.core.definition.planner.local_runs import skip_steps_without_secrets
from pistage.core.definition.planner.tree_deployments import skip_deployments
from pistage.core.notices import Notify
from pistage.core.plans.plan import Plan
from pistage.core.plans.secrets import SecretRule
from pistage.errors import closest_match
from pistage.master.api.views.approver_warnings import IN_PIPELINE, unknown_approvers
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import finding_view
from pistage.master.secrets.attempt_secrets import ASK_FOR_APPROVAL, ISOLATE
from pistage.master.secrets.environment_grants import environments_text
from pistage.master.secrets.guarded_code import hint_for_code
from pistage.master.secrets.repository_grants import repositories_text
from pistage.master.state.queries import action_queries, approval_queries, notice_queries, secret_queries


class _SecretUse(NamedTuple):
    """What decides whether a task gets a secret. Tasks that agree in all of this share one warning."""

    name: str
    # A secret that is bound to an action is given only to an action that is isolated from its caller. This text says
    # why the action that uses the secret is not isolated. It is empty if the action is isolated.
    shared: str
    has_approval: bool
    deploys: str | None  # the environment to which the task deploys
    repository: str | None


async def for_local_run(replica: Replica, planned: PlanningResult, project: str, *, may_deploy: bool) -> PlanningResult:
    """Return the plan of a local working tree without unconfirmed deployments and the steps that lack a secret."""
    return await without_missing_secrets(replica, planned if may_deploy else skip_deployments(planned), project)


async def without_missing_secrets(replica: Replica, planned: PlanningResult, project: str) -> PlanningResult:
    """Return a plan in which steps with unavailable secrets are skipped, with a warning about the skips.

    This is for runs of a local working tree. A secret is unavailable to such a run if the secret does not exist or is
    restricted to certain repositories or environments.
    """
    async with replica.reader.single() as snapshot:
        rules = await secret_queries.rules(snapshot, project)
    reserved = {name for name, rule in rules.items() if codec.from_json(SecretRule, rule).needs_repository}
    return skip_steps_without_secrets(planned, rules.keys() - reserved, reserved)


async def missing_secrets(replica: Replica, plans: Iterable[Plan], project: str) -> list[FindingAnswer]:
    """Warn about secrets that the steps in `plans` would not receive if they started now, for example because a secret
    does not exist or needs an approval.
    """
    uses = _secret_uses_in(plans)
    if not uses:
        return []
    # The rules of the secrets are loaded once for each pair of an environment and a repository.
    places = {(use.deploys, use.repository) for use in uses}
    async with replica.reader.single() as snapshot:
        rules_in = {place: await secret_queries.rules(snapshot, project, *place) for place in places}
        guarded = await approval_queries.guarded_environments(snapshot, project)
    warnings = {}
    for use, (pipeline, task) in uses.items():
        warning = _warning_about(use, pipeline, task, rules_in[use.deploys, use.repository], guarded)
        if warning is not None:
            warnings[use.name] = warning
    return [finding_view(warning) for warning in warnings.values()]


async def missing_approvers(replica: Replica, plans: Iterable[Plan], project: str) -> list[FindingAnswer]:
    """Warn about the entries of `approve.by` in `plans` that match no user who can approve."""
    named: list[str] = []
    for plan in plans:
        for task in plan.tasks:
            if task.approval:
                named += task.approval.by
    return await missing_among(replica, named, project)


async def missing_among(replica: Replica, named: Sequence[str], project: str) -> list[FindingAnswer]:
    """Warn about the entries of `approve.by` in `named` that match no user who can approve."""
    if not named:
        return []
    async with replica.reader.single() as snapshot:
        return await unknown_approvers(snapshot, project, named, IN_PIPELINE)


async def missing_receivers(replica: Replica, notify: Sequence[Notify], project: str) -> Sequence[FindingAnswer]:
    """Return a warning for each notification channel in `notify` that does not exist yet."""
    named = {one.to for one in notify if one.to}
    if not named:
        return []
    async with replica.reader.single() as snapshot:
        known = {row["name"] for row in await notice_queries.receivers(snapshot, project)}
    return [
        finding_view(
            Finding(
                severity="warning",
                code="no-receiver",
                message=f"there is no notification channel {name!r}",
                hint=f"add it before the run ends: pistage notification add {shlex.quote(name)} URL",
                path="notify",
            )
        )
        for name in sorted(named - known)
    ]


async def unknown_pipelines(replica: Replica, names: Collection[str], project: str, path: str) -> list[FindingAnswer]:
    """Return a warning for each pipeline name that has never run and is not registered."""
    if not names:
        return []
    async with replica.reader.single() as snapshot:
        known = await action_queries.pipeline_names(snapshot, project)
    return [finding_view(_no_pipeline(name, known, path)) for name in sorted(set(names) - known)]


def _no_pipeline(name: str, known: Collection[str], path: str) -> Finding:
    near = closest_match(name, known)
    return Finding(
        severity="warning",
        code="no-pipeline",
        message=f"unknown pipeline {name!r}; this has no effect until a pipeline with exactly this name runs",
        hint=f"did you mean {near!r}?" if near else "`pistage ps` lists names",
        path=path,
    )


def _secret_uses_in(plans: Iterable[Plan]) -> dict[_SecretUse, tuple[str, str]]:
    """Map each use of a secret to the names of the last pipeline and task that have it."""
    uses = {}
    for plan in plans:
        repository = plan.git.repository if plan.git else None
        for task in plan.tasks:
            if task.skip_reason is not None:
                continue
            for job in task.variants or [task]:
                for use in job.secret_uses():
                    is_internal = ":" in use.name  # internal secrets have a prefix with a colon, such as "registry:"
                    if is_internal:
                        continue
                    key = _SecretUse(
                        name=use.name,
                        shared=use.shared,
                        has_approval=task.approval is not None,
                        deploys=task.deploys,
                        repository=repository,
                    )
                    uses[key] = (plan.name, task.name)
    return uses


def _warning_about(
    use: _SecretUse, pipeline: str, task: str, rules: Mapping[str, str], guarded: Collection[str]
) -> Finding | None:
    """Explain why a task would not get a secret, or return None if it would.

    `rules` maps the name of each existing secret to its `SecretRule` as JSON. A rule can restrict the secret to certain
    repositories, environments and actions, and can require an approval. `guarded` names the environments that have
    approvers, so that every deployment to them asks for an approval.
    """
    name = use.name
    if name not in rules:
        message = f"there is no secret {name!r}, so the task {task!r} will fail"
        return _secret_warning("no-secret", message, f"set it before the task starts: pistage secret set {name}")
    rule: SecretRule = codec.from_json(SecretRule, rules[name])
    if rule.repositories and not use.repository:
        message = f"{repositories_text(name, rule)}, so the task {task!r} will fail"
        return _secret_warning("no-secret", message, "push the commit; submitted runs never get this secret")
    deploys_there = use.repository and use.deploys in rule.environments
    if rule.environments and not deploys_there:
        message = f"{environments_text(name, rule)} from a repository, so the task {task!r} will fail"
        hint = f"write `deploys: {rule.environments[0]}` in it, and push the commit"
        return _secret_warning("no-secret", message, hint)
    asks_for_approval = use.has_approval or use.deploys in guarded
    if rule.approved_by and not asks_for_approval:
        requirement = describe_secret_requirement(name, rule.approved_by)
        message = f"{requirement}, but the task {task!r} requests no approval, so it will fail"
        return _secret_warning("no-approval", message, ASK_FOR_APPROVAL)
    if use.shared and rule.actions and pipeline not in rule.actions:
        message = f"the task {task!r} will not get the secret {name!r}, which is bound to an action: {use.shared}"
        return _secret_warning("not-isolated", message, hint_for_code(use.shared) or ISOLATE)
    return None


def _secret_warning(code: str, message: str, hint: str) -> Finding:
    return Finding(severity="warning", code=code, path="secrets", message=message, hint=hint)
