"""Counts the round trips that an ordinary push needs in sequence, from its webhook to its green status.

The master, the agent, Gitea and a registry reach each other only through counting proxies.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.runtimes.common.registry import kept_connections
from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.master.secrets.cluster_key import make_key_file
from tests.support import program
from tests.support.agent.fixtures import nothing_left
from tests.support.chaos.cluster import until
from tests.support.e2e.round_trips import (
    CountedNetwork,
    Exchange,
    a_counted_network,
    describe_chain,
    longest_chain,
    round_trips_of,
)
from tests.support.engine import require_engine
from tests.support.git.server import WorkingTree
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, Gitea, a_gitea
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.reuse import a_real_agent
from tests.support.oci_images import FakeRegistry, a_layer_with_a_shell
from tests.support.ports import free_port

pytestmark = [pytest.mark.engine, pytest.mark.gitea, pytest.mark.busybox]

#: The push needs 35. The rest allows for the master's background requests to the provider, which may join the chain.
ROUND_TRIPS_MAX = 40
#: A count can be too high on a busy machine, but never too low. So the push is repeated with longer holds.
HOLDS_S = (0.05, 0.05, 0.15, 0.3, 0.6, 0.6)
PIPELINE = """\
name: CI
on: {push: [main]}
image: IMAGE
tasks:
  build:
    cache: {key: deps, paths: [deps], files: [lock]}
    artifacts: {dist: dist/}
    run: |
      busybox mkdir -p deps dist
      busybox cp change deps/last
      busybox head -c 200000 /dev/urandom >dist/app
      echo built
  test:
    needs: build
    files: [build.dist]
    run: test -s dist/app && echo tested
  deploy:
    needs: test
    secrets: {KEY: deploy-key}
    run: test -n "$KEY" && echo deployed
"""
_PATIENCE_S = 240


@dataclass
class Team:
    network: CountedNetwork
    gitea: Gitea
    api: Api
    tree: WorkingTree

    async def pistage(self, *words: str, stdin: str = "") -> None:
        environ = {name: value for name, value in os.environ.items() if not name.startswith("PISTAGE_")}
        environ |= {"PISTAGE_SERVER": self.api.url, "PISTAGE_TOKEN": TOKEN}
        code, _, errors = await program.call(words, environ, stdin=stdin.encode())
        assert code == 0, errors.decode()

    async def add_private_repository(self, provider_url: str) -> None:
        await self.gitea.add_organization("shop")
        await self.gitea.call("POST", "/orgs/shop/repos", {"name": "app", "private": True, "default_branch": "main"})
        asked = {"name": "pistage", "scopes": ["write:repository", "read:user"]}
        token = (await self.gitea.call("POST", f"/users/{ADMINISTRATOR}/tokens", asked))["sha1"]
        await self.pistage("forge", "add", "git", "--gitea", provider_url, "--token-file", "-", stdin=token)
        await self.pistage("repo", "add", "git/shop/app")
        await self.pistage("secret", "set", "deploy-key", "--repo", "shop/app", "--branch", "main", stdin="a-long-key")

    async def push(self, files: dict[str, str]) -> list[Exchange]:
        """Push a commit, wait until it is green, and return the longest chain of exchanges up to its last status."""
        self.network.exchanges.clear()
        commit = self.tree.commit(files | {"change": secrets.token_hex()})
        url = self.gitea.url.replace("//", f"//{ADMINISTRATOR}:{PASSWORD}@")
        await asyncio.to_thread(self.tree.git, "push", "-q", f"{url}/shop/app.git", "main")
        status = await until(
            lambda: self.gitea.call("GET", f"/repos/shop/app/commits/{commit}/status"),
            _PATIENCE_S,
            is_there=lambda status: status["state"] in {"success", "failure", "error"},
        )
        assert status["state"] == "success", status["statuses"]
        await until(lambda: self.network.under_way == 0, _PATIENCE_S)
        return longest_chain(self.network.exchanges)


@asynccontextmanager
async def an_image_behind_tokens(network: CountedNetwork, engine: str) -> AsyncIterator[str]:
    """Serve an image as public registries do, which require an anonymous token. Yield its name."""
    url = await network.open_link("registry")
    registry = FakeRegistry(address=url.removeprefix("http://"))
    image = registry.push("ci", [a_layer_with_a_shell(8)], Env=["PATH=/bin"]) + ":latest"

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/token":
            return web.json_response({"token": "anonymous", "expires_in": 3600})
        if request.headers.get("Authorization") != "Bearer anonymous":
            return web.Response(status=401, headers={"WWW-Authenticate": f'Bearer realm="{url}/token",service="test"'})
        response = await registry.answer(request)
        if request.path.endswith("/manifests/latest"):
            response.headers["Docker-Content-Digest"] = digest_of(registry.contents["ci", "latest"])
        return response

    async with RawTestServer(answer) as server:
        network.servers["registry"] = f"http://127.0.0.1:{server.port}"
        try:
            yield image
        finally:
            await asyncio.to_thread(subprocess.run, ["docker", "-H", engine, "rmi", image], capture_output=True)


@asynccontextmanager
async def a_team(network: CountedNetwork, engine: str, directory: Path) -> AsyncIterator[Team]:
    provider_url = await network.open_link("provider")
    master_url = await network.open_link("master")
    make_key_file(key_file := directory / "cluster.key")
    address = f"127.0.0.1:{free_port()}"
    network.servers |= dict.fromkeys(["master", "webhook"], f"http://{address}")
    settings = {
        "listen": address,
        "advertise": master_url,
        "public_url": await network.open_link("webhook"),
        "cluster_key_file": key_file,
        "lease": 600,
    }
    async with (
        a_gitea(directory / "gitea", public_url=provider_url) as gitea,
        a_master(directory / "master", **settings) as api,
    ):
        network.servers["provider"] = gitea.url
        async with a_real_agent([master_url], directory, runtime="docker", engine=engine) as agent:
            team = Team(network, gitea, api, WorkingTree(directory / "app"))
            await team.add_private_repository(provider_url)
            yield team
            await nothing_left(engine, agent.agent_id)


async def test_ordinary_push_needs_few_round_trips_in_sequence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = require_engine()
    monkeypatch.setattr(kept_connections, "_HEAD_START_S", 60.0)  # a held answer must not look like a lost connection
    async with (
        a_counted_network() as network,
        an_image_behind_tokens(network, engine) as image,
        a_team(network, engine, tmp_path) as team,
    ):
        await team.push({".pistage/ci.yaml": PIPELINE.replace("IMAGE", image), "lock": "1"})
        for network.hold_s in HOLDS_S:
            chain = await team.push({})
            print(describe_chain(chain))  # `pytest -s` shows the current figures
            if round_trips_of(chain) <= ROUND_TRIPS_MAX:
                break
    assert round_trips_of(chain) <= ROUND_TRIPS_MAX, describe_chain(chain)
    assert {exchange.link for exchange in network.exchanges} == {"webhook", "provider", "registry", "master"}
