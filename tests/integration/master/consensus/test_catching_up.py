"""Tests that a master catches up from one snapshot under load, and that replacing its state survives interruptions."""

import asyncio
import glob
import itertools
import random
import sqlite3
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.errors import Code, PistageError
from pistage.master.consensus.next_state import NextState
from pistage.master.consensus.replica import Replica
from pistage.master.consensus.state_upkeep import StateUpkeep
from pistage.master.state.database import StateDatabase
from pistage.master.state.layout import find_states
from pistage.master.state.page_copy import size_of
from tests.support.master.consensus.replicas import Group, a_group, a_run, eventually, outcome_of
from tests.support.master.state_files import pad

IDS = itertools.count()
STEPS = [
    (NextState, "open"),
    (NextState, "catch_up"),
    (NextState, "make_durable"),
    (StateUpkeep, "_switch_to"),
    (StateUpkeep, "_delete_former"),
]


@pytest.fixture(autouse=True)
def short_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.state.database._CHECKPOINT_ENTRIES", 5)
    monkeypatch.setattr("pistage.master.consensus.trimming.AWAITED_ENTRIES_MIN", 0)
    monkeypatch.setattr("pistage.master.consensus.state_upkeep._UPKEEP_EVERY_S", 0.01)
    monkeypatch.setattr("pistage.master.consensus.state_upkeep._FETCH_RETRY_S", 0.01)


async def submit(group: Group, count: int) -> set[str]:
    """Submit runs, and return the ids of those that were acknowledged."""
    acknowledged: set[str] = set()
    while len(acknowledged) < count:
        if await outcome_of(group.propose(a_run(run_id := f"r{next(IDS)}"))) is None:
            acknowledged.add(run_id)
    return acknowledged


async def run_ids(replica: Replica) -> set[str]:
    async with replica.reader.snapshot() as snapshot:
        return {row[0] for row in await snapshot.rows("SELECT id FROM run")}


async def leave_behind(group: Group) -> str:
    """Stop a follower, and submit runs until it needs a snapshot. Return its name."""
    leader = await group.leader()
    away = next(one for one in group.replicas if one is not leader)
    await group.stop(away.node_id)
    while any(one.node.log.base.index <= away.node.log.last_index for one in group.replicas):
        await submit(group, 5)
    return away.node_id


def pause_before(patch: pytest.MonkeyPatch, owner: type, name: str) -> asyncio.Event:
    """Make a method wait forever. Return an event that is set when it is called."""
    is_reached = asyncio.Event()

    async def wait(*_: Any) -> None:
        is_reached.set()
        await asyncio.Event().wait()

    patch.setattr(owner, name, wait)
    return is_reached


def once(work: Callable[[], Awaitable[object]]) -> Callable[[], Awaitable[None]]:
    pending = [work]

    async def run() -> None:
        while pending:
            await pending.pop()()

    return run


def kept_files(tmp_path: Path) -> list[str]:
    return glob.glob("*/snapshots/log/*", root_dir=tmp_path)  # noqa: PTH207 - Path.glob fails during a removal


async def test_transfer_that_outlasts_the_log_needs_one_snapshot(tmp_path: Path) -> None:
    async with a_group(tmp_path, entries_kept=5, election_timeout_s=1) as group:
        away = await leave_behind(group)
        group.links.during_transfer = once(lambda: submit(group, 40))
        term = (leader := await group.leader()).term
        back = await group.start(away)
        await eventually(lambda: group.links.snapshots > 0 and back.catching_up is None)
        await group.settle()
        assert group.links.snapshots == 1 or leader.term > term  # a new leader has not kept the entries
        assert leader.applied_index - leader.node.log.base.index < 20
        assert await run_ids(back) == await run_ids(leader)
        await eventually(lambda: not kept_files(tmp_path))


