"""Tests of how the master records the exact container image (digest) that each task used, with fake agents.

All jobs of a matrix are pinned to the first digest reported, so that they use the same image even if its tag moves.
"""

import asyncio
from pathlib import Path

import pytest

from pistage import wire
from pistage.core.attempt_events import Finished, ImageResolved
from pistage.core.features import Feature
from pistage.core.model import Capacity, Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.reuse import ObservedInputs
from tests.support.chaos.cluster import until
from tests.support.master.fakes import FakeAgent, a_master, an_agent
from tests.support.master.holds import key_of

OLD, NEW = (f"sha256:{digit * 64}" for digit in "12")
MATRIX = "name: a\nimage: i\nretry: 0\ntasks:\n  t: {matrix: {n: [1, 2]}, fail_fast: false, max_parallel: %d, run: x}"
ALL = tuple(Feature)


async def accepted(agent: FakeAgent) -> wire.Assign:
    assign: wire.Assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    return assign


async def agreed(agent: FakeAgent, assign: wire.Assign, digest: str) -> str:
    reported = await agent.report(ImageResolved(**key_of(assign), name="i", digest=digest, is_shared=True))
    ((attempt_id, name, answer),) = reported.digests
    assert (attempt_id, name) == (assign.attempt_id, "i")
    return answer


async def test_concurrent_matrix_jobs_agree_on_one_digest(tmp_path: Path) -> None:
    one_slot = {"features": ALL, "capacity": Capacity(cpus_milli=1000, memory_bytes=1 << 30, slots=1)}
    async with a_master(tmp_path) as api, an_agent(api, **one_slot) as (a, _), an_agent(api, **one_slot) as (b, _):
        made = await api.submit(MATRIX % 2)
        first, second = await accepted(a), await accepted(b)
        (digest,) = set(await asyncio.gather(agreed(a, first, OLD), agreed(b, second, NEW)))
        shown = [attempt["images"] for task in (await api.run(made["id"]))["tasks"] for attempt in task["attempts"]]
        assert shown == [[{"name": "i", "digest": digest}]] * 2


async def test_pinned_digest_survives_restart_and_retry_of_failed_jobs(tmp_path: Path) -> None:
    failed = Result(state=State.FAILED, failure=FailureClass.FAILURE)
    async with a_master(tmp_path) as api, an_agent(api, features=ALL) as (agent, _):
        made = await api.submit(MATRIX % 1)
        first = await accepted(agent)
        assert await agreed(agent, first, OLD) == OLD
        await agent.send(wire.Leaving())
        await agent.finish(first)
    async with a_master(tmp_path) as api, an_agent(api, features=ALL) as (agent, _):
        second = await accepted(agent)
        assert [await agreed(agent, second, digest) for digest in ("", NEW)] == [OLD, OLD]
        await agent.report(Finished(**key_of(second), result=failed))
        await api.ended(made["id"])
        for body, expected in (({"failed": True}, OLD), ({}, NEW)):
            status, said = await api.call("POST", f"/api/v1/runs/{made['id']}/retry", json=body)
            assert status == 201, said
            job = await accepted(agent)
            assert await agreed(agent, job, NEW) == expected
            await agent.finish(job)


async def test_digest_of_a_local_image_is_not_pinned_for_other_jobs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=ALL) as (agent, _):
        await api.submit(MATRIX % 1)
        first = await accepted(agent)
        assert (await agent.report(ImageResolved(**key_of(first), name="i", digest=OLD))).digests == ()
        await agent.finish(first)
        assert await agreed(agent, await accepted(agent), NEW) == NEW


@pytest.mark.parametrize("is_new", [True, False])
async def test_digests_are_requested_only_from_agents_that_support_them(tmp_path: Path, is_new: bool) -> None:
    features = tuple(one for one in Feature if is_new or one is not Feature.TAGS)
    async with a_master(tmp_path) as api, an_agent(api, features=features) as (agent, _):
        await api.submit("name: a\nimage: i\nrun: x")
        assert (await accepted(agent)).records_images is is_new


async def test_result_is_not_reused_if_no_matching_agent_can_resolve_the_image_tag(tmp_path: Path) -> None:
    text = "name: a\nimage: i\nreuse: true\nagent: trusted\nrun: x"
    passed, observed = Result(state=State.SUCCEEDED, exit_code=0), ObservedInputs(images={"i": f"i@{OLD}"})
    async with a_master(tmp_path) as api, an_agent(api, features=ALL):
        async with an_agent(api, features=ALL, labels={"trusted": "true"}) as (agent, _):
            await api.submit(text)
            assign = await accepted(agent)
            await agent.send(wire.Leaving())
            await agent.report(Finished(**key_of(assign), result=passed, observed=observed))
        second = await api.submit(text)
        shown = await until(lambda: api.run(second["id"]), 60, is_there=lambda one: one["tasks"][0]["reuse"])
        assert shown["tasks"][0]["reuse"]["reason"].startswith("no agent could resolve the tag of the image i")
