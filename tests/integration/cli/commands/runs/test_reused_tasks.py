"""Tests of how `show` and `retry` report tasks that reuse an earlier result instead of running.

A miss means that no earlier result could be reused. The master is fake.
"""

from typing import Any

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage

HIT = {"reason": "reused from demo#0", "kept_from": "00", "reuse": {"is_hit": True, "reason": "", "saved_s": 45}}
MISS = {"reuse": {"is_hit": False, "reason": "changed since demo#0: the file a\x1b[2J", "saved_s": None}}
LEG = {"leg_of": "unit"}
TASKS = {"api": HIT, "unit": {}, "unit:a": HIT | LEG, "unit:b": MISS | LEG}
RETRIED = {"api": {"kept_from": "00"}, "unit": {}, "unit:a": {"kept_from": "00"} | LEG, "unit:b": LEG}


class ReusingMaster(FakeMaster):
    """A fake master whose run has reused tasks, which a retry keeps."""

    def run(self, tasks: dict[str, Any] = TASKS) -> dict[str, Any]:
        return super().run() | {"tasks": [{"name": name, "state": "succeeded"} | one for name, one in tasks.items()]}

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path.endswith("/retry"):
            if request.method == "GET":
                return web.json_response({"also_repeated": []})
            return web.json_response(self.run(RETRIED) | {"number": 2}, status=201)
        return await super().handle(request)


@pytest.fixture
def new_master() -> ReusingMaster:
    return ReusingMaster()


def test_show_gives_the_time_saved_and_the_reason_of_a_miss(
    pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("show", "demo#1") == 0
    lines = capsys.readouterr().out.splitlines()
    assert "  reused   2 tasks, which saved 1m30s of task time" in lines
    assert "  api  succeeded: reused from demo#0, saved 45.0s" in lines
    assert lines[-2:] == ["  unit:b  succeeded", "    not reused: changed since demo#0: the file a"]


def test_retry_counts_matrix_jobs_but_not_their_parent_task(
    pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("retry", "demo#1", "--from", "unit:b", "--detach") == 0
    assert "demo#2 retries demo#1: 2 of 3 tasks are kept\n" in capsys.readouterr().err
