"""Selects the logical date variables (PISTAGE_SCHEDULE_*) that a task with `reuse` gets.

The agent sets these variables, and the leader includes them in the reuse key, so both must select the same ones.
"""

from __future__ import annotations

from pistage.core.plans.env_files import texts_in
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.plans.scheduled_time import ScheduledTime


def date_variables(task: Task, time: ScheduledTime | None, git: GitFacts | None) -> dict[str, str]:
    """Return the PISTAGE_SCHEDULE_* variables, which hold the run's logical date, for a task with `reuse`.

    In a scheduled run, or a run downstream of one, the task gets all of them. In other runs, such as for a push, the
    logical date is just the current time, which would prevent all reuse if it were an input. There, the task gets only
    the variables that its steps mention.
    """
    if time is None:
        return {}
    is_of_schedule = bool(time.previous) if git is None else git.event is GitEvent.SCHEDULE
    if is_of_schedule or time.nominal is not None or time.is_backfill:
        return time.variables
    texts = [text for step in task.steps() for text in texts_in(step)]
    return {name: value for name, value in time.variables.items() if any(name in text for text in texts)}
