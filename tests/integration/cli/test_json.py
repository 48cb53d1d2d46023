"""Tests that every CLI command with a result can print it as JSON, with nothing else on standard output."""

import json

import click
import pytest

from pistage.cli import run_follower
from pistage.cli.root import COMMAND_TABLE, load_command
from tests.support.cli.served_master import Served, Verb, served, verb  # noqa: F401 - fixtures

_GUIDES = "writes files, and says on stderr what to do next"
#: Commands without `-o json`, and why.
EXCEPTIONS = {
    **dict.fromkeys(("dev", "serve"), "runs a server until it is stopped"),
    **dict.fromkeys(("debug", "script"), "standard output belongs to the user's program"),
    **dict.fromkeys(("completion", "systemd"), "prints a file for another program"),
    **dict.fromkeys(("login", "logout", "action accept"), "a dialogue without a result"),
    **dict.fromkeys(("init", "cluster init", "cluster join", "cluster restore", "cluster recover"), _GUIDES),
    "artifact get": "-o was released as the directory; it has --json",
}


def has_json(command: click.Command) -> bool:
    options = {name: one for one in command.params for name in one.opts}
    return {"--json", "-o"} <= set(options) and "json" in getattr(options["-o"].type, "choices", ())


def test_every_command_supports_json_or_is_a_listed_exception() -> None:
    commands: dict[str, click.Command] = {}
    for name in COMMAND_TABLE:
        found = load_command(name)
        parts = found.commands if isinstance(found, click.Group) else {"": found}
        commands |= {f"{name} {part}".strip(): command for part, command in parts.items()}
    assert {name for name, command in commands.items() if not has_json(command)} == set(EXCEPTIONS)


@pytest.mark.parametrize("flag", ["--json", "-o json"])
def test_modifying_commands_print_only_json(verb: Verb, flag: str, tmp_path, monkeypatch) -> None:  # noqa: F811
    monkeypatch.chdir(tmp_path)
    (tmp_path / "one.yaml").write_text("name: One\nimage: alpine\nrun: 'true'\n")
    (tmp_path / "night.yaml").write_text("name: Night\nschedule: '@daily'\nimage: alpine\nrun: 'true'\n")
    keys = {
        "run one.yaml --detach": "id",
        "priority One#1 5": "priority",
        "cancel One#1": "state",
        "watch One#1": "state",
        "pin One#1": "id",
        "retry One#1 --detach": "id",
        "run night.yaml": "schedules",
        "schedule add daily one.yaml --cron @daily": "next",
        "schedule pause daily": "is_enabled",
        "schedule next daily": "next",
        "schedule next @daily": "next",
        "schedule run daily": "number",
        "schedule rm daily": "removed",
        "environment set production --no-rule": "rule",
        "environment show production": "history",
        "environment rm production": "removed",
        "queue set fast --limit 2": "limit",
        "project add shop": "name",
        "project set shop --strict --dry-run": "items",
        "retention set One --age 1d": "age_s",
        "user add ada": "invitation",
        "user invite ada": "url",
        "user add robot --service": "name",
        "member add robot --role runner": "role",
        "token create --user robot": "token",
        "member rm robot --dry-run": "dependents",
        "user rm ada": "removed",
        "agent token": "line",
        "cluster snapshot state": "size",
        "cluster backup backups": "path",
        "cluster key key": "fingerprint",
        "cluster authority key --pem": "authority",
        "example show hello": "text",
        "open --no-browser": "url",
    }
    for line, key in keys.items():
        said = verb(f"{line} {flag}")
        assert said.code == (3 if line.startswith("watch") else 0), (line, said.err)
        assert key in json.loads(said.out), line


def test_run_with_json_waits_for_an_agent(served: Served, verb: Verb, monkeypatch, tmp_path) -> None:  # noqa: F811
    (tmp_path / "one.yaml").write_text("name: One\nimage: alpine\nrun: 'true'\n")
    monkeypatch.chdir(tmp_path)
    assert verb("run one.yaml --wait --json").code == 6

    def cancel(task: str, reason: str) -> None:
        served.do(served.api.call("POST", "/api/v1/runs/One%232/cancel"))

    monkeypatch.setattr(run_follower, "print_waiting", cancel)
    said = verb("run one.yaml --json")
    assert (said.code, json.loads(said.out)["state"]) == (3, "cancelled")
