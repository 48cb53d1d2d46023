"""Tests of what the CLI reports when a command replaces an existing schedule or other trigger.

Running a pipeline file that declares triggers replaces those of the same name. The CLI lists the changes, and asks for
confirmation of risky ones. The master is real.
"""

import io
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli.served_master import Said, Served, Verb
from tests.support.master.users import a_user

SALES = "name: Sales\nschedule: '15 4 1 1 *'\nwith: {day: ''}\nimage: busybox\nrun: echo {{ .day | q }}\n"
QUESTION = "[y/N]"
Write = Callable[[str], object]


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Write:
    monkeypatch.chdir(tmp_path)
    return (tmp_path / "sales.yaml").write_text


@pytest.fixture
def answer(monkeypatch: pytest.MonkeyPatch) -> Write:
    """Return a function that makes the next command run on a terminal, with the given text as typed input."""

    def typed(text: str) -> None:
        monkeypatch.setattr(sys, "stdin", io.StringIO(text))
        for stream in (sys.stdin, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: True)

    return typed


def stored(served: Served, path: str = "schedules/Sales") -> Any:
    return served.do(served.api.call("GET", f"/api/v1/{path}"))[1]


def changes_in(said: Said) -> list[str]:
    return [line.strip() for line in said.err.splitlines() if line.startswith("  ")]


def test_replacement_lists_its_changes_without_starting_a_run(verb: Verb, write: Write, served: Served) -> None:
    write(SALES.replace("'15 4 1 1 *'", "['15 4 1 1 *', '0 5 1 1 *']"))
    first = verb("run sales.yaml")
    assert "changed" not in first.err and "nothing ran" in first.err
    assert "nothing changed" in verb("run sales.yaml").err
    write(SALES.replace("'15 4 1 1 *'", "{cron: '15 6 1 1 *', timezone: Asia/Tokyo}"))
    said = verb("run sales.yaml --with day=2026-01-31")
    assert (said.code, said.out) == (0, "Sales\n")
    assert changes_in(said) == [
        "definition: the text changes (lines: +1 -1)",
        "cron: 15 4 1 1 * -> 15 6 1 1 *",
        "timezone: UTC -> Asia/Tokyo",
        'with.day: (not set) -> "2026-01-31"',
        "removed: 0 5 1 1 *",
    ]
    assert "changed the schedule Sales-2:" in said.err
    assert "nothing ran; to run it now: pistage run --now sales.yaml (with the same options)" in said.err
    assert "day=2026-01-31" in verb("cron ls").out
    assert changes_in(verb("run sales.yaml")) == ['with.day: "2026-01-31" -> (not set)']
    assert stored(served, "runs")["items"] == []


@pytest.mark.parametrize(("typed", "code", "day"), [("n\n", 3, None), ("\n", 3, None), ("", 3, None), ("y\n", 0, "x")])
@pytest.mark.parametrize("path", ["schedules/Sales", "afters/Sales"])
def test_storing_parameters_for_all_future_runs_asks_for_confirmation(  # noqa: PLR0917 - fixtures
    verb: Verb, write: Write, answer: Write, served: Served, path: str, typed: str, code: int, day: str | None
) -> None:
    write(SALES if path.startswith("schedules") else SALES.replace("schedule: '15 4 1 1 *'", "after: Build"))
    verb("run sales.yaml")
    answer(typed)
    said = verb("run sales.yaml --with day=x")
    assert (said.code, stored(served, path)["with"].get("day")) == (code, day)
    asked, _, told = said.err.partition(QUESTION)
    assert 'with.day: (not set) -> "x"' in asked and "nothing ran" in told and "--now" in told


@pytest.mark.parametrize("text", [SALES, SALES.replace("'15 4 1 1 *'", "{name: Other, cron: '@yearly'}")])
def test_replacing_another_users_schedule_asks_for_confirmation(
    verb: Verb, write: Write, answer: Write, served: Served, text: str
) -> None:
    ada, bob = (served.do(a_user(served.api, name, default="editor")).token for name in ("ada", "bob"))
    write(SALES)
    verb("run sales.yaml", ada)
    write(text)
    answer("n\n")
    said = verb("run sales.yaml", bob)
    assert QUESTION in said.err and "owner: ada -> " in said.err
    assert [(one["name"], one["owner"]) for one in stored(served, "schedules")["items"]] == [("Sales", "ada")]


def test_new_or_own_schedule_needs_no_confirmation(verb: Verb, write: Write, answer: Write, served: Served) -> None:
    answer("n\n")
    write(SALES)
    assert verb("run sales.yaml --with day=x").code == 0
    write(SALES.replace("15 4", "16 4"))
    said = verb("run sales.yaml")
    assert QUESTION not in said.err and "cron: 15 4 1 1 * -> 16 4 1 1 *" in said.err
    assert stored(served)["cron"] == "16 4 1 1 *"


def test_resubmitting_a_paused_schedule_reports_no_change(verb: Verb, write: Write) -> None:
    write(SALES)
    verb("run sales.yaml")
    verb("cron pause Sales")
    assert "nothing changed" in verb("run sales.yaml").err


def test_the_value_of_a_secret_is_never_shown(verb: Verb, write: Write, answer: Write) -> None:
    write("name: Sales\nschedule: {cron: '@yearly', with: {key: hunter2}}\ninputs: {key: {}}\nimage: i\nrun: x\n")
    assert verb("run sales.yaml").code == 0
    secret = "name: Sales\ninputs: {key: {secret: true}}\nimage: i\nrun: x\n"
    write(secret + "schedule: {cron: '@yearly', with: {key: {from_secret: db}}}\n")
    said = verb("run sales.yaml")
    assert 'with.key: (hidden) -> {"from_secret": "db"}' in said.err and "hunter2" not in said.err
    overridden = verb("run sales.yaml --with key=hunter2")
    assert overridden.code == 0 and "hunter2" not in overridden.err
    write(secret + "schedule: '@yearly'\n")
    answer("y\n")
    refused = verb("run sales.yaml --with key=hunter2")
    assert refused.code == 2 and "hunter2" not in refused.err


def test_cron_add_lists_what_it_replaces(verb: Verb, write: Write) -> None:
    write(SALES)
    verb("cron add sales sales.yaml --cron @yearly --with day=a")
    said = verb("cron add sales sales.yaml --cron @yearly --catch-up all --unset with")
    assert changes_in(said) == [
        "overlap: skip -> queue",
        "catch_up: none -> all (limit 1000, window 168h)",
        'with.day: "a" -> (not set)',
    ]
