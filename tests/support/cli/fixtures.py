"""Verbs in this process, and a fake master in a thread of its own, since a verb runs its own event loop."""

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
    """The master that is served; a module that needs another kind has a fixture of this name."""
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
    """No verb of a test sees the settings or the data of whoever runs the tests."""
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
    """Call a verb as the shell would, with the fake master as the configured server; gives the exit code."""
    monkeypatch.setenv("PISTAGE_SERVER", master.url)
    return lambda *argv: execute(argv)
