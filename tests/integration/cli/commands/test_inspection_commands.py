"""Tests of the output of the CLI commands that display runs, agents and actions (reusable pipelines).

They run `ps`, `show`, `cancel`, `agent` and `action` against a fake master. Data goes to stdout, and messages go to
stderr.
"""

import json

import pytest
import yaml

from tests.support.cli.fake_master import FakeMaster, Pistage


def test_ps_prints_a_table_json_yaml_or_names(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("ps") == 0
    table = capsys.readouterr().out.splitlines()
    assert table[0].split()[:2] == ["RUN", "STATE"]
    assert table[1].split()[:3] == ["demo#1", "succeeded", "2.00s"]
    assert pistage("ps", "-o", "json") == 0
    assert json.loads(capsys.readouterr().out)[0]["id"] == "01hq"
    assert pistage("ps", "-o", "yaml") == 0
    assert yaml.safe_load(capsys.readouterr().out)[0]["number"] == 1
    assert pistage("ps", "-o", "name") == 0
    assert capsys.readouterr().out == "01hq\n"


def test_show_lists_tasks_and_steps(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("show", "demo#1") == 0
    out = capsys.readouterr().out
    assert "demo#1  succeeded after 2.00s" in out
    assert "one [alpine]" in out
    assert "6 B of logs\n" in out
    assert pistage("show", "demo#1", "-o", "json") == 0
    assert json.loads(capsys.readouterr().out)["tasks"][0]["name"] == "a"


def test_show_reports_missing_log_bytes(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.missing = 2
    assert pistage("show", "demo#1") == 0
    assert "6 B of logs, 2 B of it not stored" in capsys.readouterr().out


def test_show_counts_the_tests_of_all_tasks(
    pistage: Pistage, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    counts: list[dict[str, int] | None] = [
        {"passed": 7, "failed": 1, "skipped": 0},
        {"passed": 3, "failed": 0, "skipped": 0},
        None,
    ]
    tasks = [{"name": str(n), "state": "failed", "tests": one} for n, one in enumerate(counts)]
    whole = FakeMaster.run
    unread = {
        "name": "cut",
        "state": "succeeded",
        "tests": {"passed": 0, "failed": 0, "skipped": 0, "is_incomplete": True},
    }
    for shown, told in (
        (tasks, ["  tests    10 passed, 1 failed"]),
        (tasks[2:], []),
        ([unread], ["  tests    incomplete: no test was read; see the notes"]),
        ([tasks[1], unread], ["  tests    incomplete: 3 passed in what was read; see the notes"]),
        (
            [unread | {"kept_from": "01old"}],
            ["  tests    incomplete: no test was read; see the notes of the run 01old"],
        ),
    ):
        monkeypatch.setattr(FakeMaster, "run", lambda self, shown=shown: whole(self) | {"tasks": shown})
        assert pistage("show", "demo#1") == 0
        assert [line for line in capsys.readouterr().out.splitlines() if line.startswith("  tests")] == told


def test_show_explains_how_to_disable_default_retries(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts = [{"number": number, "state": "failed", "failure": "failure"} for number in (1, 2)]
    again = {"name": "a", "state": "failed", "attempts": attempts, "retry_limits": {"failure": 1}}
    whole = FakeMaster.run
    for tasks, count in (([again], 1), ([again | {"attempts": attempts[:1]}], 0)):
        monkeypatch.setattr(FakeMaster, "run", lambda self, tasks=tasks: whole(self) | {"tasks": tasks})
        assert pistage("show", "demo#1") == 0
        assert capsys.readouterr().out.count("set `retry: 0` to turn this off") == count


def test_show_and_cancel_describe_a_run_with_a_waiting_task(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    waiting = {"name": "a", "state": "queued", "waiting": "box: draining", "needs": [], "attempts": [], "reason": ""}
    whole = FakeMaster.run
    monkeypatch.setattr(FakeMaster, "run", lambda self: whole(self) | {"state": "running", "tasks": [waiting]})
    assert pistage("show", "demo#1") == 0
    assert "a  queued: waits: box: draining" in capsys.readouterr().out
    assert pistage("cancel", "demo#1") == 0
    assert capsys.readouterr().err == "demo#1 is being cancelled\n"


def test_cancel_of_a_finished_run_reports_its_result(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = FakeMaster.run
    monkeypatch.setattr(FakeMaster, "run", lambda self: whole(self) | {"state": "failed"})
    assert pistage("cancel", "demo#1") == 0
    assert capsys.readouterr().err == "demo#1 had already finished: failed\n"


def test_agents_are_listed_and_drained(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("agent", "ls") == 0
    assert "1/8" in capsys.readouterr().out
    assert pistage("agent", "drain", "box") == 0
    assert master.requests[-1][1] == "/agents/ag1/drain"
    assert pistage("agent", "show", "nobody") == 5
    assert "no agent nobody" in capsys.readouterr().err
    master.agent_ids = ("ag1", "ag2")
    assert pistage("agent", "drain", "box") == 2
    assert "use the id: ag1, ag2" in capsys.readouterr().err


def test_action_schema_is_printed_as_json_or_yaml(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("action", "schema", "Clone Repo") == 0
    assert json.loads(capsys.readouterr().out) == {
        "title": "Clone Repo",
        "type": "object",
        "additionalProperties": True,
    }
    assert pistage("action", "schema", "Clone Repo", "-o", "yaml") == 0
    assert capsys.readouterr().out == "title: Clone Repo\ntype: object\nadditionalProperties: true\n"


def test_an_action_is_shown_without_its_control_sequences(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("action", "ls") == 0
    assert "registered" in capsys.readouterr().out
    assert pistage("action", "show", "Clone Repo") == 0
    assert capsys.readouterr().out == "name: Clone Repo\n"
    assert pistage("action", "rm", "Clone Repo") == 0
    assert master.queries[-1] == {"unused": "1"}
    assert pistage("action", "rm", "Clone Repo", "--force") == 0
    assert master.queries[-1] == {}
