"""Builds the message that assigns an attempt to an agent, with resolved runtime expressions and input files.

One query loads each attempt as a `_QueuedAttempt`. `_basic_assignment` builds the message from that alone, and
`_assignment_or_end` adds the parts that need further queries.

An agent rejects an assignment with a field that it does not know. A newer field is therefore set only if the agent
supports its feature, and is otherwise omitted or emulated. One feature can cover several fields: `FACTS` includes the
run's URL, and `TAGS` includes reporting the digests of images.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterator, Sequence

from pistage import wire
from pistage.core import codec, limits
from pistage.core import demand as demands
from pistage.core.approvals import variables_of
from pistage.core.bounded_cache import memoized
from pistage.core.commands import Finished
from pistage.core.commands.versions import DIGESTS_SINCE, SERVICE_LOGS_SINCE, STORED_IMAGES_SINCE, VOLUME_CHECKS_SINCE
from pistage.core.features import Feature
from pistage.core.machine.access.project_isolation import ARE_PROJECTS_ISOLATED
from pistage.core.machine.placement.colocation import FATAL_VOLUME_LOSS
from pistage.core.machine.runs.cache_owners import OWNER_OF_ATTEMPT, cache_owner
from pistage.core.machine.runs.matrix import SPEC
from pistage.core.model import AgentInfo, Result, State
from pistage.core.plans.build_storage import layers_prefix, short_hash
from pistage.core.plans.builds import built_digest
from pistage.core.plans.external_names import ReservedNameError, with_external_names
from pistage.core.plans.plan import FailureClass, Plan, Task, mounted_volumes
from pistage.core.plans.registries import registries_of
from pistage.core.plans.resolved_tasks import texts_of, with_runtime_values
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.secrets import SECRET_OF_REGISTRY
from pistage.core.plans.shared_parameters import with_shared_parameters
from pistage.core.plans.transforms import (
    as_approved,
    with_date_exported,
    with_exports,
    with_shared_mounts_read_only,
    with_triggering_actor,
)
from pistage.core.reuse.dates import date_variables
from pistage.core.values.parameters import loads
from pistage.errors import PistageError
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import image_queries
from pistage.master.state.queries.actor_queries import login_of
from pistage.master.state.queries.file_queries import MissingArtifactError, files_at_start
from pistage.master.state.queries.repositories import checkout_queries
from pistage.value import Frozen, Hidden, asdict, replace

log = logging.getLogger(__name__)

#: Returns the URL of a run's web page, given its project and id.
UrlOfRun = Callable[[str, str], str]


class _QueuedAttempt(Frozen):
    """An attempt that is about to be assigned: a row of `_ASSIGNMENTS`. As in SQLite, the flags are 0, 1 or None."""

    id: str
    fence: int  # the fencing token, which reports about the attempt must carry
    number: int
    agent_json: str  # the agent's `AgentInfo`

    run_id: str
    run_number: int
    run_name: str
    project: str
    owner: str
    retry_of: str | None
    scheduled_at: int | None  # set if a schedule created the run
    plan_json: Hidden[str]
    is_untrusted: int
    has_deployment: int

    task_name: str
    task_json: Hidden[str]  # the task's plan; a matrix job without a plan of its own has that of its matrix
    runtime_values_json: Hidden[str | None]  # the values of the task's runtime expressions
    matrix_json: str | None
    demand_json: str  # what the task requires of an agent
    gang: str | None  # its group of co-located tasks
    # The task's volumes were lost, but it is a cleanup task, which runs anyway.
    runs_without_volumes: int
    # A failed step must not be paused for debugging: the task has `may_fail`, or an earlier pause failed or expired.
    is_never_paused: int
    # Who approved the task, and with which inputs. A matrix job has its matrix's approval.
    approved_by: str | None
    approval_inputs_json: Hidden[str]

    cluster_id: str | None
    are_projects_isolated: int
    registry_secrets_json: str  # the names of the project's registry logins
    # The features that all masters support.
    masters_check_volumes: int
    masters_store_service_logs: int
    masters_store_digests: int
    masters_store_images: int

    def agent_supports(self, feature: Feature) -> bool:
        return _supports(self.agent_json, feature)


_COMMAND_VERSION = "(SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'command_version')"
# One `_QueuedAttempt` for each queued attempt in a JSON list of ids, in that order. `FATAL_VOLUME_LOSS` is NULL unless
# the loss keeps the task from running. The range of secret names selects the prefix "registry:", since ";" follows ":".
_ASSIGNMENTS = f"""
SELECT attempt.id, attempt.fence, attempt.number, agent.info AS agent_json,
  run.id AS run_id, run.number AS run_number, run.name AS run_name, run.project, run.owner, run.retry_of,
  run.nominal AS scheduled_at, run.plan AS plan_json, run.is_untrusted,
  EXISTS (SELECT 1 FROM deployment WHERE deployment.run_id = run.id) AS has_deployment,
  task.name AS task_name, {SPEC} AS task_json, task_values.late AS runtime_values_json,
  task_values.matrix AS matrix_json, task.demand AS demand_json, task.gang,
  task.volume_loss IS NOT NULL AND {FATAL_VOLUME_LOSS} IS NULL AS runs_without_volumes,
  task.may_fail OR EXISTS (SELECT 1 FROM hold WHERE hold.run_id = run.id AND hold.task = task.name
                           AND hold.outcome IN ('failed', 'expired')) AS is_never_paused,
  approval.decided_by AS approved_by, approval.inputs AS approval_inputs_json,
  (SELECT value FROM meta WHERE key = 'cluster_id') AS cluster_id,
  {ARE_PROJECTS_ISOLATED} AS are_projects_isolated,
  (SELECT json_group_array(secret.name) FROM secret WHERE secret.project = run.project
   AND secret.name >= 'registry:' AND secret.name < 'registry;') AS registry_secrets_json,
  {_COMMAND_VERSION} >= {VOLUME_CHECKS_SINCE} AS masters_check_volumes,
  {_COMMAND_VERSION} >= {SERVICE_LOGS_SINCE} AS masters_store_service_logs,
  {_COMMAND_VERSION} >= {DIGESTS_SINCE} AS masters_store_digests,
  {_COMMAND_VERSION} >= {STORED_IMAGES_SINCE} AS masters_store_images
