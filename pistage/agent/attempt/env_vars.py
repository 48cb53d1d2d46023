"""Builds the environment variables of a step: those in its `env` key, and those that Pistage sets to describe the run,
the task and the attempt.

`assign.git` describes the run's commit and Git event. A run can simulate another event, so the variables are built from
`assign.git.as_seen`, which has the simulated event if there is one.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime

from pistage.agent.checkout.git_config import git_environment
from pistage.core.ids import is_id, time_of
from pistage.core.plans.compat import compat_variables, is_fact_of_run
from pistage.core.plans.env_vars import environment_of, matrix_variable_of, omitted_parameters, variable_of
from pistage.core.plans.git import GitEvent
from pistage.core.plans.git_variables import git_variables
from pistage.core.plans.plan import Compat, Step, Task, When
from pistage.core.plans.plugin_variables import OF_COMMITS, OF_STEPS, PluginStepInfo, plugin_variables
from pistage.core.reuse.dates import date_variables
from pistage.value import replace
from pistage.wire import Assign
from pistage.wire.trace_ids import traceparent_of

_RESERVED_PREFIX = "PISTAGE_"
_NOTES_MAX = 10


def notes_of(task: Task) -> tuple[str, ...]:
    """Return user-facing notes about parameters that are too long to be passed as environment variables."""
    names = dict.fromkeys(parameter.name for step in task.steps() for parameter in omitted_parameters(step))
    return tuple(
        f"the parameter {name!r} is too long for the environment of steps, so {variable_of(name)} is not set there"
        for name in list(names)[:_NOTES_MAX]
    )


def step_environment(
    assign: Assign,
    step: Step,
    agent: str,
    *,
    now_ms: int,
    has_failed: bool = False,
    handed: Mapping[str, str] | None = None,
    has_several_users: bool = False,
) -> Mapping[str, str]:
    """Return the step's environment variables, which are added to those of its image.

    PISTAGE_* names are reserved, and are ignored in the pipeline file's `env`. `has_failed` is whether an earlier step
    has failed. `handed` contains the variables that earlier steps set in $PISTAGE_ENV. With `has_several_users`, even
    an old version of Git is configured to accept a checkout that belongs to another Unix user than the step's.

    The variables are collected in two groups. `own` has the step's `env`, and the defaults that `env` may override.
    `built_in` is set by Pistage, and wins over `own`.

    A task with `reuse` may be skipped in a later run that has the same inputs. Its steps therefore get no variables
    that differ from run to run, such as the run's id.
    """
    own = _own_variables(assign, step, now_ms, has_failed=has_failed, handed=handed)
    built_in = {"PISTAGE_TASK": assign.task.name, "PISTAGE_STEP": step.name}
    built_in |= {matrix_variable_of(name): value for name, value in assign.matrix.items()}
    if assign.git is not None:
        built_in["CI"] = "true"
    if assign.task.reuse is None:
        built_in |= _of_run(assign, agent, own, has_several_users=has_several_users)
    built_in |= _of_date(assign)
    if step.compat is not None:
        own = _of_emulated_ci(assign, step.compat, built_in) | own
        built_in.pop("CI", None)  # GitHub Actions and GitLab CI let a pipeline override CI
    own_and_parameters = environment_of(replace(step, env=own))  # adds PISTAGE_PARAM_<NAME>
    return own_and_parameters | built_in


def _own_variables(
    assign: Assign, step: Step, now_ms: int, *, has_failed: bool, handed: Mapping[str, str] | None
) -> dict[str, str]:
    """Return the step's `env` and the variables from earlier steps, with defaults for plugins and for tracing."""
    own = {name: value for name, value in step.env.items() if not name.startswith(_RESERVED_PREFIX)}
    of_plugin = _of_plugin(assign, step, now_ms, has_failed=has_failed) if step.is_plugin else {}
    if handed:
        own |= {name: value for name, value in handed.items() if name not in of_plugin}
    is_reusable = assign.task.reuse is not None
    if step.is_plugin and assign.git is not None and not is_reusable:
        # A pipeline file cannot override what a plugin is told about the commit.
        own = {name: value for name, value in own.items() if name not in OF_COMMITS}
    own = of_plugin | own
    if assign.is_traced and not is_reusable:
        own.setdefault("TRACEPARENT", traceparent_of(assign.run_id, assign.attempt_id, step.id))
    return own


