"""End-to-end test of a rolling upgrade from the last release to the single-file executable.

Afterwards, the processes are killed one at a time.
"""

import asyncio
from pathlib import Path

import pytest

from pistage import __version__
from pistage.client import Client
from pistage.errors import PistageError
from tests.support.e2e.processes import TOKEN, until
from tests.support.e2e.tls_masters import SecureMasters
from tests.support.e2e.upgrade.releases import LAST_RELEASE
from tests.support.executable import directory_for_programs, require_executable

AGENTS = ("a1", "a2")


class Cluster(SecureMasters):
    """Three masters with TLS and two agents, with the runs that the cluster has acknowledged."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.versions: dict[str, str] = {}
        self.runs: list[str] = []

    def start(self, name: str, program: Path, version: str) -> None:
        self.program, self.versions[name] = (str(program),), version
        if name in AGENTS:
            self.start_secure_agent(name)
        else:
            self.serve_with(name, "on")

    async def is_whole(self) -> bool:
        """Return whether all masters and agents respond with the versions that were started, and the masters agree."""
        try:
            async with self.client() as client:
                agents = [one for one in (await client.fetch_agents())["items"] if one["is_connected"]]
            masters = [await self.view_of(url) for url in self.secure_urls]
        except PistageError:
            return False
        if sorted(one["version"] for one in agents) != sorted(self.versions[name] for name in AGENTS):
            return False
        assert [one["version"] for one in masters] == [self.versions[name] for name in self.founders]
        places = {(one["leader"], one["applied_index"]) for one in masters}
        assert len(places) > 1 or len({one["digest"] for one in masters}) == 1, masters
        return len(places) == 1 and masters[0]["leader"] is not None

    async def view_of(self, url: str) -> dict:
        async with Client([url], TOKEN, tls_ca=self.authority) as client:
            return dict(await client.fetch_cluster())

    async def run_one(self) -> None:
        async with self.client() as client:
            definition = f"name: Count\nretry: {{limit: 3, on: lost}}\nrun: echo number {len(self.runs)}\n"
            run_id = (await client.submit_run({"definition": definition}))["id"]

            async def is_over() -> bool:
                return bool((await client.fetch_run(run_id))["finished_at"])

            await until(is_over)
        self.runs.append(run_id)


@pytest.mark.nightly("tests/system/test_executable.py")
@pytest.mark.executable
async def test_cluster_survives_a_rolling_upgrade_to_the_executable(tmp_path: Path) -> None:
    executable, cluster = require_executable(), Cluster(tmp_path)
    names = [*cluster.founders, *AGENTS]
    with directory_for_programs() as programs:
        released = LAST_RELEASE.install(programs)
        cluster.environ |= {"PISTAGE_UNPACK_DIR": str(programs / "unpacked"), "PISTAGE_TLS_CA": cluster.authority}
        cluster.environ["PISTAGE_SERVER"] = ",".join(cluster.secure_urls)
        try:
            for name in names:
                cluster.start(name, released, LAST_RELEASE.version)
            await until(cluster.is_whole)
            for end in (cluster.stop, cluster.kill):  # the upgrade, and then SIGKILL for each executable
                for name in names:
                    await cluster.run_one()
                    await asyncio.to_thread(end, name)
                    if name not in AGENTS:  # a killed agent is still assigned tasks until its lease expires
                        await cluster.run_one()
                    cluster.start(name, executable, __version__)
                    await until(cluster.is_whole)
            await cluster.run_one()
            for process in cluster.running.values():
                assert Path(f"/proc/{process.pid}/exe").resolve().is_relative_to(programs / "unpacked")
            async with cluster.client() as client:
                assert {(await client.fetch_run(one))["state"] for one in cluster.runs} == {"succeeded"}
            for number, run_id in enumerate(cluster.runs):
                assert f"number {number}\n".encode() in (await cluster.cli("logs", run_id))[1]
        finally:
            cluster.stop_all()
