"""The logical date of a task with `reuse`. The agent sets these variables, and the leader puts them into the key."""

from __future__ import annotations

from pistage.core.plans.env_files import texts_in
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.plans.scheduled_time import ScheduledTime


def date_variables(task: Task, time: ScheduledTime | None, git: GitFacts | None) -> dict[str, str]:
    """Return the variables of the logical date that a task with `reuse` gets.

    A run of a schedule, and a run that follows it, has all of them. A push is only for the present moment, which never
    repeats, so there the task has only the variables that its steps name.
    """
    if time is None:
        return {}
    is_of_schedule = bool(time.previous) if git is None else git.event is GitEvent.SCHEDULE
    if is_of_schedule or time.nominal is not None or time.is_backfill:
        return time.variables
    texts = [text for step in task.steps() for text in texts_in(step)]
    return {name: value for name, value in time.variables.items() if any(name in text for text in texts)}
