"""Tests of the CLI commands that manage projects and dedicate agents to them.

A strict project is one with safer defaults, and `why` explains why a task is waiting. The tests use a real master with
a fake agent.
"""

import asyncio
import io
import json
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path

import pytest

from pistage.cli.permissive_defaults import fetch_risks
from pistage.cli.root import execute
from pistage.cli.screen import terminal
from pistage.client import Client
from tests.support.master.fakes import TOKEN, a_master, an_agent

#: Calls a command, checks its exit code, and returns everything that it printed.
Verb = Callable[..., str]
ON_HOST = {"runtimes": ("docker", "host"), "features": ("shells",)}


@pytest.fixture
def verb(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Verb]:
    """Yield a command runner for a master with the agent `fake` and the run `Hello#1`, which no agent can take."""
    url, stopped = Future[str](), threading.Event()

    async def serve() -> None:
        async with a_master(tmp_path / "master", lease=600) as api, an_agent(api, **ON_HOST):
            await api.submit("name: Hello\nimage: busybox\nrun: echo\nagent: ssd\n")
            url.set_result(api.url)
            await asyncio.to_thread(stopped.wait)

    def call(line: str, *, is_refused: bool = False) -> str:
        code = execute(line.split())
        printed = "".join(capsys.readouterr())
        assert bool(code) == is_refused, printed
        return printed

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    try:
        monkeypatch.setenv("PISTAGE_SERVER", url.result(60))
        monkeypatch.setenv("PISTAGE_TOKEN", TOKEN)
        yield call
    finally:
        stopped.set()
        thread.join(60)


def test_enabling_strict_first_lists_what_would_stop_working(verb: Verb, monkeypatch: pytest.MonkeyPatch) -> None:
    effect = "agent fake: shells are refused until the agent has `allow_host_shells: true`"
    assert "--dry-run needs --strict" in verb("project set default --public --dry-run", is_refused=True)
    assert effect in verb("project set default --strict --dry-run")
    with monkeypatch.context() as patch:
        patch.setattr(terminal, "is_interactive", lambda: True)
        patch.setattr("sys.stdin", io.StringIO("\n"))
        assert effect in verb("project set default --strict", is_refused=True)
    assert not json.loads(verb("project ls -o json"))[0]["is_strict"]
    assert "agent fake: editors can open a shell" in asyncio.run(risks())[0]
    assert "private, strict, uses shared agents" in verb("project set default --strict")
    assert asyncio.run(risks()) == []
    assert "strict" not in verb("project set default --no-strict")


async def risks() -> list[str]:
    async with Client([os.environ["PISTAGE_SERVER"]], TOKEN) as client:
        return await fetch_risks(client)


def test_a_project_is_added_changed_listed_and_removed(verb: Verb) -> None:
    assert verb("project add web --runs 2 --cpus 1.5 --memory 2Gi --gpus 0 --stored 1Gi") == (
        "web: added; private, uses shared agents, quota: runs 2, cpus 1.5, memory 2.0 GiB, gpus 0, stored 1.0 GiB\n"
    )
    assert "project web exists" in verb("project add web --public", is_refused=True)
    assert "no project wbe" in verb("project set wbe --public", is_refused=True)
    assert "nothing to set" in verb("project set web", is_refused=True)
    assert "expected a number such as 4, or none" in verb("project set web --runs -1", is_refused=True)
    assert verb("project set web --public --own-agents-only --cpus 2000 --memory none --stored none") == (
        "web: public, uses only its own agents, quota: runs 2, cpus 2000, gpus 0\n"
    )
    assert " ".join(verb("project ls").splitlines()[-1].split()) == "web admin 0/2 0/2000 0 B 0/0 0 B own only yes -"
    assert json.loads(verb("project ls -o json"))[1]["quota"]["cpus_milli"] == 2_000_000
    assert verb("project rm web") == "web: removed\n"
    assert "cannot be removed" in verb("project rm default --purge", is_refused=True)


def test_agent_assignment_to_projects_is_reflected_by_why(verb: Verb) -> None:
    def until_why_says(words: str) -> None:
        assert any(words in verb("why Hello#1") for _ in range(10_000))

    verb("project add web")
    assert "give either projects or --shared" in verb("agent assign fake", is_refused=True)
    assert verb("agent assign fake web default") == "fake: runs only tasks of default,web\n"
    assert "default,web" in verb("agent ls")
    until_why_says("fake (own agent): label ssd is missing")
    verb("agent assign fake web")
    until_why_says("no agent takes tasks of project default")
    assert verb("agent assign fake --shared") == "fake: is shared\n"
    verb("agent token --assign web")
    assert "web" in verb("invitation ls").split()
