"""Tests of how the CLI displays Git repositories and the commits of their runs.

They run `ps`, `show`, `repo ls` and `repo show` against a real master.
"""

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from pathlib import Path

import click
import pytest

from pistage.cli.commands.repositories import states
from pistage.cli.root import execute
from pistage.cli.screen import terminal
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, a_master
from tests.support.master.repositories import a_pull_request, a_push, a_repository, a_run_of

#: Calls a command that must succeed, and returns its output.
Verb = Callable[[str], str]
TITLE = "\x1b]0;title\x07"


async def add_runs(api: Api) -> None:
    """Add a run of `main`, and a run of a pull request from a fork whose branch is also named `main`."""
    await a_repository(api, poll_s=30)
    said = {"message": f"Round{TITLE} prices\n\nto cents", "sender": f"ada{TITLE}", "author": f"Ada{TITLE}"}
    await a_run_of(api, a_push(commit_url="https://git.test/c/a", **said), HELLO_YAML)
    fork = a_pull_request(7, is_fork=True, branch="main")
    await a_run_of(api, replace(fork, pull_request=replace(fork.pull_request, title=f"Mine{TITLE}")), HELLO_YAML)


@pytest.fixture
def verb(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Verb]:
    url, stopped = Future[str](), threading.Event()

    async def serve() -> None:
        async with a_master(tmp_path / "master") as api:
            await add_runs(api)
            url.set_result(api.url)
            await asyncio.to_thread(stopped.wait)

    def call(line: str) -> str:
        assert execute(line.split()) == 0, capsys.readouterr()
        printed = capsys.readouterr().out
        assert "\x1b" not in printed and "\x07" not in printed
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


def test_ps_and_show_print_sanitized_commit_details(verb: Verb, monkeypatch: pytest.MonkeyPatch) -> None:
    [_, main] = verb("ps --repo shop/prices --branch main --commit aaaa --event push").splitlines()
    assert main.endswith("main  aaaaaaa Round prices (Ada)")
    assert "#7 (fork)" in verb("ps --pull-request 7")
    shown = verb("show shop/prices/Hello#1")
    assert "  commit   aaaaaaa Round prices (Ada)  https://git.test/c/a\n" in shown
    assert "  started  by a push to shop/prices from ada\n" in shown
    assert "  pull     #7 Mine (bob, main of a fork into main)\n" in verb("show shop/prices/Hello#2")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_COLOR", "1")
    lines = verb("ps --branch main").splitlines()
    assert max(map(terminal.width, lines)) <= 80 and "aaaaaaa Round" in lines[1]


def test_a_repository_is_listed_and_shown(verb: Verb) -> None:
    assert "shop/prices main queued aaaaaaa polled every 30s" in " ".join(verb("repo ls").split())
    shown = verb("repo show shop/prices")
    assert "  branch   main  queued  shop/prices/Hello#1 queued\n" in shown
    assert "/badges/shop/prices.svg?branch=main&key=" in shown
    assert "#7 (fork) Mine" in shown
    assert len(json.loads(verb("repo show shop/prices -o json"))["deliveries"]) == 2


def test_problems_of_a_repository_are_aligned_and_sanitized() -> None:
    repository = {
        "problem": "",
        "was_read": True,
        "stop": {"stops_at": "2030-01-02T03:04:05Z", "message": "a role\nlapses", "hint": "renew it"},
        "suspended_branches": [{"branch": "main", "reason": f"it was\ndeleted{TITLE}"}],
        "suspended": [{"secret": "key", "reason": "its\trepository was replaced"}],
    }
    assert [click.unstyle(line) for line in states._problem_lines(repository)] == [
        "  warning  it will stop at 2030-01-02 03:04 UTC: a role lapses; renew it",
        "  renew    main is suspended: it was deleted (see pistage repo renew --help)",
        "  secret   key is suspended: its repository was replaced",
    ]
