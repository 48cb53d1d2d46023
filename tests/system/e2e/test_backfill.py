"""A year of a schedule is backfilled by real processes while the leader is killed. The steps themselves tell."""

from datetime import date, timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.support.chaos.group import Shape, a_group, until

PATH = "/api/v1/schedules/Orders"


@pytest.mark.nightly("tests/system/master/triggers/test_backfills_over_time.py")
async def test_each_day_of_a_year_runs_once_and_in_order_although_two_leaders_are_killed(tmp_path: Path) -> None:
    loaded = tmp_path / "loaded"
    loaded.touch()
    text = f"name: Orders\nimage: busybox\nrun: echo {{{{ .schedule.date }}}} $PISTAGE_SCHEDULE_AT >>'{loaded}'\n"
    schedule = {"cron": "30 2 * * *", "timezone": "Europe/Berlin", "enabled": False}
    async with a_group(tmp_path, Shape(agents=1)) as group:

        async def call(method: str, path: str, **given: Any) -> Any:
            return await group.call(await group.leader(), method, path, timeout_s=30.0, **given)

        await until(lambda: call("PUT", PATH, json={"definition": text, "schedule": schedule}), 120.0)
        await until(lambda: call("POST", f"{PATH}/backfill", json={"from": "2025-01-01", "to": "2025-12-31"}), 120.0)
        for count in (87, 297):  # shortly before each clock change
            await until(lambda count=count: loaded.read_text().count("\n") >= count, 600.0)
            group.kill(leader := await group.leader())
            group.start(leader)
        shown = await until(
            lambda: call("GET", PATH), 600.0, is_there=lambda one: one and one["backfill"]["state"] != "running"
        )
    assert (shown["backfill"]["state"], shown["backfill"]["succeeded"]) == ("finished", 365)
    lines = [line.split() for line in loaded.read_text().splitlines()]
    assert [day for day, _ in lines] == [str(date(2025, 1, 1) + timedelta(days=number)) for number in range(365)]
    assert {"2025-03-30T03:00:00+02:00", "2025-10-26T02:30:00+02:00"} <= {at for _, at in lines}