FROM json_each(?) AS asked JOIN attempt ON attempt.id = asked.value AND attempt.state = 'queued'
JOIN run ON run.id = attempt.run_id JOIN agent ON agent.id = attempt.agent_id
JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
LEFT JOIN task_values ON task_values.run_id = task.run_id AND task_values.position = task.position
LEFT JOIN approval ON approval.run_id = task.run_id AND approval.position = COALESCE(task.leg_of, task.position)
ORDER BY asked.key
"""


_TASK_OF_ATTEMPT = f"""
SELECT {SPEC} AS spec, task_values.late
FROM attempt JOIN task ON task.run_id = attempt.run_id AND task.position = attempt.position
LEFT JOIN task_values ON task_values.run_id = task.run_id AND task_values.position = task.position
WHERE attempt.id = ?
"""


async def assignments(
    snapshot: Snapshot, attempt_ids: Sequence[str], url_of_run: UrlOfRun | None = None, *, is_traced: bool = False
) -> tuple[list[wire.Assign], list[Finished]]:
    """Build the messages that assign the attempts in `attempt_ids` to their agents.

    Return the messages, and a second list with a `Finished` event for each attempt that cannot start.
    """
    if not attempt_ids:
        return [], []
    messages = []
    ends = []
    for row in await snapshot.rows(_ASSIGNMENTS, (json.dumps(attempt_ids),)):
        attempt = _QueuedAttempt(**dict(row))
        outcome = await _assignment_or_end(snapshot, attempt, url_of_run)
        if isinstance(outcome, Result):
            ends.append(Finished(at=wire.now_ms(), attempt_id=attempt.id, fence=attempt.fence, result=outcome))
        else:
            if is_traced and attempt.agent_supports(Feature.TRACES):
                outcome = replace(outcome, is_traced=True)
            messages.append(outcome)
    return messages, ends


async def task_of_attempt(snapshot: Snapshot, attempt_id: str) -> Task | None:
    """Return an attempt's task with its runtime expressions resolved, or None if the attempt does not exist."""
    row = await snapshot.row(_TASK_OF_ATTEMPT, (attempt_id,))
    return None if row is None else with_runtime_values(_task_from(row["spec"]), json.loads(row["late"] or "[]"))


