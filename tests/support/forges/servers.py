"""Starts fake Git providers, and masters that are connected to one."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage.master.api.repositories import hook_setup, hooks, setup
from pistage.master.repositories import watch
from pistage.master.repositories.forges import http
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.forges.site import FakeForge, Site
from tests.support.master.fakes import Api, a_master
from tests.support.ports import free_port

CI = "name: CI\non: {push: [main], pull_request: true}\nimage: busybox\nrun: echo hello\n"


@asynccontextmanager
async def a_forge[Fake: FakeForge](
    kind: type[Fake], root: Path, *, host: str = "127.0.0.1", port: int = 0, **server: Any
) -> AsyncIterator[Fake]:
    """Serve a fake provider on loopback. `server` may contain `ssl`."""
    async with aiohttp.ClientSession() as session:
        forge, application = kind(root, session), web.Application()
        application.router.add_route("*", "/{path:.*}", forge.answer)
        running = TestServer(application, host=host, port=port)
        await running.start_server(**server)
        try:
            forge.url = str(running.make_url("")).rstrip("/")
            yield forge
        finally:
            await running.close()


@asynccontextmanager
async def a_master_of(site: Site, directory: Path, **settings: Any) -> AsyncIterator[Api]:
    """Start a master with a cluster key, and add the provider under the name `git`."""
    directory.mkdir(parents=True, exist_ok=True)
    make_key_file(directory / "key")
    async with a_master(directory / "master", cluster_key_file=directory / "key", **settings) as api:
        status, said = await api.call("PUT", "/api/v1/forges/git", json=site.body)
        assert status == 201, said
        yield api


def a_public_master(directory: Path, **settings: Any):
    """Start a master that has a cluster key and a `public_url`, or restart it at another port."""
    if not (key := directory / "key").exists():
        make_key_file(key)
    address = f"127.0.0.1:{free_port()}"
    return a_master(
        directory / "master", cluster_key_file=key, listen=address, public_url=f"http://{address}", **settings
    )


def be_patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the provider timeouts so that a busy machine meets them."""
    timeouts = {
        http: "_ANSWER_S",
        hooks: "_DELIVERY_WAIT_S",
        setup: "_FORGE_S _ANSWER_S",
        hook_setup: "_FORGE_S _REMOVAL_S",
    }
    for module, names in timeouts.items():
        for name in names.split():
            monkeypatch.setattr(module, name, 120.0)
    monkeypatch.setattr(watch, "_PATIENCE_S", 120.0)


def route_of(name: str) -> str:
    return f"/api/v1/repositories/{quote(name, safe='')}"


async def add_repository(api: Api, path: str, **body: Any) -> dict[str, Any]:
    """Add a repository of the provider `git`, and return the response."""
    status, added = await api.call("PUT", route_of(path), json={"forge": "git", "path": path} | body)
    assert status in {200, 201}, added
    return dict(added)
