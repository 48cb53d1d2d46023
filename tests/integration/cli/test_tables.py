"""Tests of the tables that CLI commands such as `ps` print: their columns and their width.

Tables are truncated to the terminal width, also with wide characters, but never for a pipe.
"""

import pytest

from pistage.cli.screen import stdio, terminal
from tests.support.cli.fake_master import FakeMaster, Pistage


def test_last_column_is_truncated_by_display_width(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    stdio.print_table(["RUN", "REASON"], [["夜间构建#1", "x" * 200], ["Build#2", "short"]])
    lines = capsys.readouterr().out.splitlines()
    assert [terminal.width(line) for line in lines] == [18, 80, 17]
    assert lines[1:] == [f"夜间构建#1  {'x' * 67}…", "Build#2     short"]


def test_table_written_to_a_pipe_is_not_truncated(capsys: pytest.CaptureFixture[str]) -> None:
    stdio.print_table(["REASON"], [["x" * 200]])
    assert capsys.readouterr().out.splitlines()[1] == "x" * 200


def test_ps_shows_fewer_columns_on_a_terminal_unless_wide(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    every = "RUN     STATE      ELAPSED  CREATED"
    assert pistage("ps") == 0
    assert capsys.readouterr().out.split("\n")[0].split() == [*every.split(), "QUEUE", "OWNER", "ID", "REASON"]
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert pistage("ps") == 0
    assert capsys.readouterr().out.split("\n")[0].split() == [*every.split(), "REASON"]
    assert pistage("ps", "-o", "wide") == 0
    assert "OWNER" in capsys.readouterr().out


def test_runs_with_long_names_fit_the_terminal(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "夜间构建 " + "n" * 70
    run = master.run() | {"name": name, "reason": "why " * 30}
    monkeypatch.setattr(master, "run", lambda: run)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_COLOR", "1")
    assert pistage("ps") == 0
    row = capsys.readouterr().out.splitlines()[1]
    assert terminal.width(row) <= 80 and "n…#1" in row
    assert pistage("ps", "-o", "wide") == 0
    assert f"{name}#1" in capsys.readouterr().out


def test_ps_and_show_print_parameters_and_titles(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    given = {
        "parameters": {"shop": "a b\x1b[2J"},
        "parameters_left_out": 2,
        "scheduled_at": "2026-03-01T00:30:00+01:00",
    }
    run = master.run() | given
    monkeypatch.setattr(master, "run", lambda: run)
    assert pistage("ps", "--since", "2026-01-31T10:00:00+01:00") == 0
    assert "2026-03-01T00:30:00+01:00 shop='a b' and 2 more" in capsys.readouterr().out
    assert master.queries[-1]["since"] == "2026-01-31T09:00:00.000Z"
    run["started_by"] = {"kind": "schedule", "name": "beat", "nominal": "2026-02-28T23:30:00Z"}
    assert pistage("ps") == 0
    assert "2 more (beat)" in capsys.readouterr().out
    run["title"] = "Sales " + "x" * 190
    assert pistage("show", "demo#1") == 0
    shown = [f"  title    {run['title']}", "  for      2026-03-01T00:30:00+01:00", "  with     shop='a b' and 2 more"]
    assert capsys.readouterr().out.splitlines()[1:4] == shown
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_COLOR", "1")
    assert pistage("ps") == 0
    row = capsys.readouterr().out.splitlines()[1]
    assert terminal.width(row) <= 80 and "Sales xxx" in row


def test_owner_of_a_push_run_is_the_pusher(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    git = {
        "sender": "bob",
        "pull_request": None,
        "tag": "",
        "branch": "main",
        "commit": "",
        "subject": "",
        "author": "",
    }
    for kind, owner in (("repository", "@bob"), ("retry", "me")):
        run = FakeMaster.run(master) | {"git": git, "started_by": {"kind": kind}}
        monkeypatch.setattr(master, "run", lambda run=run: run)
        assert pistage("ps") == 0
        assert owner in capsys.readouterr().out.split()