def uses_built_images(task: Task) -> bool:
    """Return whether a task may make or use an unpushed image."""
    return task.needs_engine or task.has_publish or any(built_digest(one.image) for one in task.containers)


async def _assignment_or_end(
    snapshot: Snapshot, attempt: _QueuedAttempt, url_of_run: UrlOfRun | None
) -> wire.Assign | Result:
    """Return the assignment of an attempt, or the result that ends the attempt if it cannot start."""
    try:
        mismatch = _mismatch(attempt.demand_json, attempt.agent_json, is_untrusted=bool(attempt.is_untrusted))
        if mismatch is not None:
            return Result(state=State.LOST, failure=FailureClass.LOST, reason=f"its agent has changed: {mismatch}")
        assign = await _with_actor_of_retry(snapshot, _basic_assignment(attempt), attempt)
        if assign.volumes and attempt.masters_check_volumes and attempt.agent_supports(Feature.VOLUME_CHECKS):
            assign = replace(assign, used_volumes=await _used_volumes(snapshot, attempt, assign))
        if attempt.has_deployment and attempt.agent_supports(Feature.STORED_CHECKOUTS):
            assign = await _with_stored_checkout(snapshot, assign, attempt)
        if assign.task.checks_tags and attempt.retry_of:
            assign = replace(assign, earlier_digests=await image_queries.digests_of_release(snapshot, attempt.id))
        if assign.task.has_build:
            assign = await _with_build_storage(snapshot, assign, attempt)
        run_url = ""
        if url_of_run and attempt.agent_supports(Feature.FACTS):
            run_url = url_of_run(attempt.project, assign.run_id)
        return replace(assign, run_url=run_url, files=await _input_files(snapshot, assign, attempt))
    except (MissingArtifactError, ReservedNameError) as refusal:
        return Result(state=State.FAILED, failure=FailureClass.REFUSED, reason=str(refusal))
    except PistageError as error:  # one unreadable row must not block the other assignments
        log.error("attempt=%s cannot be assigned: %s", attempt.id, error)
        return Result(
            state=State.FAILED, failure=FailureClass.REFUSED, reason=f"the stored task cannot be read: {error}"
        )


def _basic_assignment(attempt: _QueuedAttempt) -> wire.Assign:
    """Build the part of an assignment that needs no further query."""
    plan, task = _resolve_plan_and_task(attempt)
    is_probe = task.wait is not None and bool(task.wait.every_s)  # the task is repeated until it succeeds
    if task.wait is not None:
        task = replace(task, wait=None)  # older agents reject this field
    if not attempt.agent_supports(Feature.RELEASE_0_8):  # the masters apply this rule for older agents too
        task = replace(task, retried_once_begun=None)
    # A probe is expected to fail, so it is not paused for debugging (`hold_s`).
    if task.hold_s and (is_probe or attempt.is_never_paused):
        task = replace(task, hold_s=0)
    if attempt.is_untrusted:
        task = with_shared_mounts_read_only(task, plan.volumes)
    plan, task = _with_dates_for_older_agent(plan, task, attempt)
    # A matrix job may have its matrix's plan, and with it the wrong name. Only the leader needs `concurrency`.
    named_task = replace(task, name=attempt.task_name, concurrency=None)
    return wire.Assign(
        attempt_id=attempt.id,
        fence=attempt.fence,
        run_id=attempt.run_id,
        run_number=attempt.run_number,
        run_name=attempt.run_name,
        number=attempt.number,
        cluster_id=attempt.cluster_id or "",
        task=with_shared_parameters(named_task),  # a plan stores these once per task; agents expect them in each step
        matrix=texts_of(loads(attempt.matrix_json or "{}")),
        networks=plan.networks,
        volumes=plan.volumes,
        scheduled_at=attempt.scheduled_at,
        masks=task.credentials(),
        registries=_registries_with_login(attempt.registry_secrets_json, task),
        git=plan.git,
        scheduled=plan.scheduled,
        keeps_service_logs=bool(
            task.services and attempt.masters_store_service_logs and attempt.agent_supports(Feature.SERVICES)
        ),
        # Reporting image pulls needs the same Raft command version as service logs.
        shows_pulls=bool(attempt.masters_store_service_logs and attempt.agent_supports(Feature.PULLS)),
        records_images=bool(attempt.masters_store_digests and attempt.agent_supports(Feature.TAGS)),
        is_trusted=not attempt.is_untrusted and attempt.agent_supports(Feature.TRUST),
        image_owner=_image_owner(attempt, task),
        is_probe=is_probe and attempt.agent_supports(Feature.RELEASE_0_7),
    )


