"""End-to-end tests that the cluster's event stream reports every run while the leader is killed."""

from __future__ import annotations

from pathlib import Path

from tests.support.e2e.masters import a_group
from tests.support.master.api.feed.listener import Heard, listening
from tests.support.master.fakes import Api


def is_run(heard: Heard) -> bool:
    return heard.kind == "run"


async def test_event_stream_continues_through_an_election(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        leader = await ask.leader()
        follower = next(name for name in masters.running if name != leader)
        async with listening(Api(ask.session, masters.urls[follower])) as listener:
            await ask.submit(3, follower)
            masters.kill(leader)
            await listener.until(lambda heard: heard.kind == "status" and heard.data["is_stale"])
            await ask.submit(5, follower)
            again = await listener.until(lambda heard: heard.kind == "status" and not heard.data["is_stale"])
            assert again.data["leader_url"] in {masters.urls[name] for name in masters.running}
            while {heard.data["id"] for heard in listener.heard if is_run(heard)} < ask.submitted:
                await listener.next()
            assert "reset" not in {heard.kind for heard in listener.heard}


async def test_event_stream_of_a_killed_leader_resumes_at_another_master(tmp_path: Path) -> None:
    async with a_group(tmp_path) as (masters, ask):
        leader = await ask.leader()
        async with listening(Api(ask.session, masters.urls[leader])) as listener:
            await ask.submit(3, leader)
            heard = [await listener.until(is_run) for _ in range(3)]
        masters.kill(leader)
        await ask.submit(5)
        for name in masters.running:
            async with listening(Api(ask.session, masters.urls[name]), after=heard[-1].index) as again:
                found: set[str] = {one.data["id"] for one in heard}
                while found < ask.submitted:
                    found.add((await again.until(lambda one: one.kind in {"run", "reset"})).data["id"])
