"""Tests of backfills (runs of a schedule for past dates) for a schedule that is defined in a real Git repository.

A user with the `runner` role, which can only start runs, can start backfills and manual runs with parameters.
"""

from pathlib import Path

from pistage import wire
from pistage.core.features import Feature
from tests.support.git.watched import FILE, a_watched
from tests.support.master.fakes import FakeAgent, an_agent
from tests.support.master.users import a_user

PATH = "/api/v1/schedules/shop%2Fprices%2Fci"
TEXT = """
name: Orders
image: alpine
schedule: {cron: '30 0 * * *', timezone: Europe/Berlin, enabled: false}
inputs: {note: {default: none}}
run: load {{ .schedule.date }}
"""


async def work(agent: FakeAgent) -> tuple[str, str, str]:
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    await agent.finish(assign)
    step = next(assign.task.steps())
    return assign.git.commit, step.script, next(one.value for one in step.parameters if one.name == "note")


async def test_runner_role_can_backfill_the_newest_commit_with_literal_parameters(tmp_path: Path) -> None:
    async with a_watched(tmp_path, TEXT) as watched, an_agent(watched.api, features=tuple(Feature)) as (agent, _):
        rita, fixed = await a_user(watched.api, "rita", default="runner"), TEXT.replace("load", "fixed")
        commit = watched.tree.commit({FILE: fixed})  # no webhook announces this commit
        status, said = await rita.call("POST", f"{PATH}/backfill", json={"from": "2025-03-30", "to": "2025-03-31"})
        assert status == 201, said
        assert [await work(agent) for _ in "12"] == [(commit, f"fixed 2025-03-{day}", "none") for day in (30, 31)]

        body = {"at": "2025-03-29", "with": {"note": "a; b"}}
        assert (await rita.call("POST", f"{PATH}/run", json=body))[0] == 201
        assert await work(agent) == (commit, "fixed 2025-03-29", "a; b")
        for given in ({"other": "x"}, {"note": {"from_secret": "key"}}):
            assert (await rita.call("POST", f"{PATH}/run", json={"with": given}))[0] == 422
        watched.tree.commit({FILE: fixed.replace(".schedule.date", ".note")})
        status, said = await rita.call("POST", f"{PATH}/run", json=body)
        assert (status, "note" in said["detail"]) == (422, True)
