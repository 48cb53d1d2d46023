"""Tests of `ps` and `approve` while a deployment waits for approval, against a real master."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pistage.cli.process.background import run_service_in_thread
from pistage.cli.root import execute
from pistage.core import limits
from tests.support.git.checked import Checked, a_checked
from tests.support.master.fakes import TOKEN

SHIP = "name: Ship\non: push\nimage: alpine\ntasks:\n  ship: {deploys: production, approve: true, run: ship}\n"


def test_waiting_deployment_is_listed_with_its_new_commits(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)

    @asynccontextmanager
    async def second_deployment() -> AsyncIterator[Checked]:
        async with a_checked(tmp_path, SHIP) as ci:
            await ci.push({"a": "1"}, message="Add prices")
            await ci.on_run("POST", 1, "/approve", task="ship")
            await ci.work()
            await ci.push({"a": "2"}, message="Fix the \x1b[31mtax")
            yield ci

    with run_service_in_thread(second_deployment(), when_failed=lambda _: None) as ci:
        monkeypatch.setenv("PISTAGE_SERVER", ci.watched.api.url)
        monkeypatch.setenv("PISTAGE_TOKEN", TOKEN)
        assert execute(["ps", "--waiting"]) == 0
        assert [line.split()[:2] for line in capsys.readouterr().out.splitlines()[1:]] == [
            ["shop/prices/Ship#2", "waiting"]
        ]
        assert execute(["approve"]) == 0
        said, commit = capsys.readouterr().out, ci.watched.tree.git("rev-parse", "HEAD")[:7]
    assert f"main {commit}" in said
    assert "shop/prices/Ship#2/ship deploys to production\n  deployed now: shop/prices/Ship#1 " in said
    assert re.search(f"commits since that deployment: 1\n  {commit} Fix the .*tax", said)
    assert "\x1b" not in said
