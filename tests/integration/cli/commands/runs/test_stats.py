"""Tests of `pistage stats`, which prints statistics about the runs of each pipeline, against a fake master.

A reuse hit is a task that reused an earlier result instead of running.
"""

import pytest
from aiohttp import web

from tests.support.cli.fake_master import FakeMaster, Pistage

RUNS = [{"state": state} for state in ("running", "failed", "succeeded", "succeeded")]
FIGURES = {"runs": RUNS, "success_rate": 2 / 3, "usual_s": 75.0, "change": None}
CI = FIGURES | {"name": "shop/CI", "branch": "main", "usual_wait_s": 0.5, "next_at": "2030-01-02T03:04:00.000Z"}
DETAILS = {
    "tasks": [FIGURES | {"name": "test\x1b[2J", "change": 0.25, "phases_s": {"pull": 5, "step": 70}}],
    "more_tasks": 0,
    "slowest_steps": [{"task": "test", "name": "pytest", "usual_s": 60, "cpu_s": None, "memory_bytes": 2048}],
    "flaky_tests": [{"name": "test_clock", "runs": 2, "last_run": {"number": 7}}],
}
REUSE = {"reuse": {"hits": 2, "misses": 0, "saved_s": 120}, "usual_s": None, "success_rate": None}
REUSING = REUSE | {
    "usual_with_hits_s": 0,
    "tasks": [FIGURES | REUSE | {"name": "api", "runs": [{"is_hit": True}] * 2}, FIGURES | {"name": "lint"}],
}


class CountingMaster(FakeMaster):
    """A fake master with the statistics routes."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path == "/api/v1/statistics":
            return web.json_response({"items": [CI], "next": None})
        if request.raw_path.startswith("/api/v1/statistics/shop%2FCI") and request.query["branch"] == "main":
            return web.json_response(CI | DETAILS)
        if request.path == "/api/v1/statistics/Reusing":
            return web.json_response(CI | DETAILS | REUSING)
        return await super().handle(request)


@pytest.fixture
def new_master() -> CountingMaster:
    return CountingMaster()


def test_pipelines_are_listed_and_one_is_shown(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("stats") == 0
    listed = capsys.readouterr().out
    assert " ".join(listed.splitlines()[1].split()) == "shop/CI main ++x. 67% 1m15s - 0.50s 2030-01-02 03:04:00Z"
    assert pistage("stats", "shop/CI", "--branch", "main") == 0
    shown = capsys.readouterr().out
    assert shown.startswith(listed)
    assert "\x1b" not in shown
    for row in (
        "++x. 67% 1m15s +25%",
        "1m00s - 2.0 KiB test: pytest",
        "2 #7 test_clock",
        "1m15s: pull 5.00s, steps 1m10s",
    ):
        assert row in " ".join(shown.split())
    assert pistage("stats", "--branch", "main") == 2


def test_reuse_hits_have_their_own_columns(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("stats", "Reusing") == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert rows[0] == "PIPELINE BRANCH RUNS SUCCESS MEDIAN TREND WITH HITS HITS MISSES SAVED WAIT NEXT"
    assert rows[1].startswith("shop/CI main ++x. - - - 0.00s 2 0 2m00s ")
    assert rows[4:6] == ["api == - - - 2 0 2m00s", "lint ++x. 67% 1m15s - - - -"]
