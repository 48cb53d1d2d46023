"""`scripts/bench access`: what users and tokens cost masters, and how soon a revocation holds on all of them."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from benches.groups import TOKEN, Pistage, definition, free_ports, running
from benches.load import RefusedError, ask, drive, request, spread
from pistage.config.services import MasterConfig
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.master.service import Master
from pistage.master.web.authentication import require_token
from pistage.master.web.caller import CONFIRM, digest_of_token, new_token
from pistage.master.web.permissions import Permission

_USERS, _TOKENS_EACH = 10_000, 10
_USERS_AT_ONCE = 100
_CHECKS = 20_000
_REVOCATIONS = 30


async def access(directory: Path, rounds: int) -> None:
    """All of it."""
    empty, full = (Pistage(directory / name, free_ports(1), nodes=1) for name in ("empty", "full"))
    settings = MasterConfig(data_dir=full.directory / "0", listen=f"127.0.0.1:{full.ports[0]}")
    async with Master(settings, token=TOKEN) as master:
        token = await _fill(master)
        check_ms = [await _check_ms(master, token) for _ in range(rounds)]
    async with running(empty, full):
        (less, _), (more, most) = empty.memory_mib(0), full.memory_mib(0)
        print(f"{_USERS:,} users with {_USERS * _TOKENS_EACH:,} tokens")
        print(f"  a master holds {more:.0f} MiB, {most:.0f} at most; without them {less:.0f} (target: under 95 more)")
        submission_ms = [await _submission_ms(full, token) for _ in range(rounds)]
    percent = [100 * check / whole for check, whole in zip(check_ms, submission_ms, strict=True)]
    print(
        f"  the check of a request {spread(check_ms, 3)} ms of the processor, a submission {spread(submission_ms, 1)}"
    )
    print(f"  that is {spread(percent, 1)} % (target < 5)")
    three = Pistage(directory / "three", free_ports(3))
    async with running(three):
        leader = three.urls[await three.leader()]
        await ask(leader, request("PUT", "/api/v1/users/u", token=TOKEN))
        await ask(leader, request("PUT", "/api/v1/members/u", b'{"role": "viewer"}', token=TOKEN))
        taken = [await _revocation_ms(leader, three.urls) for _ in range(_REVOCATIONS)]
    print(f"from the answer to a revocation until three masters refuse the token: {spread(taken)} ms (target < 1,000)")


async def _fill(master: Master) -> str:
    """Add the users and their tokens; returns one of these."""
    replica, text = master.context.replica, ""
    ends_at = replica.now_ms() + 86_400_000
    for first in range(0, _USERS, _USERS_AT_ONCE):
        commands: list[c.Command] = []
        for user in (f"user-{number}" for number in range(first, first + _USERS_AT_ONCE)):
            commands.append(c.AddUser(name=user, owner="cluster"))
            commands.append(c.PutMember(project="default", user=user, role=Role.EDITOR, owner="cluster"))
            for token_id, text in (new_token() for _ in range(_TOKENS_EACH)):
                made = {"id": token_id, "digest": digest_of_token(text), "ends_at": ends_at}
                commands.append(c.CreateToken(user=user, project="default", owner=user, **made))
        await asyncio.gather(*map(replica.propose, commands))
    return text


async def _check_ms(master: Master, token: str) -> float:
    """The middleware that admits a request, and the second check before its handler."""

    async def handler(asked: web.Request) -> web.StreamResponse:
        await asked[CONFIRM]()
        return answer

    answer, context = web.Response(), master.context
    asked = make_mocked_request("POST", "/api/v1/runs", headers={"Authorization": f"Bearer {token}"})
    needed = {asked.match_info.handler: Permission.SUBMITTER}
    check = require_token(TOKEN, context.logins, (), context.agent_credentials, needed, gate=context.gate)
    before = time.thread_time()
    for _ in range(_CHECKS):
        await check(asked, handler)
    return (time.thread_time() - before) * 1000 / _CHECKS


async def _submission_ms(master: Pistage, token: str) -> float:
    before, raw = master.cpu_s(), request("POST", "/api/v1/runs", definition("w", 0).encode(), token=token)
    load = await drive(master.urls[0], lambda _: raw, writers=8, seconds=3)
    return (master.cpu_s() - before) * 1000 / len(load.latencies)


async def _revocation_ms(leader: str, urls: list[str]) -> float:
    made = json.loads(await ask(leader, request("POST", "/api/v1/tokens", b'{"user": "u"}', token=TOKEN)))
    who = request("GET", "/api/v1/session", token=made["token"])  # each master answers that by itself

    async def until_refused(url: str) -> None:
        try:
            while await ask(url, who):
                pass
        except (RefusedError, ConnectionError):  # one that is under way is cut off
            return

    await asyncio.gather(*(ask(url, who) for url in urls))
    await ask(leader, request("DELETE", f"/api/v1/tokens/{made['id']}", token=TOKEN))
    began = time.perf_counter()
    await asyncio.gather(*map(until_refused, urls))
    return (time.perf_counter() - began) * 1000
