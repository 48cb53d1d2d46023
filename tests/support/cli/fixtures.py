"""Fixtures that run CLI commands in-process against a fake master.

The master has a thread, since commands run their own loop.
"""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from pistage.cli.root import execute
from pistage.master.web.server import listening
from tests.support.cli.fake_master import FakeMaster, Pistage
from tests.support.ports import no_registry


@pytest.fixture
def new_master() -> FakeMaster:
    """Return the master to serve. Override this fixture in a module that needs another kind."""
    return FakeMaster()


@pytest.fixture
def master(new_master: FakeMaster) -> Iterator[FakeMaster]:
    started, stopped = threading.Event(), asyncio.Event()
    loop = asyncio.new_event_loop()

    async def serve() -> None:
        async with listening([("*", "/{path:.*}", new_master.handle)], (), "127.0.0.1", 0) as port:
            new_master.url = f"http://127.0.0.1:{port}"
            started.set()
            await stopped.wait()

    thread = threading.Thread(target=lambda: loop.run_until_complete(serve()))
    thread.start()
    started.wait(60)
    yield new_master
    loop.call_soon_threadsafe(stopped.set)
    thread.join(60)
    loop.close()


@pytest.fixture(autouse=True)
def clean_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the developer's own settings and data from the commands under test."""
    for name in (
        "PISTAGE_SERVER",
        "PISTAGE_TOKEN",
        "PISTAGE_TOKEN_FILE",
        "PISTAGE_PROJECT",
        "PISTAGE_DATA_DIR",
        "DOCKER_HOST",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "share"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name, value in no_registry().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("TERM", "dumb")


@pytest.fixture
def pistage(master: FakeMaster, monkeypatch: pytest.MonkeyPatch) -> Pistage:
    """Return a function that runs a CLI command against the fake master and returns its exit code."""
    monkeypatch.setenv("PISTAGE_SERVER", master.url)
    return lambda *argv: execute(argv)
