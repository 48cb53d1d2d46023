"""Tests of the `logs` command against a fake master: its queries, exact bytes to a pipe, JSON output and errors."""

import json
import sys

import pytest

from pistage.cli.commands.runs import logs
from pistage.cli.screen.progress import RunProgress
from pistage.client import Source
from pistage.errors import Code, PistageError
from tests.support.cli.fake_master import FakeMaster, Pistage, step, task
from tests.support.cli.printed import Piece, gap

BINARY = bytes(range(256)) * 300 + b"\x1b[31mno newline at the end"


def test_logs_to_a_pipe_are_the_exact_bytes(
    pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.printed.pieces = [
        Piece("a", "1", "stdout", BINARY),
        Piece("b", "1", "stderr", b"\xff\n"),
        Piece("a", "1", "stdout", b"more"),
    ]
    for argv, expected in (
        (["demo#1"], BINARY + b"\xff\nmore"),
        (["demo#1", "-f"], BINARY + b"\xff\nmore"),
        (["demo#1/a"], BINARY + b"more"),
        (["demo#1/b/two", "-f"], b"\xff\n"),
        (["demo#1/b/1"], b"\xff\n"),
        (["demo#1", "--stream", "stderr"], b"\xff\n"),
    ):
        assert pistage("logs", *argv) == 0
        assert capfdbinary.readouterr() == (expected, b"")


@pytest.mark.parametrize(
    ("data", "count", "tail"),
    [
        (b"1\n2\n3\n", 2, b"2\n3\n"),
        (b"1\n2\n3", 2, b"2\n3"),
        (b"1\n2\n", 5, b"1\n2\n"),
        (b"1\n2\n", 0, b""),
        (b"1", 0, b""),
        (b"1", 1, b"1"),
        (b"", 3, b""),
        (b"\n\n\n", 2, b"\n\n"),
        (b"1\n\xff\r\x1b[2J\n\xfe", 2, b"\xff\r\x1b[2J\n\xfe"),
    ],
)
@pytest.mark.parametrize("follow", [[], ["-f"]])
def test_tail_prints_the_last_lines(  # noqa: PLR0917 - three fixtures and four columns
    pistage: Pistage,
    master: FakeMaster,
    capfdbinary: pytest.CaptureFixture[bytes],
    data: bytes,
    count: int,
    tail: bytes,
    follow: list[str],
) -> None:
    half = len(data) // 2
    master.printed.pieces = [Piece("a", "1", "stdout", data[:half]), Piece("a", "1", "stdout", data[half:])]
    assert pistage("logs", "demo#1", "--tail", str(count), *follow) == 0
    assert capfdbinary.readouterr().out == tail


def test_tail_does_not_request_earlier_lines(
    pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"%d\n" % number) for number in range(1000)]
    assert pistage("logs", "demo#1", "--tail", "3") == 0
    assert capfdbinary.readouterr().out == b"997\n998\n999\n"
    assert [query for query in master.queries if "offset" in query] == [
        {"by": "line", "offset": "-3", "limit": "1"},
        {"by": "line", "offset": "997"},
    ]


def test_limit_counts_lines(pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"1\n2\r\n"), Piece("a", "1", "stdout", b"3\n4\n")]
    for argv, expected in (
        (["--limit", "2"], b"1\n2\r\n"),
        (["--limit", "2", "-f"], b"1\n2\r\n"),
        (["--limit", "1", "--tail", "3"], b"2\r\n"),
        (["--limit", "1", "--tail", "3", "--timestamps"], b"2024-01-01T00:00:01.000Z a/one | 2\n"),
    ):
        assert pistage("logs", "demo#1", *argv) == 0
        assert capfdbinary.readouterr().out == expected


def test_since_and_until_are_sent_in_utc(
    pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"%d\n" % second, second) for second in range(6)]
    since, until = "2024-01-01T01:00:02+01:00", "2024-01-01T00:00:03.9991Z"
    assert pistage("logs", "demo#1", "--since", since, "--until", until) == 0
    assert capfdbinary.readouterr().out == b"2\n3\n"
    assert master.queries[-1]["since"] == "2024-01-01T00:00:02.000Z"
    assert master.queries[-1]["until"] == "2024-01-01T00:00:04.000Z"
    assert pistage("logs", "demo#1", "--since", "2h", "--until", "1h30m") == 0
    assert capfdbinary.readouterr().out == b""


