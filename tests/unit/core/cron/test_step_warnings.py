"""Tests of warnings about misleading step values in cron expressions, and of the suggested replacements.

For example, `*/45` in the minute field does not fire every 45 minutes.
"""

import re
from datetime import UTC, datetime

import pytest

from pistage.core.cron import CronError, cron_step_warnings, parse_cron, zone_named
from pistage.core.cron.fire_times import times_between

DAY_MS = 86_400_000


def times_of_a_day(crontabs: list[str]) -> list[int]:
    begin = int(datetime(2026, 3, 2, tzinfo=UTC).timestamp() * 1000)
    found = [
        (time - begin) // 1000
        for text in crontabs
        for time in times_between(parse_cron(text), zone_named("UTC"), begin - 1, begin + DAY_MS - 1, 100_000)
    ]
    return sorted(found)


@pytest.mark.parametrize(
    ("text", "every_s"),
    [
        ("*/90 * * * *", 5400),
        ("5/90 * * * *", 5400),
        ("*/120 * * * *", 7200),
        ("*/45 * * * *", 2700),
        ("*/90 * * * * *", 90),
        ("0 */480 * * * *", 28800),
        ("0 0/45 * * * ?", 2700),
        ("0 */90 * * * ?", 5400),  # invalid in Quartz
    ],
)
def test_the_suggested_crontabs_fire_at_the_intended_interval(text: str, every_s: int) -> None:
    try:
        (remark,) = cron_step_warnings(parse_cron(text))
        hint: str | None = remark.hint
    except CronError as refusal:
        hint = refusal.hint
    assert times_of_a_day(re.findall("'(.*?)'", hint or "")) == list(range(0, 86_400, every_s))


@pytest.mark.parametrize(
    ("text", "means", "plain"),
    [
        ("*/100 * * * *", "0 only, not every 100 minutes", "0 * * * *"),
        ("*/90 9 * * *", "0 only, not every 90 minutes", "0 9 * * *"),
        ("0 */36 * * *", "0 only, not every 36 hours", "0 0 * * *"),
        ("0 */18 * * *", "0 and 18, not every 18 hours", "0 0,18 * * *"),
        ("0 0 */20 * *", "1 and 21, not every 20 days", "0 0 1,21 * *"),
        ("0 0 1 */18 *", "1 only, not every 18 months", "0 0 1 1 *"),
        ("0 0 * * */5", "SUN and FRI, not every 5 days", "0 0 * * SUN,FRI"),
        ("0 0 0 ? * 1/5", "SUN and FRI, not every 5 days", "0 0 0 ? * SUN,FRI"),
    ],
)
def test_warning_explains_the_expression_if_there_is_no_replacement(text: str, means: str, plain: str) -> None:
    (remark,) = cron_step_warnings(parse_cron(text))
    assert means in remark.message and f"'{plain}'" in remark.hint
    assert times_of_a_day([plain]) == times_of_a_day([text])


@pytest.mark.parametrize(
    "text", ["* * * * *", "*/7 * * * *", "*/30 * * * *", "*/60 * * * *", "0 */24 * * *", "@hourly", "0 0 12 1 1/12 ? *"]
)
def test_common_step_values_get_no_warning(text: str) -> None:
    assert cron_step_warnings(parse_cron(text)) == ()