def _of_emulated_ci(assign: Assign, compat: Compat, built_in: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that GitHub Actions or GitLab CI would set, for a step that emulates one with `compat`."""
    git = None if assign.git is None else assign.git.as_seen
    variables = compat_variables(compat, git, built_in)
    if assign.task.reuse is None:
        return variables
    return {name: text for name, text in variables.items() if not is_fact_of_run(compat, name)}


def _of_run(assign: Assign, agent: str, own: Mapping[str, str], *, has_several_users: bool) -> dict[str, str]:
    """Return the variables that describe the run, its commit and the attempt."""
    run_name = assign.run_name
    if assign.git and assign.git.tree:  # a run of a working tree is named TREE/NAME
        run_name = run_name.partition("/")[2]
    built_in = {
        "PISTAGE_RUN_ID": assign.run_id,
        "PISTAGE_RUN_NUMBER": str(assign.run_number),
        "PISTAGE_RUN_NAME": run_name,
        "PISTAGE_ATTEMPT": str(assign.number),
        "PISTAGE_FENCE": str(assign.fence),
        "PISTAGE_AGENT": agent,
    }
    if assign.run_url:
        built_in["PISTAGE_RUN_URL"] = assign.run_url
    if assign.git is not None:
        built_in |= git_variables(assign.git.as_seen)
    if assign.task.checkout is not None:
        # The working tree of a local run already has the LFS contents.
        git = assign.git
        is_local = git is not None and git.event is GitEvent.LOCAL and git.remote is None
        has_lfs = assign.task.checkout.has_lfs or is_local
        built_in |= git_environment(own, has_lfs=has_lfs, has_several_users=has_several_users)
    return built_in


def _of_date(assign: Assign) -> dict[str, str]:
    """Return the environment variables with the run's logical date and its scheduled start time.

    A task with `reuse` receives only the date variables that decide whether a later run can reuse the task's result.
    """
    if assign.task.reuse is not None:
        built_in = date_variables(assign.task, assign.scheduled, assign.git)
    else:
        built_in = {} if assign.scheduled is None else assign.scheduled.variables
    if assign.scheduled_at is not None:
        moment = datetime.fromtimestamp(assign.scheduled_at / 1000, UTC)
        built_in["PISTAGE_SCHEDULED_AT"] = moment.isoformat(timespec="seconds").replace("+00:00", "Z")
    return built_in


def _of_plugin(assign: Assign, step: Step, now_ms: int, *, has_failed: bool) -> dict[str, str]:
    """Return the variables that plugin images written for other CI systems expect.

    A task with `reuse` gets only `OF_STEPS`: those that depend on neither the run nor its commit, such as CI_WORKSPACE.
    """
    created_ms = time_of(assign.run_id) if is_id(assign.run_id) else now_ms
    facts = PluginStepInfo(
        run_name=assign.run_name,
        run_number=assign.run_number,
        task=assign.task.name,
        step=step.name,
        workspace=step.workdir,
        created_at=created_ms // 1000,
        started_at=now_ms // 1000,
        is_scheduled=assign.scheduled_at is not None,
        has_failed=has_failed or assign.task.when is When.FAILURE,
        run_url=assign.run_url,
        git=None if assign.git is None else assign.git.as_seen,
    )
    variables = plugin_variables(facts, {parameter.name: parameter.value for parameter in step.parameters})
    if assign.task.reuse is None:
        return variables
    return {name: text for name, text in variables.items() if name in OF_STEPS}
