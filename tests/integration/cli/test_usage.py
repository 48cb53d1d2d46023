"""Tests of the help and usage errors of CLI commands."""

import subprocess
import sys

import click
import pytest

from pistage.cli.root import COMMAND_TABLE, execute

ALL_HELP = """
import click
from pistage.cli.root import COMMAND_TABLE, execute, load_command
execute(["--help"])
for name in COMMAND_TABLE:
    command = load_command(name)
    for part in ["", *command.commands] if isinstance(command, click.Group) else [""]:
        execute(f"{name} {part} --help".split())
"""


def test_help_is_the_same_without_docstrings() -> None:
    usual, optimized = (
        subprocess.run([sys.executable, *flags, "-c", ALL_HELP], capture_output=True, text=True, check=True).stdout
        for flags in ([], ["-OO"])
    )
    assert usual.count("Usage: pistage") > len(COMMAND_TABLE)
    assert optimized == usual


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (["logs", "demo", "--tail", "many"], "Invalid value for '-n' / '--tail'"),
        (["wait"], "Missing argument 'RUN'"),
        (["logs", "demo", "--regex"], "--regex and --ignore-case need --grep"),
        (["queue", "set", "q"], "nothing to set"),
        (["wait", "demo", "--timeout", "soon"], "expected a duration such as 90s, 10m or 1h30m, got 'soon'"),
    ],
)
def test_usage_error_shows_the_usage_of_its_command(
    words: list[str], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert execute(words) == click.UsageError.exit_code
    err = capsys.readouterr().err
    assert err.startswith(f"Usage: pistage {' '.join(words[: 1 + (words[0] == 'queue')])} ")
    assert told in err