def test_json_prints_the_response_unchanged(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.printed.pieces = [
        Piece("a", "1", "stdout", "ü\n".encode()),
        gap("a", "1", "gone"),
        Piece("b", "1", "stdout", b"\xff"),
    ]
    assert pistage("logs", "demo#1", "-o", "json") == 0
    out = capsys.readouterr().out
    assert [json.loads(line) for line in out.splitlines()] == master.printed.numbered({})
    assert "ü" in out
    assert pistage("logs", "demo#1", "-o", "json", "--tail", "1", "-f") == 0
    assert [json.loads(line) for line in capsys.readouterr().out.splitlines()] == master.printed.lines({"offset": "1"})


def test_json_on_a_terminal_escapes_control_characters(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "\x1b[2J\x9b2J\u202e\x7fü\n"
    master.printed.pieces = [Piece("a", "1", "stdout", text.encode())]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert pistage("logs", "demo#1", "-o", "json") == 0
    out = capsys.readouterr().out
    assert json.loads(out)["text"] == text
    assert out.rstrip("\n").isprintable()
    assert "ü" in out


def test_missing_log_bytes_are_reported_on_stderr(
    pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.missing = 4096
    for argv, is_said in ((["demo#1"], True), (["demo#1/b"], False), (["demo#1", "--stream", "stderr"], False)):
        assert pistage("logs", *argv) == 0
        err = capfdbinary.readouterr().err.decode()
        assert ("a/one: 4,096 of 6 bytes on stdout are missing" in err) is is_said


def test_lost_bytes_are_reported_only_for_a_complete_stream(
    pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"h\nl")]
    lost = "3 of 6 bytes were lost with the masters that stored them"
    for argv, is_said in (
        (["demo#1", "--stream", "stdout"], True),
        (["demo#1/a/one", "--stream", "stdout", "-f"], True),
        (["demo#1", "--stream", "stdout", "--tail", "1"], False),
        (["demo#1", "--stream", "stdout", "--until", "1s"], False),
        (["demo#1", "--stream", "stderr"], False),
    ):
        assert pistage("logs", *argv) == 0
        assert (lost in capfdbinary.readouterr().err.decode()) is is_said
    master.state, master.is_held = "running", True
    assert pistage("logs", "demo#1", "--stream", "stdout") == 0
    assert capfdbinary.readouterr().err == b""


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        ([], "name a RUN, or search all runs with --grep TEXT"),
        (["demo#1", "--since", "yesterday"], "expected a time such as 2026-01-31T09:30:00Z, or how long ago"),
        (["demo#1", "--since", "2024-01-01T00:00:00"], "a time needs a zone"),
        (["demo#1", "--since", "9999999999999999d"], "expected a time"),
        (["demo#1", "--since", "1h", "--until", "2h"], "is not after --since"),
        (["demo#1", "-E"], "--regex and --ignore-case need --grep"),
        (["demo#1", "-i"], "--regex and --ignore-case need --grep"),
        (["demo#1", "-f", "--order", "time"], "--follow shows logs as they arrive"),
        (["demo#1", "--raw", "--ansi"], "use one of them"),
        (["demo#1", "-o", "json", "--raw"], "-o json always has times and unchanged text"),
        (["demo#1", "--grep", "x", "--name", "demo"], "--name needs a search without RUN"),
        (["--grep", "x", "-f"], "--follow needs a RUN"),
        (["--grep", "x", "--tail", "0"], "--tail needs a RUN"),
        (["demo#1", "--tail", "-1"], "-1 is not in the range"),
    ],
)
def test_invalid_options_exit_with_2_before_any_request(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], argv: list[str], said: str
) -> None:
    assert pistage("logs", *argv) == 2
    assert said in capsys.readouterr().err
    assert master.requests == []


@pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (PistageError(Code.USAGE, "grep: missing ): at character 4", hint="RE2 has no look-around"), 2),
        (PistageError(Code.NOT_FOUND, "the logs of demo#1 were deleted: older than 90 days"), 5),
        (PistageError(Code.FORBIDDEN, "this token may not read"), 4),
    ],
)
def test_error_from_the_master_is_shown_unchanged(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], refusal: PistageError, code: int
) -> None:
    master.log_refusal = refusal
    for argv in ([], ["--timestamps"], ["-o", "json"], ["--tail", "3"], ["--grep", "x(", "-E"]):
        assert pistage("logs", "demo#1", *argv) == code
        out, err = capsys.readouterr()
        assert (out, err.splitlines()[0]) == ("", f"error: {refusal.message}")
    assert pistage("logs", "--grep", "x(") == code


def test_unknown_task_or_step_error_lists_the_existing_names(
    pistage: Pistage, capsys: pytest.CaptureFixture[str]
) -> None:
    assert pistage("logs", "demo#1/c") == 5
    assert "the run has a, b" in capsys.readouterr().err
    assert pistage("logs", "demo#1/a/nope") == 5
    assert "no step 'nope' in this task\nhint: the task has 1 (one)" in capsys.readouterr().err


def test_matrix_task_selects_all_its_jobs(
    pistage: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.plan["tasks"] = [task("load", step("1", "copy")) | {"matrix": {"lists": []}}]
    master.printed.pieces = [
        Piece("load:a/b", "1", "stdout", b"1\n", matrix="load"),
        Piece("load:c", "1", "stdout", b"2\n", matrix="load"),
    ]
    marked = b"load:a/b/copy | 1\nload:c/copy | 2\n"
    for argv, expected in (
        (["demo#1/load"], b"1\n2\n"),
        (["demo#1/load", "--grep", ""], marked),
        (["demo#1/load/copy", "--grep", ""], marked),
        (["demo#1", "--grep", ""], marked),
    ):
        assert pistage("logs", *argv) == 0
        assert capfdbinary.readouterr() == (expected, b"")


def test_longest_matching_task_name_wins() -> None:
    run = {"id": "r", "name": "x", "number": 1, "state": "running", "created_at": None}
    tasks = [task("a", step("1", "one")), task("a/b", step("1", "one"))]
    progress = RunProgress(run, {"tasks": tasks})  # type: ignore[arg-type]
    assert logs._task_and_step(progress, "a/b") == ("a/b", None)
    assert logs._task_and_step(progress, "a/b/one") == ("a/b", "1")


def test_names_with_slashes_are_found() -> None:
    run = {"id": "r", "name": "x", "number": 1, "state": "running", "created_at": None}
    progress = RunProgress(run, {"tasks": [task("build/linux", step("1", "a/b"))]})  # type: ignore[arg-type]
    assert logs._task_and_step(progress, "build/linux") == ("build/linux", None)
    assert logs._task_and_step(progress, "build/linux/a/b") == ("build/linux", "1")
    source = Source(task="build/linux", attempt=2, step="1", stream="stdout", at="")
    assert progress.label(source) == "build/linux/a/b (attempt 2)"
