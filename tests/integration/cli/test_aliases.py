"""Tests of CLI command aliases such as `list` for `ls`, and of how help and suggestions show them."""

import click
import pytest

from pistage.cli.arguments.command_group import CommandGroup
from pistage.cli.root import COMMAND_TABLE, cli, execute, load_command


def command_of(line: str) -> click.Command | None:
    command: click.Command | None = cli
    for word in line.split():
        assert isinstance(command, click.Group)
        command = command.get_command(click.Context(command), word)
    return command


@pytest.mark.parametrize(
    ("alias", "name"),
    [
        ("cron delete", "schedule rm"),
        ("notice list", "notification ls"),
        ("token add", "token create"),
        ("token delete", "token revoke"),
        ("secret create", "secret set"),
        ("action add", "action put"),
        ("delete", "rm"),
    ],
)
def test_an_alias_is_the_same_command(alias: str, name: str) -> None:
    assert command_of(alias) is command_of(name) is not None


@pytest.mark.parametrize("pair", [("add", "create"), ("rm", "delete"), ("ls", "list")])
def test_every_command_group_accepts_both_synonyms(pair: tuple[str, str]) -> None:
    for name in (name for name in COMMAND_TABLE if isinstance(load_command(name), click.Group)):
        assert isinstance(load_command(name), CommandGroup), name
        assert command_of(f"{name} {pair[0]}") is command_of(f"{name} {pair[1]}"), name


def test_help_lists_the_usual_name_and_mentions_the_alias_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["--help"]) == 0
    overview = capsys.readouterr().out
    assert "\n  notification " in overview and overview.count("notice") == 1
    assert execute(["cron", "--help"]) == 0
    assert capsys.readouterr().out.count("(also: list)") == 1


@pytest.mark.parametrize(("line", "meant"), [("crno", "cron"), ("shedule", "schedule"), ("secret craete", "create")])
def test_a_misspelt_alias_gets_a_suggestion(line: str, meant: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(line.split()) == 2
    assert f"did you mean {meant}?" in capsys.readouterr().err


def test_json_conflicts_with_another_format(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["example", "list", "--json"]) == 0
    assert capsys.readouterr().out.startswith("[")
    assert execute(["example", "list", "--json", "-o", "yaml"]) == 2
