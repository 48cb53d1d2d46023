"""Tests of the CLI commands that manage cron schedules, against a fake master.

They cover `schedule` (alias `cron`), and `run` with a scheduled pipeline. An occurrence is one time at which a schedule
is due. An embedded cluster is the temporary one that the CLI starts if no server is available.
"""

import json
from datetime import datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from aiohttp import web

from pistage.cli.root import execute
from tests.support.cli.fake_master import FakeMaster, Pistage

NEXT = ["2026-11-23T01:30:00.000Z", "2026-11-24T01:30:00.000Z"]
RAN = {
    "nominal": "2026-11-22T01:30:00.000Z",
    "until": "2026-11-22T01:30:00.000Z",
    "count": 1,
    "outcome": "ran",
    "reason": "",
    "run": {"id": "01hq", "name": "demo", "number": 1, "state": "succeeded"},
    "at": NEXT[0],
}
MISSED = RAN | {"until": NEXT[0], "count": None, "outcome": "missed", "reason": "no leader, catch_up none", "run": None}
NIGHT = {
    "name": "night",
    "definition": "night",
    "action": None,
    "cron": "30 2 * * *",
    "timezone": "Europe/Berlin",
    "is_enabled": True,
    "paused_reason": "",
    "next": NEXT,
    "last": RAN,
}
PAUSED = NIGHT | {"name": "late", "is_enabled": False, "paused_reason": "paused by a user", "next": [], "last": None}
TEXT = "name: night\nschedule: '30 2 * * *'\nimage: busybox\nrun: echo\n"


