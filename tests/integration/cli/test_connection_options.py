"""Tests of connection options before the command, as in `pistage --server URL ps`."""

from collections.abc import Iterator
from typing import Any

import click
import pytest

from pistage.cli.root import COMMAND_TABLE, CONNECTION_OPTIONS, cli, execute, load_command
from tests.support.cli.fake_master import FakeMaster, Pistage

FLAGS = [option.split()[0] for option in CONNECTION_OPTIONS]


def parameters_of(*words: str) -> dict[str, Any]:
    """Parse a command line, and return the parameters that its command would receive."""
    command: click.Command | None = cli
    context = None
    name: str | None = "pistage"
    rest = list(words)
    while isinstance(command, click.Group):
        context = command.make_context(name, list(rest), parent=context)
        name, command, rest = command.resolve_command(context, rest[-len(context.args) - 1 :])
    assert command is not None
    return command.make_context(name, rest, parent=context, resilient_parsing=True).params


def all_commands() -> Iterator[tuple[list[str], click.Command]]:
    for name in COMMAND_TABLE:
        command = load_command(name)
        if isinstance(command, click.Group):
            yield from (([name, part], inner) for part, inner in command.commands.items())
        else:
            yield [name], command


def test_server_before_the_command_reaches_that_master(
    pistage: Pistage, master: FakeMaster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("PISTAGE_SERVER", raising=False)
    assert execute(["--server", master.url, "ps"]) == 0
    assert "demo" in capsys.readouterr().out
    assert execute(["agent", f"--server={master.url}", "list"]) == 0
    assert "box" in capsys.readouterr().out


@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize("value", ["x", "a=b", "--json"])
def test_an_option_means_the_same_in_every_position_and_form(flag: str, value: str) -> None:
    expected = parameters_of("repo", "list", flag, value)
    assert expected != parameters_of("repo", "list")
    for option in ([flag, value], [f"{flag}={value}"]):
        assert parameters_of(*option, "repo", "list") == expected
        assert parameters_of("repo", *option, "list") == expected


@pytest.mark.parametrize("flag", FLAGS)
def test_every_command_takes_an_option_in_both_positions_or_in_neither(flag: str) -> None:
    for words, command in all_commands():
        if not any(flag in one.opts for one in command.params):
            with pytest.raises(click.UsageError, match=f"does not take {flag};"):
                parameters_of(flag, "x", *words)
        elif (words, flag) != (["forge", "add"], "--token-file"):
            assert parameters_of(flag, "x", *words) == parameters_of(*words, flag, "x"), words


@pytest.mark.parametrize(
    "line", ["--token-file x forge add", "forge --token-file=x add", "--token-file x forge create --token-file y"]
)
def test_token_file_before_forge_add_is_rejected(line: str) -> None:
    with pytest.raises(click.UsageError, match=r"after `\w+`, use --cluster-token-file .* and --token-file for"):
        parameters_of(*line.split())


@pytest.mark.parametrize(
    "line",
    [
        "--project a ps --project last",
        "--project a --project=last ps",
        "--project a repo --project last ls",
        "--project a repo --project b ls --project last",
        "--project last repo --server x ls",
    ],
)
def test_the_later_value_wins(line: str) -> None:
    assert parameters_of(*line.split())["project"] == "last"


def test_an_empty_server_is_passed_on() -> None:
    assert parameters_of("--server", "x", "repo", "--server=", "ls")["server"] == ""


def test_an_option_does_not_become_an_argument_of_a_script() -> None:
    expected = parameters_of("script", "--project", "a", "job.py", "--project", "b")
    assert parameters_of("--project", "a", "script", "job.py", "--project", "b") == expected
    assert expected["project"] == "a"


def test_a_command_without_the_option_rejects_it_and_hides_its_value(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["--token", "hunter2", "example", "ls"]) == 2
    out, err = capsys.readouterr()
    assert "`pistage example ls` does not take --token; leave the option out" in err
    assert "hunter2" not in out + err
    assert execute(["example", "ls"]) == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--server", "requires an argument"),
        ("--server x", "Missing command"),
        ("--server x lgos", "did you mean logs?"),
        ("--sever x ps", "--server"),
    ],
)
def test_a_mistake_before_the_command_is_a_usage_error(
    line: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert execute(line.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize("line", ["--server x --project=y help repo", "--server x repo --help"])
def test_help_is_the_same_after_an_option(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["repo", "--help"]) == 0
    usual = capsys.readouterr().out
    assert "--server" not in usual
    assert execute(line.split()) == 0
    assert capsys.readouterr().out == usual


@pytest.mark.parametrize("command", ["version", "example ls", "forge add"])
@pytest.mark.parametrize("flag", ["--help", "-h"])
def test_help_is_shown_despite_a_rejected_option(command: str, flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute([*command.split(), flag]) == 0
    usual = capsys.readouterr().out
    assert execute(["--server", "x", "--token-file", "y", *command.split(), flag]) == 0
    assert capsys.readouterr().out == usual


@pytest.mark.parametrize("rest", ["--token-file --help", "-- --help"])
def test_help_as_a_value_does_not_excuse_a_rejected_option(rest: str) -> None:
    with pytest.raises(click.UsageError, match="is ambiguous"):
        parameters_of("--token-file", "x", "forge", "add", *rest.split())


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--project --token S3CRET version", "--project needs a value"),
        ("--config --token=S3CRET ps", "--config needs a value"),
        ("repo --server --token S3CRET ls", "--server needs a value"),
        ("repo ls --project --token S3CRET", "--project needs a value"),
        ("-- --token=S3CRET version", "expected a command after `--`, got --token;"),
        ("repo -- --token=S3CRET ls", "expected a command after `--`, got --token;"),
    ],
)
def test_a_misplaced_token_is_not_printed(line: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(line.split()) == 2
    out, err = capsys.readouterr()
    assert message in err
    assert "S3CRET" not in out + err
