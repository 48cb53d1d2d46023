"""The logical date variables of a task with `reuse`. The agent sets them, and the leader adds them to the key."""

from __future__ import annotations

from pistage.core.plans.env_files import texts_in
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Task
from pistage.core.plans.scheduled_time import ScheduledTime


def date_variables(task: Task, time: ScheduledTime | None, git: GitFacts | None) -> dict[str, str]:
    """Return the logical date variables that a task with `reuse` gets.

    In a scheduled run, or a run downstream of one, the task gets all of them. In other runs, such as for a push, it
    gets only the variables that its steps mention. The logical date is the current moment there, so it would make every
    reuse key unique.
    """
    if time is None:
        return {}
    is_of_schedule = bool(time.previous) if git is None else git.event is GitEvent.SCHEDULE
    if is_of_schedule or time.nominal is not None or time.is_backfill:
        return time.variables
    texts = [text for step in task.steps() for text in texts_in(step)]
    return {name: value for name, value in time.variables.items() if any(name in text for text in texts)}
