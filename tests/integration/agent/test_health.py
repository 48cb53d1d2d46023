"""Tests of the agent's health port: invalid listen addresses, and details that it must not disclose."""

import socket
from pathlib import Path

import aiohttp
import pytest

from pistage.agent.health import HealthPort
from pistage.agent.service import AgentService
from pistage.config.services import AgentConfig
from pistage.errors import PistageError
from tests.support.ports import free_port


@pytest.mark.parametrize("address", ["8471", "127.0.0.1:99999", "127.0.0.1:²", "a..b:1", "127.0.0.1:{taken}"])
async def test_unusable_address_error_names_health_listen(tmp_path: Path, address: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(PistageError, match=r"^health_listen: "):
        async with HealthPort(tmp_path).listening(address.format(taken=taken.getsockname()[1])):
            pass


async def test_readiness_reason_omits_credentials_and_plugin_output(tmp_path: Path) -> None:
    class Troubled(AgentService):
        refusal = "Kubernetes at https://ada:p@ss@api:6443 cannot be used: the plugin printed a token"

    health, address = HealthPort(tmp_path / "missing"), f"127.0.0.1:{free_port()}"
    health.agent = Troubled(AgentConfig(data_dir=tmp_path, runtime="host", allow_host_runtime=True), token=None)
    async with health.listening(address), aiohttp.ClientSession(f"http://{address}") as http:
        ready = await http.get("/readyz")
        assert (ready.status, await ready.text()) == (503, "Kubernetes at https://api:6443 cannot be used\n")
        assert "\npistage_agent_accepting 0\n" in await (await http.get("/metrics")).text()
