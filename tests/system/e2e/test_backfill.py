"""End-to-end test of a backfill, which runs a schedule for past dates, while leading masters are killed.

It covers a year, and the steps record their own dates.
"""

from datetime import UTC, date, datetime, time, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.support.chaos.cluster import Shape, a_group, until

PATH = "/api/v1/schedules/Orders"
BERLIN = ZoneInfo("Europe/Berlin")
# The run for June 1, which falls between the two kills, lasts until the regular run has finished.
TEXT = """
name: Orders
image: busybox
run: |
  case $PISTAGE_SCHEDULE_DATE in
    2025-06-01) until test -s '{0}/regular'; do sleep 1; done; file=loaded ;;
    2025-*) file=loaded ;;
    *) file=regular ;;
  esac
  echo {{{{ .schedule.date }}}} $PISTAGE_SCHEDULE_AT >>'{0}'/$file
"""


def line_of(day: date, at: time) -> str:
    """Return the expected line for a day, using the first occurrence of a repeated time and 03:00 for a skipped
    time.
    """
    shown = datetime.combine(day, at, BERLIN).astimezone(UTC).astimezone(BERLIN)
    return f"{day} {(shown if shown.hour == at.hour else shown.replace(minute=0, second=0)).isoformat()}"


@pytest.mark.nightly("tests/system/master/triggers/test_backfills_over_time.py")
async def test_year_long_backfill_runs_in_order_despite_leader_kills(tmp_path: Path) -> None:
    loaded = tmp_path / "loaded"
    loaded.touch()
    async with a_group(tmp_path, Shape(agents=1)) as group:

        async def call(method: str, path: str, **given: Any) -> Any:
            return await group.call(await group.leader(), method, path, timeout_s=30.0, **given)

        await group.leader()
        due = (datetime.now(UTC) + timedelta(minutes=1)).replace(microsecond=0).astimezone(BERLIN)
        schedule = {"cron": f"{due.second} {due.minute} {due.hour} * * *", "timezone": "Europe/Berlin"}
        await until(lambda: call("PUT", PATH, json={"definition": TEXT.format(tmp_path), "schedule": schedule}), 120.0)
        await until(lambda: call("POST", f"{PATH}/backfill", json={"from": "2025-01-01", "to": "2025-12-31"}), 120.0)
        for count in (87, 297):  # shortly before each clock change
            await until(lambda count=count: loaded.read_text().count("\n") >= count, 600.0)
            group.kill(leader := await group.leader())
            group.start(leader)
        shown = await until(
            lambda: call("GET", PATH), 600.0, is_there=lambda one: one and one["backfill"]["state"] != "running"
        )
    assert (shown["backfill"]["state"], shown["backfill"]["succeeded"]) == ("finished", 365)
    days = [date(2025, 1, 1) + timedelta(days=number) for number in range(365)]
    assert loaded.read_text().splitlines() == [line_of(day, due.time()) for day in days]
    # The schedule has no catch-up, so a delayed occurrence would be `missed`.
    assert (shown["last"]["outcome"], shown["last"]["run"]["state"]) == ("ran", "succeeded")
    assert (tmp_path / "regular").read_text() == f"{due.date()} {due.isoformat()}\n"
