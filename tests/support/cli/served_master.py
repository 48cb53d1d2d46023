"""Fixtures that run CLI commands in-process against a real master."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from pistage.cli.process.background import run_service_in_thread
from pistage.cli.root import execute
from tests.support.master.fakes import TOKEN, Api, a_master


class Said(NamedTuple):
    code: int
    out: str
    err: str


class Served(NamedTuple):
    """A master in a separate thread, because CLI commands need the main thread."""

    api: Api
    loop: asyncio.AbstractEventLoop

    def do(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(60)


Verb = Callable[..., Said]


@pytest.fixture
def served(tmp_path: Path) -> Iterator[Served]:
    @asynccontextmanager
    async def serving() -> AsyncIterator[Served]:
        async with a_master(tmp_path / "master", lease=600) as api:  # scripted agents send no heartbeats
            yield Served(api, asyncio.get_running_loop())

    with run_service_in_thread(serving(), when_failed=lambda _: None) as served:
        yield served


@pytest.fixture
def verb(served: Served, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Verb:
    """Return a function that runs a CLI command with a token, by default the cluster token."""
    monkeypatch.setenv("PISTAGE_SERVER", served.api.url)

    def call(line: str, token: str = TOKEN) -> Said:
        monkeypatch.setenv("PISTAGE_TOKEN", token)
        return Said(execute(line.split()), *capsys.readouterr())

    return call
