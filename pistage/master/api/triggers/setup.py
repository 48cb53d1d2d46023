"""Sets up the schedules and `after` rule of a submitted pipeline file, instead of running it immediately."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pistage import wire
from pistage.api_types.common import Finding as FindingAnswer
from pistage.api_types.triggers import TriggerChange, TriggersSet
from pistage.core.commands import DeleteAfter, NewSchedule, PutAfter, PutSchedules, versions
from pistage.core.cron import Schedule
from pistage.core.definition import Finding, Lint
from pistage.core.trigger_settings import AfterRule, problem_of_stored
from pistage.core.values.parameters import to_stored
from pistage.errors import Code, PistageError
from pistage.master.api.run_warnings import missing_approvers, missing_receivers, missing_secrets, unknown_pipelines
from pistage.master.api.triggers.replacements import load_trigger_changes
from pistage.master.api.views.triggers import show_rule, show_schedule
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import Planner, Submission, finding_view
from pistage.master.state.queries import after_queries, schedule_queries
from pistage.value import replace


def may_have_triggers(submission: Submission) -> bool:
    """Return whether a submission might declare triggers. This is a fast keyword check that rules out most files."""
    return submission.action is None and any(word in submission.text for word in ("crontab", "schedule", "after"))


async def set_up_triggers(
    replica: Replica,
    planner: Planner,
    submission: Submission,
    project: str,
    owner: str,
    *,
    may_replace: bool = True,
    known_by: tuple[str, ...] = (),
) -> TriggersSet | None:
    """Replace a pipeline's triggers with the ones in the submitted file. Returns None if the file declares none.

    The triggers belong to `owner` and to `known_by`, the other users who created the request's API token.
    If `may_replace` is false and existing triggers would change, raises PistageError `conflict` with the `changes`.
    """
    lint = await planner.lint(submission, project)
    if lint.name is None or not (lint.schedules or lint.afters):
        return None
    warnings = await _check(replica, planner, submission, lint, project)
    async with replica.reader.single() as snapshot:
        has_stored_rule = await after_queries.rule(snapshot, project, lint.name) is not None
        has_schedules = bool(lint.schedules) or await schedule_queries.has_schedules(snapshot, project, lint.name)
    put = PutSchedules(
        since=wire.now_ms(),
        project=project,
        owner=owner,
        known_by=known_by,
        definition=lint.name,
        schedules=tuple(
            new_schedule(replica, name, one, submission.parameters) for name, one in lint.schedules.items()
        ),
        source=submission.text,
        start_node=submission.start_node,
    )
    put_after = None
    if lint.afters:
        stored = to_stored(submission.parameters, is_exact=_stores_exact_numbers(replica))
        rule = AfterRule(afters=tuple(lint.afters), **stored)
        put_after = PutAfter(
            id=wire.new_id(),
            project=project,
            owner=owner,
            known_by=known_by,
            definition=lint.name,
            rule=rule,
            source=submission.text,
        )
    changes = await load_trigger_changes(replica, put, put_after)
    if changes and not may_replace:
        raise _would_change(lint.name, changes)
    after = None
    if put_after is not None:
        await replica.propose(put_after)
        after = await show_rule(replica, project, lint.name)
    elif has_stored_rule:  # the file no longer declares `after`
        await replica.propose(DeleteAfter(project=project, definition=lint.name))
    if has_schedules:  # in the file, or stored ones that must now be removed
        await replica.propose(put)
    shown = [await show_schedule(replica, project, name) for name in lint.schedules]
    return {"schedules": shown, "after": after, "warnings": warnings, "changes": changes}


def new_schedule(replica: Replica, name: str, schedule: Schedule, given: Mapping[str, Any]) -> NewSchedule:
    """Build the record to store for a new schedule, with a new id and the parameters for its runs.

    The parameters are the values submitted with the request (`given`). Values in the schedule's own definition take
    precedence.
    """
    # `to_stored` returns two fields: `parameters` as plain JSON, and `written` with the exact spelling of numbers.
    stored = to_stored({**given, **schedule.parameters}, is_exact=_stores_exact_numbers(replica))
    return NewSchedule(id=wire.new_id(), name=name, schedule=replace(schedule, **stored))


def _would_change(pipeline: str, changes: list[TriggerChange]) -> PistageError:
    message = f"this would change the triggers of {pipeline!r}; nothing was changed"
    hint = "omit ?create_only= to replace them, or add ?now=1 to run it"
    return PistageError(Code.CONFLICT, message, hint=hint, details={"changes": changes})


def _stores_exact_numbers(replica: Replica) -> bool:
    """Return whether all masters can store the spelling of a number such as 3.10. The first release cannot."""
    return replica.command_version > versions.FIRST


async def _check(
    replica: Replica, planner: Planner, submission: Submission, lint: Lint, project: str
) -> list[FindingAnswer]:
    """Check a pipeline before its triggers are set up, by planning the runs that they would start.

    Raise PistageError if such a run could not be planned, and otherwise return the warnings.
    """
    if submission.mounts:
        raise PistageError(
            Code.INVALID,
            "this pipeline is started by a trigger, and mounts apply only to a single run",
            hint="run it now (--now), or list the directories under 'volumes'",
        )
    if (problem := problem_of_stored(submission.parameters)) is not None:
        raise PistageError(Code.INVALID, f"among the parameters, {problem}", hint="put it in quotes")
    # Plan one run for each schedule, and one for the `after` rule.
    of_schedules = [submission.parameters | dict(schedule.parameters) for schedule in lint.schedules.values()]
    parameter_sets = [*of_schedules, submission.parameters] if lint.afters else of_schedules
    plans = []
    for parameters in parameter_sets:
        # Triggers store their parameters unchanged. `keeps_parameters` makes secret ones require `from_secret`.
        planned, _ = await planner.plan(replace(submission, parameters=parameters, keeps_parameters=True), project)
        plans.append(planned.plan)
    warnings = [finding_view(finding) for finding in lint.findings]
    warnings += await missing_secrets(replica, plans, project)
    warnings += await missing_approvers(replica, plans, project)
    warnings += await missing_receivers(replica, plans[0].notify, project)
    warnings += await unknown_pipelines(replica, [one.pipeline for one in lint.afters], project, "after")
    return warnings + _overridden(submission.parameters, lint.schedules)


def _overridden(given: Mapping[str, Any], schedules: Mapping[str, Schedule]) -> list[FindingAnswer]:
    """Warn about submitted parameter values (`given`) that a schedule will ignore.

    A schedule ignores a submitted value if the pipeline file sets the same parameter under the schedule's `with` key.
    """
    return [
        finding_view(
            Finding(
                severity="warning",
                code="no-effect",
                path=f"with.{name}",
                hint="change it in the file",
                line=0,
                message=f"the schedule {schedule_name!r} keeps the value that its own 'with' gives {name!r}",
            )
        )
        for schedule_name, schedule in schedules.items()
        for name in sorted(given.keys() & schedule.parameters.keys())
    ]
