"""End-to-end tests of the health endpoints, metrics and JSON logs of real master and agent processes."""

import json
import signal
from pathlib import Path

import aiohttp
import pytest

from pistage.wire.invitations import Invitation
from tests.support.e2e.processes import Processes, processes, until
from tests.support.ports import free_port
from tests.support.prometheus import check_metrics


async def fetched(address: str, path: str) -> tuple[int, str]:
    async with aiohttp.request("GET", f"http://{address}{path}") as answer:
        return answer.status, await answer.text()


async def until_answers(address: str, path: str, status: int, line: str) -> None:
    async def does_answer() -> bool:
        found, text = await fetched(address, path)
        return found == status and line in text.splitlines()

    await until(does_answer)


@pytest.mark.promtool
async def test_health_port_and_logs_track_an_agent_from_start_to_stop(tmp_path: Path) -> None:
    address, over = f"127.0.0.1:{free_port()}", tmp_path / "over"
    async with processes(tmp_path) as (owned, api):
        owned.environ |= {"PISTAGE_LOG_FORMAT": "json", "PISTAGE_DRAIN_TIMEOUT": "5m"}
        owned.start_agent("--allow-host-runtime", "--disk-free-min=0", "--health-listen", address, runtime="host")
        await until_answers(address, "/readyz", 503, "the agent is not connected to a master")
        owned.start_master("--disk-free-min=0")
        await until_answers(address, "/readyz", 200, "ok")
        definition = {"name": "waits", "run": f"until [ -e {over} ]; do sleep 0.1; done"}
        status, _ = await api.call("POST", "/api/v1/runs", json={"definition": json.dumps(definition)})
        assert status == 201
        await until_answers(address, "/metrics", 200, "pistage_agent_attempts 1")
        _, metrics = await fetched(address, "/metrics")
        owned.running["agent"].send_signal(signal.SIGTERM)
        await until_answers(address, "/readyz", 503, "the agent is stopping")
        assert await fetched(address, "/livez") == (200, "ok\n")
        over.touch()
        await until(lambda: owned.running["agent"].poll() is not None)
        assert owned.running["agent"].returncode == 0
    master, agent = ([json.loads(line) for line in owned.log_of(name).splitlines()] for name in ("master", "agent"))
    (started,) = (entry for entry in agent if entry.get("runtime") == "host")
    assert any(entry.get("agent") == started["name"] for entry in master)
    assert all(f"\npistage_agent_{one}" in metrics for one in ("connected 1\n", "accepting 1\n", "data_free_bytes "))
    check_metrics(metrics)


async def test_agent_waiting_to_join_is_live_but_not_ready(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    async with processes(tmp_path) as (owned, _):
        join = Invitation(masters=(owned.url,), secret="unused").line()
        flags = ("--allow-host-runtime", "--log-format=json", "--health-listen", address, "--join", join)
        owned.start_agent(*flags, runtime="host")
        await until_answers(address, "/readyz", 503, "the agent has not joined the cluster yet")
        assert await fetched(address, "/livez") == (200, "ok\n")


@pytest.mark.parametrize(
    ("settings", "flags", "said"),
    [
        ("log_format: json\nslotz: 1", (), "did you mean slots?"),
        ("log_format: json", ("--listen=:1",), "not a setting of the agent"),
        ("log_format: json", (), "the host runtime lets every pipeline"),
        ("[", ("--log-format=json",), "agent.yaml"),
    ],
)
async def test_startup_error_is_logged_as_json(
    tmp_path: Path, settings: str, flags: tuple[str, ...], said: str
) -> None:
    (tmp_path / "agent.yaml").write_text(settings)
    code, out, err = await Processes(tmp_path).cli(
        "serve", "--role=agent", "--runtime=host", "--config=agent.yaml", *flags
    )
    entry = json.loads(err)
    assert (code, out, entry["level"]) == (2, b"", "critical") and said in entry["message"]
