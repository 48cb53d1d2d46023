"""Selects the logical date variables (PISTAGE_SCHEDULE_*) that a task with `reuse` gets.

The agent sets these variables, and the leader includes them in the reuse key, so both must select the same ones.
"""

from __future__ import annotations

from pistage.core.plans.env_files import texts_in
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.plans.scheduled_time import ScheduledTime


def date_variables(task: Task, time: ScheduledTime | None, git: GitFacts | None) -> dict[str, str]:
    """Select the date variables (PISTAGE_SCHEDULE_*) for a task that may reuse an earlier result.

    In a scheduled run, or a run downstream of a scheduled run, the task gets all these variables. In other runs, such
    as for a push, the variables merely hold the current time. As inputs of the task they would then prevent all reuse,
    so the task gets only the variables that its steps mention.
    """
    if time is None:
        return {}
    is_of_schedule = _is_of_schedule(time, git)
    has_scheduled_time = time.nominal is not None  # the run is for one particular occurrence of a schedule
    if is_of_schedule or has_scheduled_time or time.is_backfill:
        return time.variables
    return mentioned_dates(task, time)


def mentioned_dates(task: Task, time: ScheduledTime | None) -> dict[str, str]:
    """Select the date variables that the steps of a task mention."""
    if time is None:
        return {}
    texts = [text for step in task.steps() for text in texts_in(step)]
    return {name: value for name, value in time.variables.items() if any(name in text for text in texts)}


def _is_of_schedule(time: ScheduledTime, git: GitFacts | None) -> bool:
    """Return whether the run's date comes from a schedule. `git` is None for a run without a Git context."""
    if git is not None:
        return git.event is GitEvent.SCHEDULE
    return bool(time.previous)  # without a schedule, there is no previous scheduled time
