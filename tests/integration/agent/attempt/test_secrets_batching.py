"""Tests that an agent fetches secrets from the master in one batched request for tasks that start at the same time.

An attempt is one execution of a task.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

import pytest

from pistage.agent.attempt.secrets import secret_fetcher
from pistage.errors import Code, PistageError
from pistage.wire import Assign
from pistage.wire.secrets import SECRETS_PATH, GivenSecrets, ManyGivenSecrets, ManySecretsRequest, SecretsRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.agent.fake_master import an_assign, script, task


class Calls:
    """Fake masters that respond once `may_answer` is set. With `is_old`, they lack the route for batched requests."""

    def __init__(self, *, is_old: bool = False) -> None:
        self.is_old = is_old
        self.asked: list[list[str]] = []
        self.may_answer = asyncio.Event()

    async def ask(self, _: str, path: str, body: bytes, *, outlasts_outage: bool = True) -> bytes:
        if path == SECRETS_PATH:
            attempt = unpack_fields(SecretsRequest, body).attempt_id
            self.asked.append([attempt])
            await self.may_answer.wait()
            return pack_fields(GivenSecrets(values={"of": attempt}))
        if self.is_old:
            raise PistageError(Code.NOT_FOUND, "POST: Not Found")
        attempts = list(unpack_fields(ManySecretsRequest, body).attempts)
        self.asked.append(attempts)
        await self.may_answer.wait()
        return pack_fields(ManyGivenSecrets(values={one: {"of": one} for one in attempts if one != "refused"}))


def named(name: str) -> Assign:
    return replace(an_assign(task(script("x"))), attempt_id=name)


async def fetched(calls: Calls, *names: str, stopped: str = "") -> dict[str, Mapping[str, str]]:
    fetch = secret_fetcher(calls, "i")  # type: ignore[arg-type]
    async with asyncio.TaskGroup() as group:
        tasks = {name: group.create_task(fetch(named(name))) for name in names}
        while not calls.asked:  # noqa: ASYNC110
            await asyncio.sleep(0)
        if stopped:
            tasks[stopped].cancel()
        calls.may_answer.set()
    return {name: one.result() for name, one in tasks.items() if not one.cancelled()}


async def test_fetches_during_a_request_are_batched_into_the_next() -> None:
    calls = Calls()
    assert await fetched(calls, "a", "b", "c", "d") == {name: {"of": name} for name in "abcd"}
    assert calls.asked == [["a"], ["b", "c", "d"]]


async def test_attempt_missing_from_a_batch_response_is_fetched_alone() -> None:
    calls = Calls()
    assert await fetched(calls, "a", "b", "refused") == {name: {"of": name} for name in ("a", "b", "refused")}
    assert calls.asked == [["a"], ["b", "refused"], ["refused"]]


@pytest.mark.parametrize("stopped", ["", "b"])
async def test_older_masters_get_one_request_per_attempt(stopped: str) -> None:
    calls = Calls(is_old=True)
    names = [name for name in "abcd" if name != stopped]
    assert await fetched(calls, "a", "b", "c", "d", stopped=stopped) == {name: {"of": name} for name in names}
    assert sorted(calls.asked) == [[name] for name in names]


async def test_slow_response_does_not_block_other_fetches() -> None:
    calls = Calls()
    fetch = secret_fetcher(calls, "i")  # type: ignore[arg-type]
    async with asyncio.TaskGroup() as group, asyncio.timeout(60):
        for name in "ab":
            group.create_task(fetch(named(name)))
        while len(calls.asked) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        calls.may_answer.set()
