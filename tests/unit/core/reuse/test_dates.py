"""Tests of which date variables (`PISTAGE_SCHEDULE_*`) a task gets if its result may be cached (`reuse`).

These variables become part of the task's cache key.
"""

import pytest

from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.reuse.dates import date_variables
from pistage.value import replace
from tests.support.core.definition.documents import only_task

NOW = ScheduledTime(at="2026-03-01T02:30:00+01:00", previous="2026-02-28T02:30:00+01:00")
PUSH = GitFacts(repository="shop", event=GitEvent.PUSH, commit="c" * 40)


def variables(script: str, time: ScheduledTime | None, git: GitFacts | None) -> dict[str, str]:
    return date_variables(only_task(f"name: a\nimage: alpine\nreuse: true\nrun: {script}"), time, git)


@pytest.mark.parametrize(
    ("time", "git"),
    [(NOW, None), (NOW, replace(PUSH, event=GitEvent.SCHEDULE)), (replace(NOW, previous="", nominal=1), None)],
)
def test_a_run_of_a_schedule_has_all_variables(time: ScheduledTime, git: GitFacts | None) -> None:
    assert variables("sh load.sh", time, git) == time.variables


@pytest.mark.parametrize(("time", "git"), [(NOW, PUSH), (replace(NOW, previous=""), None)])
def test_unscheduled_run_gets_only_the_variables_that_it_names(time: ScheduledTime, git: GitFacts | None) -> None:
    assert variables("sh load.sh", time, git) == {}
    assert variables("echo $PISTAGE_SCHEDULE_DATE", time, git) == {"PISTAGE_SCHEDULE_DATE": "2026-03-01"}
