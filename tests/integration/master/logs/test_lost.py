"""Tests that a real master reports lost or damaged logs as an error immediately, in every format."""

import hashlib
import shutil
from pathlib import Path

import pytest

from pistage import wire
from pistage.client import Selection
from pistage.client.logs import Output
from pistage.client.transport import Transport
from pistage.errors import PistageError
from pistage.master.logs.compacted_file import BLOCK_BYTES
from tests.support.master.backup.clusters import a_build, an_archive, archive_until, context_of, until_archived
from tests.support.master.fakes import TOKEN, a_master, an_agent


async def test_logs_lost_by_the_archive_return_507(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with a_master(tmp_path / "m", archive=an_archive(tmp_path), archive_after="1ms") as api:
        await until_archived(api, run_id := await a_build(api, "lost", is_sealed=True))
        await archive_until(api, lambda: any(tmp_path.glob("m/logs/*/*.stub")))
        shutil.rmtree(next(tmp_path.glob(f"archive/*/{run_id}")))
        for accept in ("application/octet-stream", "application/x-ndjson", "text/plain"):
            for query in ("", "?by=line&offset=-3"):
                status, said = await api.call("GET", f"/api/v1/runs/{run_id}/logs{query}", headers={"Accept": accept})
                assert (status, said["detail"][:37]) == (507, "logs of Hello#1 are lost: the archive")
    assert f"run={run_id} cannot read the logs: the archive" in caplog.text


async def test_completely_lost_logs_return_507_instead_of_an_empty_body(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run_id = await a_build(api, "lost")
    shutil.rmtree(tmp_path / "logs" / run_id)
    async with a_master(tmp_path) as api:
        for query in ("", "&follow=1", "&task=main&stream=stdout", "&offset=-10"):
            status, said = await api.call("GET", f"/api/v1/runs/{run_id}/logs?download=1{query}")
            assert (status, said["detail"][:37]) == (507, "logs of Hello#1 are lost: the masters")
        async with api.session.get(f"{api.url}/api/v1/runs/{run_id}/logs?download=1&stream=stderr") as answer:
            assert (answer.status, await answer.read()) == (200, b"")


async def test_client_gets_an_error_for_damage_in_the_middle_of_a_log(tmp_path: Path) -> None:
    data = b"".join(b"%0100d\n" % number for number in range(3 * BLOCK_BYTES // 100))
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        for at in range(0, len(data), BLOCK_BYTES):
            await agent.print(assign, data[at : at + BLOCK_BYTES], at)
        await agent.finish(assign, length=len(data), sha256=hashlib.sha256(data).hexdigest())
        await context_of(api).sealer.seal_ended([assign.attempt_id])
        [path] = tmp_path.glob("logs/*/*.sealed")
        stored = bytearray(path.read_bytes())
        stored[len(stored) * 3 // 4] ^= 1
        path.write_bytes(stored)
        async with Transport([api.url], TOKEN, patience_s=3600) as transport:
            output = Output(transport, f"/api/v1/runs/{run['id']}")
            for follow in (output.follow_bytes, output.follow_pieces, output.follow_lines):
                for selection, is_followed in ((Selection(), True), (Selection(is_by_time=True), False)):
                    with pytest.raises(PistageError, match=r"logs of Hello#1 are lost: .* is damaged"):
                        _ = [one async for one in follow(selection, is_followed=is_followed)]