def _resolve_plan_and_task(attempt: _QueuedAttempt) -> tuple[Plan, Task]:
    """Decode the run's plan and the task, and fill in what has become known since they were planned."""
    plan = _plan_from(attempt.plan_json)
    planned_task = _task_from(attempt.task_json)
    task = with_runtime_values(planned_task, json.loads(attempt.runtime_values_json or "[]"))
    task = _without_fields_of_leader(task)
    if attempt.are_projects_isolated:
        plan, task = with_external_names(plan, task, attempt.project)
    # Send the resolved agent labels, because the agent may use them to select a Kubernetes pod template.
    if any(expression.kind is LateKind.AGENT for expression in planned_task.late):
        task = replace(task, constraints=demands.from_json(attempt.demand_json).constraints)
    if attempt.approved_by is not None:
        task = as_approved(task, variables_of(attempt.approved_by, json.loads(attempt.approval_inputs_json)))
    return plan, task


def _without_fields_of_leader(task: Task) -> Task:
    """Reset the fields that the agent does not need. A field at its default is not sent, so older agents accept it.

    A `call` with a matrix adds a copy of the called tasks for each combination of values, and `item` tells the copies
    apart. An agent needs that field only if the task has volumes or networks.
    """
    task = replace(task, called_by=None, item=task.item if task.has_storage else 0)
    if task.matrix is not None and task.matrix.computed:
        task = replace(task, matrix=replace(task.matrix, computed=()))
    return task


def _with_dates_for_older_agent(plan: Plan, task: Task, attempt: _QueuedAttempt) -> tuple[Plan, Task]:
    """Add the run's date variables to the task, if the agent is too old to set them itself.

    An agent with `DATES` can set them. It needs `DAYS` if the run's logical date differs from its scheduled date. It
    needs `DATED_REUSE` to set them for a task with `reuse`, which may get only the variables that its steps mention.
    """
    if plan.scheduled is not None and not attempt.agent_supports(Feature.DAYS if plan.scheduled.day else Feature.DATES):
        task = with_date_exported(task, plan.scheduled)
        plan = replace(plan, scheduled=None)
    elif task.reuse is not None and not attempt.agent_supports(Feature.DATED_REUSE):
        task = with_exports(task, date_variables(task, plan.scheduled, plan.git))
    return plan, task


def _image_owner(attempt: _QueuedAttempt, task: Task) -> str:
    """Return the owner of the unpushed images that an attempt may use, or "" if it uses none.

    Knowing an image's digest must not be enough to use the image, because logs show digests.
    """
    if not uses_built_images(task):
        return ""
    return short_hash(attempt.project, bool(attempt.is_untrusted))


def _registries_with_login(secret_names_json: str, task: Task) -> tuple[str, ...]:
    """Return the registries that the task may contact and for which the project has a login secret."""
    known = {name.removeprefix(SECRET_OF_REGISTRY) for name in json.loads(secret_names_json)}
    may_use_any = task.needs_engine or task.has_publish
    if known and not may_use_any:
        known &= registries_of(task)
    return tuple(sorted(known))


