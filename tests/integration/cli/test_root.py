"""Tests of the CLI's entry point: a fast overview, help for every command, error messages, hints and exit codes."""

import gc
import io
import subprocess
import sys
from pathlib import Path

import pytest

from pistage.cli.arguments.options import ConnectionOption
from pistage.cli.root import COMMAND_TABLE, CONNECTION_OPTIONS, execute, load_command, main
from tests.support.cli.fake_master import FakeMaster, Pistage

HEAVY = {"aiohttp", "msgspec", "rich", "yaml", "asyncio", "msgpack", "jinja2", "pistage.config", "pistage.client"}


def test_the_overview_imports_nothing_heavy() -> None:
    program = f"""
import sys
from pistage.cli.root import execute
assert execute(["--help"]) == 0
print(sorted({HEAVY!r} & set(sys.modules)), file=sys.stderr)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, check=True)
    assert done.stderr.strip() == "[]"
    assert all(name in done.stdout for name in COMMAND_TABLE)


@pytest.mark.parametrize("name", COMMAND_TABLE)
def test_every_command_has_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute([name, "--help"]) == 0
    assert "Usage: pistage" in capsys.readouterr().out


def test_unknown_command_suggests_the_closest_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["lgos"]) == 2
    assert "did you mean logs?" in capsys.readouterr().err


@pytest.mark.parametrize(("encoding", "printed"), [("ascii", "Büro 夜".encode()), ("latin-1", b"B\xfcro ?")])
def test_character_missing_from_the_locale_does_not_fail_a_command(
    encoding: str, printed: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "a.yaml").write_text("name: Büro 夜\nrun: make\n", encoding="utf-8")
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding=encoding))
    monkeypatch.setattr(gc, "freeze", lambda: None)
    with pytest.raises(SystemExit, match="0"):
        main(["plan", str(tmp_path / "a.yaml")])
    assert written.getvalue().splitlines()[0] == printed


def test_an_unknown_option_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["ps", "--nope"]) == 2
    assert "--nope" in capsys.readouterr().err


def test_an_unknown_run_exits_with_5_a_message_and_a_hint(pistage: Pistage, capsys: pytest.CaptureFixture[str]) -> None:
    assert pistage("show", "nothing") == 5
    out, err = capsys.readouterr()
    assert out == ""
    assert "no /runs/nothing" in err
    assert "hint: look elsewhere" in err


def test_ps_without_a_server_or_data_explains_how_to_start(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["ps"]) == 7
    assert "pistage run FILE" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("argv", "code"),
    [(["wait", "demo#1"], 0), (["watch", "demo#1"], 0), (["run", "Clone Repo"], 0), (["cancel", "demo#1"], 0)],
)
def test_commands_exit_with_0_for_a_successful_run(pistage: Pistage, argv: list[str], code: int) -> None:
    assert pistage(*argv) == code


@pytest.mark.parametrize(("state", "code"), [("succeeded", 0), ("failed", 1), ("lost", 1), ("cancelled", 3)])
@pytest.mark.parametrize("verb", ["run", "watch", "wait"])
def test_exit_code_reflects_the_result_of_the_run(
    pistage: Pistage, master: FakeMaster, verb: str, state: str, code: int
) -> None:
    master.state = state
    assert pistage(verb, "demo#1") == code


def test_wait_timeout_exits_with_8(pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]) -> None:
    master.state, master.is_held = "running", True
    assert pistage("wait", "demo#1", "--timeout", "0.1") == 8
    assert "has not finished" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (("list",), "did you mean ps?"),
        (("validate",), "did you mean lint?"),
        (("logs", "My", "First#1"), "needs quotes: 'Night Build#7'"),
    ],
)
def test_commands_of_other_tools_get_a_suggestion(
    words: tuple[str, ...], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert execute(words) == 2
    assert told in capsys.readouterr().err


@pytest.mark.parametrize("verb", ["set", "add"])
def test_secret_value_given_as_an_argument_is_not_echoed(verb: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["secret", verb, "deploy-key", "hunter2"]) == 2
    out, err = capsys.readouterr()
    assert "the value is read from a prompt, standard input or --file" in err
    assert "hunter2" not in out + err and "needs quotes" not in err


def test_help_is_also_a_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["help", "ps"]) == 0
    assert capsys.readouterr().out.startswith("Usage: pistage ps")
    assert execute(["help", "help"]) == 0
    told = capsys.readouterr().out
    assert "pistage help COMMAND" in told and "Inspect runs" in told


def test_overview_starts_with_the_beginner_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["--help"]) == 0
    title, *rows = capsys.readouterr().out.split("\n\n")[3].splitlines()
    assert title == "Get started:"
    assert [row.split()[0] for row in rows] == ["init", "run", "ps", "logs", "dev", "open"]


def test_connection_options_are_explained_once(capsys: pytest.CaptureFixture[str]) -> None:
    taken = {one.opts[0] for one in load_command("ps").params if isinstance(one, ConnectionOption)}
    assert taken == {option.split()[0] for option in CONNECTION_OPTIONS}
    assert execute(["schedule", "pause", "--help"]) == 0
    told = capsys.readouterr().out
    assert "Connection options; see `pistage --help`" in told and "--token-file" not in told
