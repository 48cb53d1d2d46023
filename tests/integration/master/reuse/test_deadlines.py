"""Tests in simulated time that commit listings and merge proofs outlast a slow fetch, but not a hanging one."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from pistage.errors import Code, PistageError
from pistage.master.repositories.mirror import FETCH_S
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.merges import MergeProof, MergeSources
from tests.support.scheduler_simulator.loop import SimLoop

UNUSED: Any = SimpleNamespace()


async def problem_of_listing(fetch: Any) -> str:
    history: Any = SimpleNamespace(list_files=fetch)
    with pytest.raises(PistageError) as problem:
        await ContentDigests(UNUSED, lambda _: history).paths_in(UNUSED, "a" * 40)
    return problem.value.message


async def problem_of_proof(fetch: Any) -> str:
    proof = MergeProof(MergeSources(fetch, lambda _: UNUSED), UNUSED, "a" * 40)
    assert await proof.number_of("refs/heads/topic", "b" * 40) is None
    return proof.problem


@pytest.mark.parametrize("ask", [problem_of_listing, problem_of_proof])
@pytest.mark.parametrize(("wait_s", "expected"), [(FETCH_S, "the server's answer"), (2 * FETCH_S, "within 1020 s")])
def test_a_query_may_take_as_long_as_a_fetch(
    ask: Callable[[Any], Awaitable[str]], wait_s: float, expected: str
) -> None:
    async def fetch(_: object) -> None:
        await asyncio.sleep(wait_s)
        raise PistageError(Code.NOT_FOUND, "the server's answer")

    with closing(SimLoop()) as loop:
        assert expected in loop.run_until_complete(ask(fetch))
