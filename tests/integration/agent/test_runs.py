"""Tests that an agent does not discard running tasks or volumes because a master does not know their runs.

That happens when the master belongs to another cluster, has lost its state, or was restored from a backup and an
administrator has not yet confirmed the restore.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.agent.runs import LocalRuns
from pistage.core.model import State
from pistage.errors import Code, PistageError
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.waiting import until


class Machine:
    """A fake runtime and master client. It maps each run's volumes to a cluster, and answers the query about a
    restore.
    """

    def __init__(self) -> None:
        self.volumes = {"left": "ours", "known": "ours"}
        self.answer: bytes | PistageError = b""
        self.asked = 0

    async def sweep(self, cluster_id: str, attempts: Collection[str], runs: Collection[str]) -> None:
        self.volumes = {run: of for run, of in self.volumes.items() if of != cluster_id or run in runs}

    async def release(self, run_id: str) -> None:
        self.volumes.pop(run_id, None)

    async def ask(self, method: str, path: str) -> bytes:
        self.asked += 1
        if isinstance(self.answer, PistageError):
            raise self.answer
        return self.answer


def welcome(cluster_id: str, *live_runs: str) -> wire.Welcome:
    return wire.Welcome(cluster_id=cluster_id, epoch=1, heartbeat_s=1, lease_s=9, verdicts=(), live_runs=live_runs)


async def tidied(machine: Any, *sessions: wire.Welcome) -> set[str]:
    jobs: list[Any] = []
    runs = LocalRuns(machine, list, jobs.append, machine)
    for one in sessions:
        runs.tidy(one, ())
        while jobs:
            await jobs.pop()
    return set(machine.volumes)


async def test_only_the_owning_cluster_can_release_volumes() -> None:
    assert await tidied(Machine(), welcome("ours", "known"), welcome("empty")) == {"known"}
    assert await tidied(Machine(), welcome("empty"), welcome("ours", "known")) == {"known"}
    assert await tidied(Machine(), welcome("ours", "known"), welcome("empty"), welcome("ours")) == set()


async def test_older_masters_without_the_restore_route_are_trusted() -> None:
    machine = Machine()
    machine.answer = PistageError(Code.NOT_FOUND, "no such route")
    assert await tidied(machine, welcome("ours", "known"), welcome("ours")) == set()


async def test_volumes_stay_until_a_restore_is_confirmed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.agent.runs._ASK_AGAIN_S", 0.001)
    machine = Machine()
    machine.answer = b"restored"
    async with asyncio.TaskGroup() as group:
        tidying = group.create_task(tidied(machine, welcome("ours", "known")))
        await until(lambda: machine.asked > 2)
        assert set(machine.volumes) == {"left", "known"}
        machine.answer = b""
    assert tidying.result() == {"known"}


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_task_survives_a_master_that_started_with_empty_state(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await start_agent("host")
    assign = await master.assign(task(script(f"until test -e {tmp_path}/go; do sleep 0.05; done")))
    await master.until(lambda: master.heard_of(assign))
    master.cluster_id, master.unwanted = wire.new_id(), {assign.attempt_id}
    await master.hang_up()
    await until(lambda: f"this agent has tasks of the cluster {assign.cluster_id}" in caplog.text)
    master.cluster_id, master.unwanted = assign.cluster_id, set()
    (tmp_path / "go").touch()
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