async def _with_actor_of_retry(snapshot: Snapshot, assign: wire.Assign, attempt: _QueuedAttempt) -> wire.Assign:
    """In a retry, set GITHUB_TRIGGERING_ACTOR in the steps with `compat: github` to the user who started the retry.

    A run without a commit, and a task with `reuse`, are left unchanged.
    """
    if not attempt.retry_of or assign.git is None or assign.task.reuse is not None:
        return assign
    actor = await login_of(snapshot, attempt.project, assign.git.repository, attempt.owner)
    return replace(assign, task=with_triggering_actor(assign.task, actor))


async def _with_stored_checkout(snapshot: Snapshot, assign: wire.Assign, attempt: _QueuedAttempt) -> wire.Assign:
    """Tell the agent under which name to store the task's checkout, and which stored checkout it can use."""
    name = await checkout_queries.name_to_store(snapshot, attempt.id, assign.task)
    bundle = await checkout_queries.stored_bundle(snapshot, attempt.id, assign.task)
    return replace(assign, stores_checkout_as=name, stored_checkout=bundle)


async def _input_files(
    snapshot: Snapshot, assign: wire.Assign, attempt: _QueuedAttempt
) -> tuple[wire.StoredFiles, ...]:
    """Return the stored files that an attempt starts with, in a form that its agent understands."""
    files = await files_at_start(snapshot, assign.run_id, assign.task)
    # `alias` is a second path, which the agent links to the files' directory. `is_foreign` marks the artifact of a
    # matrix job with other matrix values, of which the agent restores only a part.
    needs_release_0_7 = any(one.alias or one.is_foreign for one in files)
    if needs_release_0_7 and not attempt.agent_supports(Feature.RELEASE_0_7):
        return tuple(_for_older_agent(files))
    return files


def _for_older_agent(files: Sequence[wire.StoredFiles]) -> Iterator[wire.StoredFiles]:
    """Yield the files for an older agent, which can neither link directories nor restore a part of an artifact."""
    for one in files:
        yield replace(one, alias="", is_foreign=False)
        if one.alias:  # a second copy replaces the link
            yield replace(one, directory=one.alias, alias="")


# When a run's ref was created, and when its layers were last removed. There is no row if the run may not store caches:
# it was debugged or started manually, or its ref was deleted. A run without a repository gets a row of two NULLs.
_CACHING_RUN = """
SELECT head.created_at, head.layers_removed_at
FROM run LEFT JOIN head ON head.repository_id = run.repository_id AND head.ref = run.git_ref
WHERE run.id = ? AND run.debugged IS NULL AND run.git_event IS NOT 'manual'
  AND (run.repository_id IS NULL OR head.ref IS NOT NULL)
"""


async def _with_build_storage(snapshot: Snapshot, assign: wire.Assign, attempt: _QueuedAttempt) -> wire.Assign:
    """Tell the agent where the layers and the images of a task's builds are kept.

    The layers are kept in a "data root", the build engine's storage on the agent, which `layer_cache` names.
    """
    task = assign.task
    can_store = bool(attempt.masters_store_images) and attempt.agent_supports(Feature.STORED_IMAGES)
    if task.renews_layers and not can_store:  # `--fresh` sets the flag, so that the task replaces its cached layers
        # An older agent does not know this flag. Giving it no data root has the same effect: it rebuilds every layer.
        return replace(assign, task=replace(task, renews_layers=False))
    if any(step.build and step.build.cache.text != "false" for step in task.steps()):
        assign = replace(assign, layer_cache=await _fetch_layer_cache(snapshot, assign))
    # The tasks that need this one, each as the `name` by which it refers to this task, and its own plan (`spec`).
    # Images are stored if such a task can learn their names, and must be runnable if it starts a container from one.
    dependents = await image_queries.dependents(snapshot, assign.attempt_id) if can_store else []
    return replace(
        assign,
        stores_layers=can_store,
        stores_images=any(image_queries.may_name_images(_task_from(spec), name) for name, spec in dependents),
        needs_runnable_image=any(image_queries.runs_image(_task_from(spec), name) for name, spec in dependents),
    )


