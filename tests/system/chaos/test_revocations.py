"""Tests that access revoked just before the leader is killed stays revoked on the remaining masters."""

import asyncio
from pathlib import Path

import aiohttp
import pytest

from tests.support.chaos.group import Shape, a_group
from tests.support.master.fakes import Api
from tests.support.master.people import UserApi

RUNS = "/api/v1/runs"


async def done(api: Api, method: str, path: str, **given: object) -> dict:
    status, said = await api.call(method, f"/api/v1{path}", **given)
    assert status < 300, said
    return said


async def test_revocation_survives_a_leader_change_and_ends_log_streams(tmp_path: Path) -> None:
    async with a_group(tmp_path, Shape(agents=0)) as group:
        assert group.http is not None
        leader = await group.leader()
        root = Api(group.http, group.urls[leader])
        follower = Api(group.http, next(url for name, url in group.urls.items() if name != leader))
        people = {}
        for name in ("revoked", "removed", "lowered"):
            await done(root, "PUT", f"/users/{name}", json={})
            await done(root, "PUT", f"/members/{name}", json={"role": "editor"})
            made = await done(root, "POST", "/tokens", json={"user": name})
            people[name] = UserApi(follower, made["id"], made["token"])
        run = await root.submit()  # a user's own run would be cancelled with their role, which would end the streams
        streams = [await one.get(f"{RUNS}/{run['id']}/logs?follow=1") for one in people.values()]
        await done(root, "PUT", "/members/lowered", json={"role": "viewer"})
        await done(root, "DELETE", "/members/removed")
        await done(root, "DELETE", f"/tokens/{people['revoked'].token_id}")
        group.kill(leader)
        async with asyncio.timeout(240):
            for name, refusal in (("revoked", 401), ("removed", 404), ("lowered", 403)):
                while (status := (await people[name].call("POST", RUNS, data=b"run: echo"))[0]) == 503:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                assert status == refusal, name
            for stream in streams:
                with pytest.raises(aiohttp.ClientPayloadError):
                    await stream.read()
