"""Finds and checks the "target" of a rollback: the earlier deployment that the rollback repeats.

A "release" identifies what is deployed. The user either names a run with `--to`, or gets the last successful
deployment of another release whose "tests" have passed. Those are the tasks that depend on the deployment.

`repository` is the request's `?repository=`. It is `SHARED`, which is "", if the request names no repository. Every
function raises PistageError `conflict` if there is no usable target.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Sequence
from itertools import dropwhile
from sqlite3 import Row
from typing import Final

from pistage.core.machine.environment_scopes import EnvironmentKey
from pistage.core.repositories.environments import (
    SHARED,
    SUBMITTED,
    EnvironmentRule,
)
from pistage.core.repositories.releases import previous_release, since_retirement
from pistage.errors import Code, PistageError
from pistage.master.secrets.attempt_secrets import refuse_unless_grantable
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import run_queries
from pistage.master.state.queries.repositories import deployment_queries, environment_queries, rollback_queries

_CHOOSE_HINT: Final = "pistage environment show lists the successful deployments; select one with --to"


async def load_default(snapshot: Snapshot, key: EnvironmentKey, repository: str) -> Row:
    """Return the target of a rollback without `--to`.

    A "part" of an environment is what one task of one repository deploys. The request must mean a single part.
    """
    parts = await rollback_queries.load_parts(snapshot, key, repository)
    if len(parts) > 1:
        raise await _ambiguity_error(snapshot, key.name, parts)
    target = await environment_queries.target_of(snapshot, key.name, parts[0]) if parts else None
    if target is None or target["scope"] != key.scope:
        of_repo = "" if repository in {SHARED, key.scope} else f" of {repository[:200]}"
        message = (
            f"{key.name!r} has no earlier successful deployment of another release{of_repo} whose tests have passed"
        )
        raise PistageError(Code.CONFLICT, message, hint=_CHOOSE_HINT)
    await _refuse_while_deploying(snapshot, key, target)
    return target


async def load_of_run(snapshot: Snapshot, key: EnvironmentKey, run: str) -> Row:
    """Return the target of a rollback with `--to RUN`."""
    run_id = await run_queries.resolve_run(snapshot, run, key.project)
    target = await environment_queries.success_of(snapshot, key.name, run_id)
    if target is None or target["scope"] != key.scope:
        raise PistageError(
            Code.CONFLICT, f"{run[:200]} has no successful deployment to {key.name!r}", hint=_CHOOSE_HINT
        )
    return target


def refuse_unless_available(target: Row, repository: str) -> None:
    """Check that the target belongs to the requested repository, and that its run still exists."""
    names_repository = repository not in {SHARED, SUBMITTED}
    if names_repository and repository != target["repository"]:
        raise PistageError(Code.CONFLICT, f"{_title_of(target)} is not a run of {repository[:200]}", hint=_CHOOSE_HINT)
    if not target["has_run"]:
        message = f"the previous successful deployment is in run {_title_of(target)}, which was removed"
        raise PistageError(Code.CONFLICT, message, hint=_CHOOSE_HINT)


def refuse_unless_allowed(target: Row, name: str, environment: Row, rule: EnvironmentRule) -> None:
    """Check that the environment `name`, whose rule may have changed, still accepts the target."""
    title = _title_of(target)
    is_name_reused = rule.names_another(target["repository"], target["repository_id"])  # same name, but another id
    if is_name_reused:
        message = f"{title} may no longer deploy to {name!r}, because its repository was removed and added again"
        raise PistageError(Code.CONFLICT, message, hint="push the commit that you want to deploy, such as a revert")
    if rule.repositories:
        is_allowed = rule.allows(target["repository_id"], target["ref"] or "")
        allowed = rule.text
    else:
        # Without a rule, deployments from a default branch are "protected". Once the environment has had one, only
        # protected deployments may be repeated. `home_id` is the repository of the last one, or None before the first.
        is_allowed = target["is_protected"] or environment["home_id"] is None
        allowed = "a default branch"
    if not is_allowed:  # fail here, because a deployment that is rejected later would mark its commit as failed
        message = f"{title} may no longer deploy to {name!r}, which is for {allowed}"
        raise PistageError(
            Code.CONFLICT, message, hint=f"{_CHOOSE_HINT}, or allow its ref with pistage environment set"
        )


async def refuse_unless_repeatable(snapshot: Snapshot, target: Row) -> None:
    """Check that the target's repository still exists, and that its task would get its secrets again.

    A rollback pauses the environment as soon as it is created, so one that must fail is not created at all.
    """
    title = _title_of(target)
    if target["repository_id"] and await deployment_queries.repository_of(snapshot, target["repository_id"]) is None:
        message = f"{title} cannot deploy again, because its repository {target['repository']} was removed"
        raise PistageError(Code.CONFLICT, message, hint="deploy the commit that you want from a connected repository")
    details = await snapshot.of_runs([target["run_id"]])  # the run may be compacted
    try:
        await refuse_unless_grantable(details, target["run_id"], target["position"], is_repeated=True)
    except PistageError as refusal:
        if refusal.code is not Code.UNAVAILABLE:  # a rollback waits for the end of a temporary problem
            message = f"{title} cannot deploy again: {refusal.message}"
            raise PistageError(Code.CONFLICT, message, hint=refusal.hint, details=refusal.details) from None


async def _refuse_while_deploying(snapshot: Snapshot, key: EnvironmentKey, target: Row) -> None:
    """Refuse to choose a target while its repository deploys, since that may be the fix and the target the bad release.

    The state machine refuses a rollback during another rollback.
    """
    current = await environment_queries.current(snapshot, *key)
    if current is None or current["state"] != "running" or current["is_rollback"]:
        return
    if current["repository"] != target["repository"]:
        return

    def command(*options: str) -> str:
        selector = ["--repo", target["repository"]] if target["repository"] else []
        return f"`{shlex.join(['pistage', 'environment', 'rollback', key.name, *selector, *options])}`"

    running, previous = _title_of(current), _title_of(target)
    choices = [
        f"if {running} is the fix, let it finish",
        f"to cancel it and deploy {previous}: {command('--cancel-running')}",
        f"to deploy {previous} after it: {command('--to', previous)}",
    ]
    if (earlier := await _release_before(snapshot, key, target)) is not None:
        choices.append(f"to deploy the release before that: {command('--to', _title_of(earlier))}")
    message = f"{running} is still deploying to {key.name!r}, so it is unclear which release is the bad one"
    raise PistageError(Code.CONFLICT, message, hint="; ".join(choices))


async def _release_before(snapshot: Snapshot, key: EnvironmentKey, target: Row) -> Row | None:
    """Return the deployment that a rollback would repeat if the target were the current one."""
    history = since_retirement(await deployment_queries.load_history(snapshot, key))
    of_task = [one for one in history if (one.repository, one.task) == (target["repository"], target["task"])]
    earlier = previous_release(list(dropwhile(lambda one: one.run_id != target["run_id"], of_task)))
    return None if earlier is None else await environment_queries.success_of(snapshot, key.name, earlier.run_id)


async def _ambiguity_error(
    snapshot: Snapshot, name: str, parts: Sequence[rollback_queries.EnvironmentPart]
) -> PistageError:
    """Build the error for a request that could mean several parts. Its hint has the command that rolls back each."""
    counts = Counter(part.latest.repository for part in parts)
    choices = []
    for part in parts:
        repository = part.latest.repository
        words = ["pistage", "environment", "rollback", name]
        if repository:
            words += ["--repo", repository]
        task = f"task {part.latest.task!r} of {repository or ''}{part.latest.file}"
        if repository and counts[repository] == 1:  # `--repo` is enough to select this part
            choices.append(f"for {repository}: `{shlex.join(words)}`")
        elif target := await environment_queries.target_of(snapshot, name, part):
            words += ["--to", _title_of(target)]
            choices.append(f"for {task}: `{shlex.join(words)}`")
        else:
            choices.append(f"{task} has no earlier good release")
    message = f"several {'repositories' if len(counts) > 1 else 'tasks'} deploy to {name!r}; name one to roll back"
    return PistageError(Code.CONFLICT, message, hint="; ".join(choices))


def _title_of(target: Row) -> str:
    return f"{target['pipeline']}#{target['number']}"