async def _fetch_layer_cache(snapshot: Snapshot, assign: wire.Assign) -> str:
    """Return the name of an attempt's data root, which is shared by the tasks that write to the same layer caches.

    Return "" if the run may not store caches; see `_CACHING_RUN`. The name changes when the run's branch or tag is
    deleted and created again, or when its layers are removed, so that the agent then starts with an empty data root.
    """
    if (run := await snapshot.row(_CACHING_RUN, (assign.run_id,))) is None:
        return ""
    [about] = await snapshot.rows(OWNER_OF_ATTEMPT, (assign.attempt_id,))
    owner = asdict(cache_owner(tuple(about)))  # the project, pipeline, ref and so on that share these caches
    # `run` has the two times of `_CACHING_RUN`, so a change of either changes the hash.
    return short_hash(assign.cluster_id, *run, owner, layers_prefix(assign.task))


# The plan of each finished task with volumes in a gang (a group of co-located tasks), with the ids of the steps that
# started. Matrix jobs that share their matrix's plan (`spec = ''`) are merged into one row, by the matrix's position
# (`leg_of`). CROSS JOIN is an inner join that makes SQLite read `task` first.
_STARTED_STEPS = f"""
SELECT {SPEC}, json_group_array(DISTINCT step.id)
FROM task CROSS JOIN step ON step.attempt_id = task.attempt_id
WHERE task.run_id = ? AND gang = ? AND has_volumes AND task.finished_at IS NOT NULL AND step.started_at IS NOT NULL
GROUP BY IIF(task.spec = '', task.leg_of, task.position)
"""


async def _used_volumes(snapshot: Snapshot, attempt: _QueuedAttempt, assign: wire.Assign) -> tuple[str, ...]:
    """Return those of an attempt's volumes that a finished task has already mounted, and that should therefore exist.

    The result is empty if the attempt runs despite a known loss of its volumes, in order to clean up.
    """
    if attempt.runs_without_volumes:
        return ()
    own_volumes = mounted_volumes(_task_from(attempt.task_json).containers)
    used = set[str]()
    external = {one.name for one in _plan_from(attempt.plan_json).volumes if one.is_external}
    for spec, started in await snapshot.rows(_STARTED_STEPS, (assign.run_id, attempt.gang)):
        if used == own_volumes:
            break
        task = _task_from(spec)
        step_ids = json.loads(started)
        contexts = [task.context_of(step) for step in task.steps() if step.id in step_ids]
        if contexts:
            # Tasks in different copies ("items") of a matrix call share only external volumes.
            shared = own_volumes if task.item == assign.task.item else own_volumes & external
            used |= shared & mounted_volumes([*contexts, *task.services])
    # The assignment has the project's own names for external volumes.
    planned_and_sent = zip(_plan_from(attempt.plan_json).volumes, assign.volumes, strict=True)
    return tuple(sent.name for planned, sent in planned_and_sent if planned.name in used)


@memoized(4 * limits.MIB)
def _mismatch(demand: str, info: str, *, is_untrusted: bool) -> str | None:
    """Return the reason why an agent cannot run a task, or None if it can.

    `demand` has the task's requirements and `info` describes the agent, both as JSON. The scheduler has already checked
    this, but the agent may since have reconnected with another version.
    """
    asked = replace(demands.from_json(demand), is_untrusted=is_untrusted)
    return next(demands.mismatches_except_size(asked, codec.from_json(AgentInfo, info)), None)


@memoized(4 * limits.MIB)
def _supports(info: str, feature: Feature) -> bool:
    """Return whether an agent supports a feature. Older agents reject an assignment with an unknown field."""
    return feature in codec.from_json(AgentInfo, info).features


@memoized(2 * limits.MIB)
def _task_from(spec: str) -> Task:
    task: Task = codec.from_json(Task, spec)
    return task


@memoized(limits.MIB)
def _plan_from(text: str) -> Plan:
    plan: Plan = codec.from_json(Plan, text)
    return plan
