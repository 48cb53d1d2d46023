"""A default never overrides a value that the file sets."""

import pytest

from tests.support.core.definition.documents import only_task, planned_as_stored

HEAD = "name: Job\nimage: alpine\n"


@pytest.mark.parametrize(
    ("backoff", "max_s"),
    [("initial: 5s", 60), ("initial: 10m", 600), ("initial: 10m, factor: 3", 36_000), ("initial: 10m, max: 15m", 900)],
)
def test_default_maximum_fits_the_written_delays(backoff: str, max_s: int) -> None:
    assert only_task(f"{HEAD}run: x\nretry: {{backoff: {{{backoff}}}}}").retry.backoff.max_s == max_s


@pytest.mark.parametrize(
    ("task", "minutes"),
    [
        ("[{run: x, timeout: 10m}]", (60, 5)),
        ("[{run: x, timeout: 6h}]", (420, 5)),
        ("[{run: x, timeout: 6h, when: false}, {run: x}]", (60, 5)),
        ("[{run: x, timeout: 50m}, {run: x, timeout: 20m, when: always}]", (130, 25)),
        ("{timeout: 2h, cleanup_timeout: 1m, steps: [{run: x}, {run: x, timeout: 6h, when: always}]}", (120, 1)),
    ],
)
def test_default_time_limits_of_a_task_fit_its_steps(task: str, minutes: tuple[int, int]) -> None:
    made = only_task(f"{HEAD}tasks: {{a: {task}}}")
    assert (made.timeout_s / 60, made.cleanup_s / 60) == minutes


def test_catch_up_limit_that_the_default_mode_ignores_is_reported() -> None:
    found = planned_as_stored(HEAD + "run: x\nschedule: {cron: '@daily', catch_up: {limit: 5}}").findings
    assert [one.hint for one in found] == ["add mode: all"]
