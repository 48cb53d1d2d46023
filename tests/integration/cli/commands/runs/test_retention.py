"""Tests of the CLI commands that control how long runs and their logs are retained, against a fake master.

`retention` sets the limits, `pin` exempts a run from them, and `rm` removes runs.
"""

import json
from typing import Any

import pytest
from aiohttp import web

from tests.support.cli.fake_master import AT, FakeMaster, Pistage

DAY_S = 86_400


class KeepingMaster(FakeMaster):
    """A fake master with the routes for retention, pinning and removing runs."""

    def __init__(self) -> None:
        super().__init__()
        unsaid = {"age_s": 90.0 * DAY_S, "bytes_max": None, "runs_max": None, "is_set": False}
        self.said = [{"name": "*", "runs": 3, "output_bytes": 4 << 20} | unsaid]
        self.about: dict[str, Any] = {}

    def run(self) -> dict[str, Any]:
        return super().run() | self.about

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        match request.method, path.strip("/").split("/", 1 if "retention" in path else 2):
            case "GET", ["retention"]:
                return web.json_response({"items": self.said})
            case "PUT", ["retention", name]:
                body = json.loads(await request.text())
                self.requests.append(("PUT", path, body))
                return web.json_response({"name": name, "is_set": True, "runs": 0, "output_bytes": 0} | body)
            case "DELETE", ["retention", _]:
                self.requests.append(("DELETE", path, ""))
                return web.Response(status=204)
            case "DELETE", ["runs", name] if name != "demo#9":
                self.requests.append(("DELETE", path, ""))
                return web.Response(status=204)
            case "POST", ["runs", "demo#1", "pin" | "unpin" as verb]:
                return web.json_response(self.run() | {"is_pinned": verb == "pin"})
        return await super().handle(request)


@pytest.fixture
def new_master() -> KeepingMaster:
    return KeepingMaster()


def asked(age_s: float | None, bytes_max: int | None, runs_max: int | None) -> dict[str, Any]:
    return {"age_s": age_s, "bytes_max": bytes_max, "runs_max": runs_max}


def test_retention_is_listed_with_current_usage(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    one = {"name": "Build", "age_s": 5400.0, "bytes_max": 10 << 30, "runs_max": 7, "is_set": True, "runs": 1}
    one["history_age_s"] = 365.0 * DAY_S
    master.said.append(one | {"output_bytes": 12})
    assert pistage("retention", "ls") == 0
    assert capsys.readouterr().out.splitlines() == [
        "PIPELINE  AGE  SIZE      RUNS  HISTORY  CONFIGURED  KEPT",
        "*         90d  -         -     -        -           3 runs, 4.0 MiB",
        "Build     90m  10.0 GiB  7     365d     yes         1 run, 12 B",
    ]
    assert pistage("retention", "ls", "-o", "name") == 0
    assert capsys.readouterr().out == "*\nBuild\n"


def test_retention_options_that_are_not_given_stay_unchanged(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("retention", "set", "a/b", "--runs", "100") == 0
    assert master.requests[-1] == ("PUT", "/retention/a/b", asked(90 * DAY_S, None, 100))
    assert "a/b: logs are kept for 90d, for the newest 100 runs" in capsys.readouterr().err
    master.said.append(master.said[0] | {"name": "q", "bytes_max": 5, "runs_max": 9})
    assert pistage("retention", "set", "q", "--age", "none", "--size", "10Gi") == 0
    assert master.requests[-1] == ("PUT", "/retention/q", asked(None, 10 << 30, 9))
    assert "q: logs are kept up to 10.0 GiB, for the newest 9 runs" in capsys.readouterr().err
    assert pistage("retention", "set", "*", "--age", "none") == 0
    assert master.requests[-1] == ("PUT", "/retention/*", asked(None, None, None))
    assert "*: all logs are kept" in capsys.readouterr().err
    assert pistage("retention", "rm", "*") == 0
    assert master.requests[-1] == ("DELETE", "/retention/*", "")
    assert "*: kept for 90 days" in capsys.readouterr().err


@pytest.mark.parametrize(
    "argv", [(), ("--age", "0"), ("--age", "x"), ("--size", "1"), ("--size", "x"), ("--runs", "0"), ("--runs", "1_0")]
)
def test_invalid_retention_limit_is_rejected(pistage: Pistage, master: KeepingMaster, argv: tuple[str, ...]) -> None:
    assert pistage("retention", "set", "q", *argv) == 2
    assert master.requests == []


@pytest.mark.parametrize("runs", ["1000001", "0000000019999999", "9" * 5_000, "00"], ids=lambda runs: runs[:20])
def test_run_count_outside_its_range_is_rejected(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str], runs: str
) -> None:
    assert pistage("retention", "set", "q", "--runs", runs) == 2
    assert "expected a number of runs, 1 to 1,000,000" in capsys.readouterr().err
    assert master.requests == []


def test_history_age_without_a_unit_is_rejected(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("retention", "set", "*", "--history", "30") == 2
    assert "30d" in capsys.readouterr().err
    assert master.requests == []


def test_pin_and_unpin_are_reported_by_show(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("pin", "demo#1") == 0
    assert "demo#1: its logs are kept, regardless of retention" in capsys.readouterr().err
    assert pistage("unpin", "demo#1") == 0
    assert "demo#1: its logs are subject to retention again" in capsys.readouterr().err
    for about, told in (
        ({"output_bytes": 2048}, "2.0 KiB"),
        ({"output_bytes": 2048, "is_pinned": True}, "2.0 KiB, pinned: kept regardless of retention"),
        ({"output_bytes": None, "is_pinned": True}, "pinned: kept regardless of retention"),
        (
            {"output_bytes": 1, "output_dropped_at": AT.format(9), "output_dropped_reason": "it is\x1b[31m old"},
            f"dropped {AT.format(9)}: it is old",
        ),
    ):
        master.about = about
        assert pistage("show", "demo#1") == 0
        assert f"\n  logs     {told}\n" in capsys.readouterr().out
    master.about = {"output_bytes": None}
    assert pistage("show", "demo#1") == 0
    assert "  logs     " not in capsys.readouterr().out


def test_history_limits_are_sent_only_if_given(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("retention", "set", "*", "--history", "365d", "--history-runs", "none") == 0
    history = {"history_age_s": 365 * DAY_S, "history_runs_max": None}
    assert master.requests[-1] == ("PUT", "/retention/*", asked(90 * DAY_S, None, None) | history)
    assert "*: logs are kept for 90d; runs are kept for 365d" in capsys.readouterr().err


def test_missing_run_does_not_stop_the_removal_of_others(
    pistage: Pistage, master: KeepingMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("rm", "demo#1", "demo#9", "demo#2") == 5
    said = capsys.readouterr().err
    assert "demo#1: removed\ndemo#2: removed\n" in said and "no /runs/demo#9" in said
