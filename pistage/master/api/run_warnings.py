"""Warnings about missing secrets, approvers, notification channels and pipelines that a pipeline file refers to.

These are not errors, because the missing resource may be created before it is needed.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Sequence

from pistage.api_types.common import Finding as FindingAnswer
from pistage.core import codec
from pistage.core.approvals import describe_secret_requirement
from pistage.core.definition import Finding, PlanningResult
from pistage.core.definition.planner.local_runs import skip_steps_without_secrets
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
    asking = {
        (use.name, use.shared, task.approval is not None, task.deploys, plan.git.repository if plan.git else None): (
            plan.name,
            task.name,
        )
        for plan in plans
        for task in plan.tasks
        if task.skip_reason is None
        for job in task.variants or [task]
        for use in job.secret_uses()
        if ":" not in use.name
    }
    if not asking:
        return []
    async with replica.reader.single() as snapshot:
        rules_in = {one: await secret_queries.rules(snapshot, project, *one) for one in {key[-2:] for key in asking}}
        guarded = await approval_queries.guarded_environments(snapshot, project)
    warnings = {}
    for (name, shared, has_approval, deploys, repository), (pipeline, task) in asking.items():
        if name not in (rules := rules_in[deploys, repository]):
            message = f"there is no secret {name!r}, so the task {task!r} will fail"
            warnings[name] = ("no-secret", message, f"set it before the task starts: pistage secret set {name}")
        elif not repository and (rule := codec.from_json(SecretRule, rules[name])).repositories:
            message = f"{repositories_text(name, rule)}, so the task {task!r} will fail"
            warnings[name] = ("no-secret", message, "push the commit; submitted runs never get this secret")
        elif (rule := codec.from_json(SecretRule, rules[name])).environments and not (
            repository and deploys in rule.environments
        ):
            message = f"{environments_text(name, rule)} from a repository, so the task {task!r} will fail"
            hint = f"write `deploys: {rule.environments[0]}` in it, and push the commit"
            warnings[name] = ("no-secret", message, hint)
        elif not (has_approval or deploys in guarded) and (by := rule.approved_by):
            message = (
                f"{describe_secret_requirement(name, by)}, but the task {task!r} requests no approval, so it will fail"
            )
            warnings[name] = ("no-approval", message, ASK_FOR_APPROVAL)
        elif shared and (actions := codec.from_json(SecretRule, rules[name]).actions) and pipeline not in actions:
            message = f"the task {task!r} will not get the secret {name!r}, which is bound to an action: {shared}"
            warnings[name] = ("not-isolated", message, hint_for_code(shared) or ISOLATE)
    return [
        finding_view(Finding(severity="warning", code=code, path="secrets", message=message, hint=hint))
        for code, message, hint in warnings.values()
    ]


async def missing_approvers(replica: Replica, plans: Iterable[Plan], project: str) -> list[FindingAnswer]:
    """Warn about the entries of `approve.by` in `plans` that match no user who can approve."""
    named = [one for plan in plans for task in plan.tasks if task.approval for one in task.approval.by]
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
