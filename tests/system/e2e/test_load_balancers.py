"""End-to-end tests of the shipped nginx and HAProxy configurations, with the real programs."""

import hashlib
import signal
import ssl
from pathlib import Path

import aiohttp
import pytest
from yarl import URL

from pistage.core import limits
from tests.support.e2e.balancers import BALANCERS, BalancedMasters, behind
from tests.support.e2e.processes import TOKEN, until

pytestmark = [
    pytest.mark.nginx,
    pytest.mark.haproxy,
    pytest.mark.nightly("tests/integration/master/api/test_socket_relay.py"),
]

PIPELINE = """
name: Balanced
retry: 0
uses:
  make:
    artifacts: {big: out/}
    run: |
      mkdir out; head -c 60000000 /dev/urandom >out/big; sha256sum <out/big
      until test -e GATE; do sleep 0.1; done
      echo after the failovers
  use:
    needs: [make]
    files: {in/: make.big}
    run: sha256sum <in/big
"""


async def assert_shells_work(masters: BalancedMasters, run_id: str) -> None:
    """Open enough shells for the balancer to send their connections to every master."""
    for _ in range(3):
        async with masters.client() as client, client.open_shell(run_id, "make", ["cat"]) as shell:
            assert await shell.communicate(b"there and back") == (b"there and back", b"")


@pytest.mark.parametrize("balancer", BALANCERS)
async def test_agent_and_clients_work_through_the_balancer_across_failovers(balancer: str, tmp_path: Path) -> None:
    async with behind(balancer, tmp_path) as masters, masters.client() as client:
        await masters.join_agent()
        run_id = (await client.submit_run({"definition": PIPELINE.replace("GATE", str(tmp_path / "gate"))}))["id"]
        tls, headers = ssl.create_default_context(cafile=masters.company.root), {"Authorization": f"Bearer {TOKEN}"}
        async with aiohttp.ClientSession(masters.url, headers=headers, connector=aiohttp.TCPConnector(ssl=tls)) as http:
            async with http.get(f"/api/v1/runs/{run_id}/logs?follow=1&stream=stdout") as live:
                assert live.status == 200 and await live.content.readline()  # the step is still running
            async with http.post("/hooks/none", data=_payload()) as delivered:
                assert "json" in delivered.content_type  # from a master, not the balancer's 413
            for path in ("/raft/v1/logins", "/%72aft/v1/logins"):
                async with http.get(URL(path, encoded=True)) as internal:
                    assert (internal.status, internal.content_type) == (404, "text/html"), path
        await assert_shells_work(masters, run_id)
        assert (await masters.cli("cluster", "status"))[0] == 0

        for how in (signal.SIGTERM, signal.SIGKILL):
            leader = await masters.leader()
            sessions = masters.log_of("agent").count(" connected\n")
            masters.kill(leader, how)
            await until(lambda: masters.log_of("agent").count(" connected\n") > sessions)  # noqa: B023 - called at once
            if how == signal.SIGTERM:
                masters.serve(leader, "--config", str(tmp_path / "master.yaml"))
                await until(lambda: _all_answer(masters))
        await assert_shells_work(masters, run_id)

        (tmp_path / "gate").touch()
        code, log, said = await masters.cli("logs", "--follow", run_id)
        assert code == 0 and b"after the failovers" in log, said
        assert (await client.fetch_run(run_id))["state"] == "succeeded"
        assert (await masters.cli("artifact", "get", run_id, "-o", "all"))[0] == 0
        [downloaded] = (one for one in (tmp_path / "all").rglob("big") if one.is_file())
        digest = hashlib.sha256(downloaded.read_bytes()).hexdigest()
        assert log.count(digest.encode()) == 2
        code, _, said = await masters.cli("cluster", "backup", "backups")  # its requests reach different masters
        assert code == 0, said


async def _payload():
    for _ in range(limits.WEBHOOK_BODY_BYTES_MAX // limits.MIB):
        yield bytes(limits.MIB)


async def _all_answer(masters: BalancedMasters) -> bool:
    async with masters.client() as client:
        return all(one["own"] for one in (await client.fetch_cluster(asks_each=True))["masters"])
