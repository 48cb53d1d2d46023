"""Tests of the autoscaling API that reports demand, which is the number of tasks that wait for an agent.

When a large enough (fake) agent connects, the scheduler must start exactly that many tasks.
"""

import pytest

from pistage import wire
from pistage.core.model import Capacity
from tests.support.e2e.processes import until
from tests.support.master.fakes import a_master, an_agent

HUGE = Capacity(cpus_milli=10**6, memory_bytes=1 << 40, slots=1000)
PAIR = "name: Pair\nimage: busybox\nresources: {cpus: 2}\nuses: {a: {run: x}, b: {run: x}, c: {needs: a, run: x}}\n"


async def demand(api, query=""):
    async def answered():
        status, found = await api.call("GET", f"/api/v1/demand{query}")
        assert status in {200, 503}, found
        return status == 200 and found

    return await until(answered)


@pytest.mark.parametrize(
    ("keys", "quota", "count"),
    [
        ("", {}, 10),
        ("concurrency: 2", {}, 4),
        ("queue: narrow", {}, 6),
        ("", {"runs": 1}, 2),
        ("", {"cpus_milli": 7000}, 3),
    ],
)
async def test_demand_equals_the_tasks_that_start_when_an_agent_connects(tmp_path, keys, quota, count):
    async with a_master(tmp_path) as api:
        assert (await api.call("PUT", "/api/v1/queues/narrow", json={"limit": 3}))[0] == 200
        status, answer = await api.call("PUT", "/api/v1/projects/default", json={"quota": quota})
        assert status < 300, answer
        for _ in range(5):
            await api.submit(PAIR + keys)
        for _ in range(2):  # reading the demand has no side effects
            assert [(one["tasks"], one["cpus_milli"]) for one in (await demand(api))["items"]] == [
                (count, 2000 * count)
            ]
        assert f'pistage_demand_tasks{{project="default",agent=""}} {count}' in (await api.call("GET", "/metrics"))[1]
        async with an_agent(api, capacity=HUGE) as (agent, _):
            await agent.receive(wire.Assign)
            assert (await api.call("GET", "/api/v1/agents"))[1]["items"][0]["used"]["slots"] == count
            assert await demand(api) == {"tasks": 0, "items": []}


async def test_labels_filter_demand_to_tasks_that_match_them(tmp_path):
    async with a_master(tmp_path) as api:
        for selector in ("zone=a", "zone in [a, b]", "!spot", "spot"):
            await api.submit(f"name: X\nimage: busybox\nrun: x\nagent: '{selector}'")
        assert (await demand(api))["tasks"] == 4
        for labels, expected in {"": [["!spot"]], "zone=b,spot": [["spot"], ["zone in [a, b]"]]}.items():
            assert [one["agent"] for one in (await demand(api, f"?labels={labels}"))["items"]] == expected
        assert (await api.call("GET", "/api/v1/demand?labels=zone!=a"))[0] == 400
