"""End-to-end test of a Docker restart under running steps: each reports its real result, or is lost and retried."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage.agent.runtimes.common.script_files import SCRIPT_ARGV
from tests.support.e2e.counting import COUNTING, counted
from tests.support.e2e.fleets import a_fleet, agents_of, all_ended, attempts_of, connected, the_engine
from tests.support.e2e.own_engine import OwnEngine
from tests.support.e2e.processes import output_of, until
from tests.support.e2e.retries import AFTER_LOSSES
from tests.support.engine import require_engine
from tests.support.master.fakes import Api

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.fixture(params=[(), ("--live-restore",)], ids=["as it is", "live restore"])
async def own_engine(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[OwnEngine]:
    require_engine()  # if Docker is not available, no private engine can be started
    engine = OwnEngine(tmp_path_factory.mktemp("e"), *request.param)
    try:
        await engine.start()
        yield engine
    finally:
        await engine.remove()


@dataclass(frozen=True, slots=True)
class Work:
    """A run that counts until it is released and then exits with `code`. Later attempts exit immediately."""

    title: str
    code: int = 0
    is_shared: bool = False
    stays: bool = False  # runs until the engine is back

    def definition(self) -> dict[str, Any]:
        script = f"trap 'exit 143' TERM; [ $PISTAGE_ATTEMPT = 1 ] || exit {self.code}; {COUNTING}; exit {self.code}"
        base = {"name": self.title, "retry": AFTER_LOSSES}
        if self.is_shared:
            return base | {"uses": {"main": [{"run": "true", "image": "busybox"}, {"run": script}]}}
        return base | {"image": "busybox", "run": script}

    @property
    def state(self) -> str:
        return "failed" if self.code else "succeeded"


WORK = [
    Work("ends well"),
    Work("ends badly", code=3),
    Work("ends well in a shared context", is_shared=True),
    Work("runs on", stays=True),
    Work("runs on and fails", code=4, stays=True),
    Work("runs on in a shared context", is_shared=True, stays=True),
]
LATE = {"name": "submitted meanwhile", "image": "busybox", "run": "true", "retry": AFTER_LOSSES}


@pytest.mark.nightly("tests/system/e2e/test_failures.py")
async def test_steps_under_a_killed_engine_get_their_real_result_or_a_retry(
    tmp_path: Path, own_engine: OwnEngine
) -> None:
    async with a_fleet(tmp_path) as (fleet, api):
        flags = ("--engine", f"unix://{own_engine.socket}", "--slots", "16", "--cpus", "8", "--stop-grace", "1s")
        fleet.start_agent(*flags, name="d1", runtime="docker")
        await connected(api, "d1")
        work_of = {await submit(api, work.definition()): work for work in WORK}
        staying = [run_id for run_id, work in work_of.items() if work.stays]
        await until(lambda: have_printed(api, work_of, 1))
        own_engine.kill()
        let_go(set(work_of) - set(staying))
        await until(lambda: set(counting(work_of)) == set(staying))
        # Until the master knows of the outage, it may assign the task, which the agent returns as an extra attempt.
        await until(lambda: is_outage_reported(api))
        late = await submit(api, LATE)
        printed = max([len(await output_of(api, run_id)) for run_id in staying])
        await own_engine.again()
        if own_engine.is_live_restoring:
            await until(lambda: have_printed(api, staying, printed + 100))
            let_go(staying)
        for run in await all_ended(api, list(work_of)):
            work, (*lost, last) = work_of[run["id"]], attempts_of(run)
            print(run["name"], run["state"], *[one["reason"] for one in lost], sep=": ")
            assert {(one["state"], one["failure"]) for one in lost} <= {("lost", "lost")}, run
            fences = [one["fence"] for one in (*lost, last)]
            assert fences == sorted(set(fences))
            assert (run["state"], last["state"], last["exit_code"]) == (work.state, work.state, work.code), run
            assert not lost or work.stays or work.is_shared, "the engine knows how these ended"
            if own_engine.is_live_restoring and work.stays:
                output = await output_of(api, run["id"])
                assert not lost and output == counted(output)
                _, text = await api.call("GET", f"/api/v1/runs/{run['id']}/logs?stream=stdout")
                # A shared container spools all output to files, so its logs have no gap.
                assert text.count("[the agent or its engine was unavailable") == (0 if work.is_shared else 1)
        (run,) = await all_ended(api, [late])
        assert (run["state"], len(attempts_of(run))) == ("succeeded", 1), "it waits for the engine"
        await nothing_left(own_engine, fleet.cluster_id)


async def submit(api: Api, definition: dict[str, Any]) -> str:
    status, run = await api.call("POST", "/api/v1/runs", json=definition)
    assert status == 201, run
    return str(run["id"])


async def have_printed(api: Api, run_ids: Iterable[str], size: int) -> bool:
    return all([len(await output_of(api, run_id)) >= size for run_id in run_ids])


async def is_outage_reported(api: Api) -> bool:
    return any(agent["refusal"] for agent in await agents_of(api))


def let_go(run_ids: Iterable[str]) -> None:
    """Release the runs as `tests.support.e2e.counting` does, but without using the engine."""
    for process in counting(run_ids).values():
        (process / "root" / "go").touch()


def counting(run_ids: Iterable[str]) -> dict[str, Path]:
    """Return the /proc directory of the counting process of each run that has one on this machine."""
    found = {}
    for directory in Path("/proc").iterdir():
        if directory.name.isdigit():
            with suppress(OSError):
                environ = (directory / "environ").read_bytes().split(b"\0")
                if SCRIPT_ARGV[-1].encode() in (directory / "cmdline").read_bytes():
                    found |= {one: directory for one in run_ids if b"PISTAGE_RUN_ID=" + one.encode() in environ}
    return found


async def nothing_left(engine: OwnEngine, cluster_id: str) -> None:
    async with the_engine(engine.socket) as client:

        async def is_clean() -> bool:
            return not await client.containers(f"pistage.cluster={cluster_id}")

        try:
            await until(is_clean)
        except TimeoutError, aiohttp.ClientError:
            raise AssertionError(await client.containers(f"pistage.cluster={cluster_id}")) from None