@pytest.mark.parametrize("fault", ["full disk", "forgotten log"])
async def test_master_catches_up_although_the_log_cannot_be_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async def lose_entries() -> None:
        if fault == "full disk":
            monkeypatch.setattr("pistage.master.state.snapshots.RESERVE_BYTES", 1 << 60)
        await submit(group, 20)
        if fault == "forgotten log":
            await group.propose(c.RaiseVersion(command_version=c.versions.NEWEST))
            await group.propose(c.ForgetLog())
        await eventually(lambda: not kept_files(tmp_path))

    async with a_group(tmp_path, entries_kept=5, election_timeout_s=1) as group:
        away = await leave_behind(group)
        group.links.during_transfer = once(lose_entries)
        back = await group.start(away)
        await eventually(lambda: group.links.snapshots > 1)
        await group.settle()
        assert await run_ids(back) == await run_ids(await group.leader())


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("cause", ["join", "rebuild"])
async def test_interrupted_replacement_of_the_state_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str, seed: int
) -> None:
    rng = random.Random(f"{cause}{seed}")
    monkeypatch.setattr("pistage.master.state.snapshots.UNUSED_S", 300 if cause == "join" else 0)
    async with a_group(tmp_path, entries_kept=5 if cause == "join" else 10_000) as group:
        acknowledged = await submit(group, 3)
        if cause == "join":
            name = await leave_behind(group)
        else:
            await group.stop(name := (await group.leader()).node_id)
            pad(*find_states(tmp_path / name), is_legacy=True, kept=100)
        for owner, step in [*rng.sample(STEPS[:3], 2), STEPS[3 + seed % 2]]:
            with monkeypatch.context() as patch:
                is_reached = pause_before(patch, owner, step)
                await group.leader()  # otherwise the paused master could win the election, and would never serve
                await group.start(name)
                await eventually(is_reached.is_set)
                acknowledged |= await submit(group, rng.randrange(10))
                await group.stop(name)
        back = await group.start(name)
        acknowledged |= await submit(group, 1)
        await group.settle()
        assert acknowledged <= await run_ids(back) == await run_ids(await group.leader())
        await eventually(lambda: find_states(tmp_path / name) == [back.reader.path])
        assert back.reader.path.parent.name != "1"
        assert back.reader.path.stat().st_size < 4 << 20


async def test_master_does_not_confirm_a_download_that_is_ahead_of_it(tmp_path: Path) -> None:
    async with a_group(tmp_path) as group:
        await submit(group, 1)
        leader = await group.leader()
        with pytest.raises(PistageError, match="only at index") as refusal:
            await leader.load_entries(leader.applied_index + 1)
        assert refusal.value.code is Code.UNAVAILABLE


@pytest.mark.parametrize("error", [PistageError(Code.NOT_FOUND, "no such route"), sqlite3.DatabaseError("malformed")])
async def test_resumed_download_that_is_unconfirmed_or_corrupt_is_fetched_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    errors, catch_up = [error], NextState.catch_up

    async def fail_once(*arguments: Any) -> None:
        if errors:
            raise errors.pop()
        await catch_up(*arguments)

    async with a_group(tmp_path, entries_kept=5) as group:
        away = await leave_behind(group)
        with monkeypatch.context() as patch:
            is_reached = pause_before(patch, NextState, "catch_up")
            await group.start(away)
            await eventually(is_reached.is_set)
            await group.stop(away)
        before = group.links.snapshots
        monkeypatch.setattr(NextState, "catch_up", fail_once)
        back = await group.start(away)
        await group.settle()
        assert group.links.snapshots > before
        assert await run_ids(back) == await run_ids(await group.leader())


async def test_former_state_gets_no_entries_once_the_log_names_the_rebuilt_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_reached, is_closed = asyncio.Event(), []

    async def interrupted(upkeep: StateUpkeep, state: StateDatabase) -> None:
        driver, applier = upkeep._driver, upkeep._applier
        monkeypatch.setattr(applier, "apply_next", lambda: applier._is_paused or is_closed.append(driver.is_closed))
        is_reached.set()
        await asyncio.Event().wait()

    async with a_group(tmp_path) as group:
        await submit(group, 1)
        await group.stop(name := (await group.leader()).node_id)
        pad(*find_states(tmp_path / name), is_legacy=True, kept=100)
        monkeypatch.setattr(StateUpkeep, "_switch_to", interrupted)
        await group.start(name)
        await eventually(is_reached.is_set)
        await group.stop(name)
    assert set(is_closed) == {True}


@pytest.mark.parametrize("is_legacy", [False, True])
async def test_idle_masters_return_free_space(tmp_path: Path, is_legacy: bool) -> None:
    async with a_group(tmp_path) as group:
        acknowledged = await submit(group, 3)
        names = list(group.links.replicas)
        await group.stop_all()
        for name in names:
            pad(*find_states(tmp_path / name), is_legacy=is_legacy, kept=100)
            await group.start(name)
        await eventually(lambda: all(size_of(one.reader.path) < 4 << 20 for one in group.replicas))
        acknowledged |= await submit(group, 1)
        await group.settle()
        for replica in group.replicas:
            assert acknowledged <= await run_ids(replica)
