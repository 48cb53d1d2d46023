"""Tests that users can see when a task is waiting for an image pull.

The pull appears in progress events, in a note on the next step, and in the reason of a timeout.
"""

import asyncio
import random
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from pistage.agent.runtimes.oci.tools import find_tool
from pistage.core.attempt_events import AttemptWaits, StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.oci import an_agent_on
from tests.support.oci_images import FakeRegistry, Layer, entry

pytestmark = [pytest.mark.engine, pytest.mark.parametrize("runtime", ["docker", "oci"])]


async def test_attempts_waiting_for_a_pull_report_its_progress(
    runtime: str, master: FakeMaster, start_agent: StartAgent, engine: str, tmp_path: Path
) -> None:
    shell = entry("bin/busybox", Path(str(find_tool("busybox"))).read_bytes(), mode=0o755)
    link = entry("bin/sh", kind=tarfile.SYMTYPE, linkname="busybox")
    layer, may_end = Layer.of(shell, link, entry("new", random.randbytes(1 << 20)), pack=bytes), asyncio.Event()

    async def slowly(request: web.BaseRequest) -> web.StreamResponse:
        answer = web.StreamResponse(headers={"Content-Length": str(len(layer.blob))})
        await answer.prepare(request)
        await answer.write(layer.blob[: 1 << 20])
        await may_end.wait()
        await answer.write(layer.blob[1 << 20 :])
        return answer

    def told(attempt_id: str) -> list[str]:
        return [one.reason for one in master.events if isinstance(one, AttemptWaits) and one.attempt_id == attempt_id]

    async with FakeRegistry.serving() as registry, an_agent_on(runtime, start_agent, engine, tmp_path):
        name, registry.instead[layer.digest] = registry.push("big", [layer]), slowly
        work = task(script("true"), script("true", id="2"), image=name)
        try:
            both = [await master.assign(work, shows_pulls=is_new) for is_new in (False, True)]
            await master.until(lambda: any(" MiB): " in one for one in told(both[1].attempt_id)))
            late = (await master.run(replace(work, timeout_s=2), shows_pulls=True)).result
        finally:
            may_end.set()
        ends = [await master.finished(one) for one in both]
    if runtime == "docker":
        await (await asyncio.create_subprocess_exec("docker", "-H", engine, "rmi", name)).wait()
    assert late.failure is FailureClass.TIMEOUT
    assert late.reason.startswith("the task exceeded its timeout of 2 s while pulling an image (")
    assert late.reason.endswith(f" MiB): {name}")
    assert [end.result.state for end in ends] == [State.SUCCEEDED] * 2
    assert (told(both[0].attempt_id), told(both[1].attempt_id)[-1]) == ([], "")  # older masters cannot read the event
    notes = [one.note.partition(": ")[0] for one in master.events if isinstance(one, StepStarted)]
    assert sorted(notes) == ["", "", f"pull of image {name}", f"pull of image {name}"]