class ClockMaster(FakeMaster):
    """A fake master with two schedules."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        path = request.path.removeprefix("/api/v1")
        match request.method, path.strip("/").split("/"):
            case "GET", ["schedules"]:
                is_second = request.query.get("cursor") == "late"
                page = {"items": [NIGHT], "next": None} if is_second else {"items": [PAUSED], "next": "late"}
                return web.json_response(page)
            case "GET", ["schedules", name]:
                return web.json_response(NIGHT if name == "night" else PAUSED)
            case "GET", ["schedules", _, "fires"]:
                return web.json_response({"items": [RAN, MISSED], "next": None})
            case ("PUT" | "POST" | "DELETE") as method, ["schedules", *_]:
                text = await request.text()
                self.requests.append((method, path, json.loads(text) if text else ""))
                return web.Response(status=204) if method == "DELETE" else web.json_response(NIGHT | {"number": 7})
            case "POST", ["runs"] if "now" not in request.query:
                return web.json_response({"schedules": [NIGHT]}, status=201)
        return await super().handle(request)


@pytest.fixture
def new_master() -> ClockMaster:
    return ClockMaster()


def test_schedules_are_listed_over_all_pages_with_next_and_last_time(
    pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cron", "ls") == 0
    out = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in out] == ["SCHEDULE", "late", "night"]
    assert "paused" in out[1] and "2026-11-23 01:30:00Z" in out[2] and "demo#1 succeeded" in out[2]
    assert pistage("cron", "ls", "-o", "name") == 0
    assert capsys.readouterr().out == "late\nnight\n"


def test_an_action_with_a_slash_is_scheduled_by_its_name(pistage: Pistage, master: ClockMaster) -> None:
    assert pistage("cron", "add", "night", "team/build", "--cron", "30 2 * * *") == 0
    assert master.requests[-1][2]["action"] == "team/build"


def test_cron_add_sends_all_options_of_a_schedule(
    pistage: Pistage, master: ClockMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    said = ["--timezone", "Europe/Berlin", "--overlap", "queue", "--catch-up", "last", "--jitter", "5m", "--once"]
    given = ["--paused", "--with", "day=now", "--from", "t2"]
    assert pistage("cron", "add", "night/1", "Hello", "--cron", "30 2 * * *", *said, *given) == 0
    schedule = {
        "cron": "30 2 * * *",
        "timezone": "Europe/Berlin",
        "overlap": "queue",
        "catch_up": "last",
        "jitter": "5m",
        "once": True,
        "enabled": False,
        "with": {"day": "now"},
    }
    body = {"action": "Hello", "start_node": "t2", "schedule": schedule}
    assert master.requests[-1] == ("PUT", "/schedules/night/1", body)
    told = capsys.readouterr()
    assert told.out == "night\n"
    assert "schedule night: 30 2 * * * in Europe/Berlin, next 2026-11-23 01:30:00Z" in told.err
    assert "to run it now: pistage schedule run night" in told.err  # runs with the schedule's parameters


@pytest.mark.parametrize("start", ["", "#!/usr/bin/env bash\n"])
def test_script_file_is_scheduled_unchanged(pistage: Pistage, master: ClockMaster, tmp_path: Path, start: str) -> None:
    file = tmp_path / ("backup" if start else "backup.sh")
    file.write_text(f"{start}pg_dump shop\n")
    assert pistage("cron", "add", "night", str(file), "--cron", "30 2 * * *") == 0
    body = master.requests[-1][2]
    assert isinstance(body, dict)
    definition = json.loads(body["definition"])
    assert (definition["name"], definition["script"]) == (file.name, file.read_text())


def test_the_runs_of_a_scheduled_script_can_be_named(pistage: Pistage, master: ClockMaster, tmp_path: Path) -> None:
    (script := tmp_path / "backup.sh").write_text("pg_dump shop\n")
    assert pistage("cron", "add", "beat", str(script), "--cron", "@daily", "--run-name", "beat") == 0
    assert json.loads(master.requests[-1][2]["definition"])["name"] == "beat"
    assert pistage("cron", "add", "beat", "An Action", "--cron", "@daily", "--run-name", "beat") == 2


def test_cron_run_starts_a_schedule_immediately(
    pistage: Pistage, master: ClockMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cron", "run", "night") == 0
    assert master.requests[-1][:2] == ("POST", "/schedules/night/run")
    told = capsys.readouterr()
    assert told.out == "night#7\n"
    assert "pistage logs -f 'night#7'" in told.err


@pytest.mark.parametrize(
    ("verb", "method", "path"),
    [
        ("rm", "DELETE", "/schedules/night"),
        ("pause", "POST", "/schedules/night/pause"),
        ("resume", "POST", "/schedules/night/resume"),
    ],
)
def test_a_schedule_is_removed_paused_and_resumed(
    pistage: Pistage, master: ClockMaster, verb: str, method: str, path: str
) -> None:
    assert pistage("cron", verb, "night") == 0
    assert master.requests[-1][:2] == (method, path)


def test_next_times_of_a_schedule_are_shown_in_its_zone_and_in_utc(
    pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cron", "next", "night") == 0
    assert capsys.readouterr().out.splitlines() == [
        "Europe/Berlin                  UTC",
        "Mon 2026-11-23 02:30:00 +0100  2026-11-23 01:30:00 UTC",
        "Tue 2026-11-24 02:30:00 +0100  2026-11-24 01:30:00 UTC",
    ]
    assert pistage("cron", "next", "late") == 0
    assert "late will not run: paused by a user" in capsys.readouterr().err


def test_the_next_times_of_an_expression_need_no_server(
    pistage: Pistage, master: ClockMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("cron", "next", "0 0 1 1 *", "--timezone", "Asia/Shanghai", "-n", "2") == 0
    head, first, second = capsys.readouterr().out.splitlines()
    year = datetime.now(ZoneInfo("Asia/Shanghai")).year + 1
    assert head.split() == ["Asia/Shanghai", "UTC"]
    assert f"{year}-01-01 00:00:00 +0800  {year - 1}-12-31 16:00:00 UTC" in first and f"{year + 1}-01-01" in second
    assert pistage("cron", "next", "@daily") == 0
    assert len(capsys.readouterr().out.splitlines()) == 11
    assert master.requests == []


def test_expression_without_a_future_time_is_reported(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("cron", "next", "0 0 0 1 1 ? 2020") == 0
    told = capsys.readouterr()
    assert (told.out, "no future date matches" in told.err) == ("", True)


@pytest.mark.parametrize("asked", [["61 * * * *"], ["* * *"], ["@dayly"], ["* * * * *", "--timezone", "Mars"]])
def test_invalid_expression_is_a_usage_error(
    pistage: Pistage, capsys: pytest.CaptureFixture[str], asked: list[str]
) -> None:
    assert pistage("cron", "next", *asked) == 2
    assert "error: " in capsys.readouterr().err


def test_history_shows_the_outcome_of_each_occurrence(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("cron", "history", "night") == 0
    _, ran, missed = capsys.readouterr().out.splitlines()
    assert ran.split() == ["2026-11-22", "01:30:00Z", "-", "1", "ran", "demo#1", "succeeded", "-"]
    assert missed.split()[-6:] == ["missed", "-", "no", "leader,", "catch_up", "none"]


def test_run_of_a_scheduled_file_sets_up_the_schedule(
    pistage: Pistage, master: ClockMaster, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "night.yaml"
    file.write_text(TEXT, encoding="utf-8")
    assert pistage("run", str(file)) == 0
    told = capsys.readouterr()
    assert told.out == "night\n" and f"to run it now: pistage run --now {file}" in told.err
    assert pistage("run", "--now", "--wait", str(file)) == 0
    assert master.queries[[path for _, path, _ in master.requests].index("/runs")]["now"] == "1"


def test_run_on_an_embedded_cluster_rejects_a_schedule(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    file = tmp_path / "night.yaml"
    file.write_text(TEXT, encoding="utf-8")
    assert execute(["run", "--runtime", "host", str(file)]) == 2
    assert "pistage run --now" in capsys.readouterr().err


@pytest.mark.parametrize("verb", [["cron", "add", "x", "FILE", "--cron", "@daily"], ["webhook", "add", "x", "FILE"]])
def test_trigger_commands_are_rejected_on_an_embedded_cluster(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: list[str]
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    file = tmp_path / "night.yaml"
    file.write_text(TEXT.replace("schedule: '30 2 * * *'\n", ""), encoding="utf-8")
    assert execute(["run", "--runtime", "host", str(file)]) == 0
    capsys.readouterr()
    assert execute([str(file) if word == "FILE" else word for word in verb]) == 2
    told = capsys.readouterr()
    assert (told.out, "the embedded cluster stops when this command exits" in told.err) == ("", True)
    assert "pistage dev" in told.err
