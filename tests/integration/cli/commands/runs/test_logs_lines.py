"""Tests of how `pistage logs` formats step output as lines, against a fake master.

Lines are complete and labeled with their step, and escape sequences from steps never reach the terminal. A gap is a
marker for missing log bytes.
"""

import random
import re
import sys
import tracemalloc
from typing import Any

import pytest

from pistage.cli.screen import terminal
from pistage.cli.screen.log_lines import Printer
from pistage.cli.screen.progress import RunProgress
from pistage.client import Chunk, Line
from tests.support.cli.fake_logs import Piece, gap
from tests.support.cli.fake_master import AT, FakeMaster, Pistage, step, task

RUN: Any = {"id": "r", "name": "x", "number": 1, "state": "running", "created_at": None}
NASTY = (
    b"\x1b[31mred\x1b[0m\x1b]0;title\x07\x1b]8;;http://evil\x1b\\link\x1b]8;;\x1b\\\x1bP1$q\x1b\\\n"
    b"safe\rshown instead\r\n"
    b"\x9b2J\xc2\x9b2J\xff\xfe \xe2\x80\xaegnp.exe \xe2\x80\x8fmark\xe2\x81\xa6\xe2\x80\xa8end\x08\x00\x7f\n"
    b"\x1b"
)


@pytest.fixture
def shown(pistage: Pistage, monkeypatch: pytest.MonkeyPatch) -> Pistage:
    """Return a function that calls a command as if standard output were a terminal."""

    def call(*argv: str) -> int:
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)  # the captured stdout exists only once the test runs
        return pistage(*argv)

    return call


def test_steps_of_items_made_while_following_have_their_names(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    master.plan["tasks"] = [
        task("each") | {"call": {"title": "Lib"}, "matrix": {"max_parallel": 2}},
        task("each:*") | {"call": {"title": "Lib"}, "called_by": "each"},
        task("each:*/get", step("1", "fetch")) | {"called_by": "each:*"},
    ]
    items = [{"name": f"each:{item}", "called_by": "each"} for item in ("eu", "us")]
    first, later = iter([master.run() | {"tasks": []}]), master.run() | {"tasks": items}
    monkeypatch.setattr(master, "run", lambda: next(first, later))
    master.printed.pieces = [Piece(f"{item['name']}/get", "1", "stdout", b"row\n") for item in items]
    assert shown("logs", "-f", "demo#1") == 0
    assert capsys.readouterr().out == "each:eu/get/fetch | row\neach:us/get/fetch | row\n"


def test_terminal_gets_clean_lines_labeled_with_their_step(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.printed.pieces = [
        Piece("a", "1", "stdout", b"\x1b[31mhalf"),
        Piece("b", "1", "stdout", b"[bold]other\n"),
        Piece("a", "1", "stdout", b" line\nrest"),
    ]
    assert shown("logs", "demo#1") == 0
    assert capsys.readouterr().out == "b/two | [bold]other\na/one | half line\na/one | rest\n"
    assert shown("logs", "demo#1/a/one", "--timestamps") == 0
    time = AT.format(1)
    assert capsys.readouterr().out == f"{time} half line\n{time} rest\n"
    assert shown("logs", "demo#1/a/one", "--tail", "1", "-f") == 0
    assert capsys.readouterr().out == "rest\n"
    assert shown("logs", "demo#1/a/one", "--tail", "2", "-f") == 0
    assert capsys.readouterr().out == "half line\nrest\n"


def test_markers_are_readable_on_a_terminal_and_exact_in_a_pipe(
    pistage: Pistage, shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    printed = (
        "::group::Install\n::endgroup::\n\x1b[0Ksection_start:1:a[collapsed=true]\r\x1b[0KBuild\n"
        "::error file=a%2Cb.py,line=3,title=E1::100%25%0Awrong%1B\n##[warning]old\necho ::group::x\n::notice::end"
    )
    master.printed.pieces = [Piece("a", "1", "stdout", printed.encode())]
    assert pistage("logs", "demo#1/a/one") == 0
    assert capsys.readouterr().out == printed
    assert shown("logs", "demo#1/a/one") == 0
    assert capsys.readouterr().out == (
        "> Install\nBuild\nError: a,b.py:3: E1: 100% wrong%1B\nWarning: old\necho ::group::x\nNotice: end\n"
    )
    assert shown("logs", "demo#1/a/one", "--raw") == 0
    assert capsys.readouterr().out == printed


@pytest.mark.parametrize("argv", [[], ["-f"], ["--tail", "9"], ["--grep", "", "--timestamps"], ["--ansi"]])
def test_escape_sequences_in_logs_never_reach_the_terminal(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str], argv: list[str]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", NASTY)]
    assert shown("logs", "demo#1", *argv) == 0
    out = capsys.readouterr().out
    if "--ansi" in argv:
        assert "\x1b[31mred\x1b[0m" in out
        out = out.replace("\x1b[31m", "").replace("\x1b[0m", "")
    assert [char for char in out if not char.isprintable() and char != "\n"] == []
    assert "title" not in out
    assert "evil" not in out
    assert "redlink\n" in out
    assert "\ufffd\ufffd gnp.exe markend" in out


def test_carriage_return_splits_a_line_except_in_search_results(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"10%\r100%\r\ndone\n")]
    for argv in (["--tail", "5"], []):
        assert shown("logs", "demo#1/a/one", *argv) == 0
        assert capsys.readouterr().out == "10%\n100%\ndone\n"
    assert shown("logs", "demo#1/a/one", "--grep", "0%") == 0
    assert capsys.readouterr().out == "10% 100%\n"


def test_raw_prints_the_exact_bytes(
    shown: Pistage, master: FakeMaster, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", NASTY)]
    assert shown("logs", "demo#1", "--raw") == 0
    assert capfdbinary.readouterr().out == NASTY
    assert shown("logs", "demo#1/a/one", "--raw", "--grep", "red") == 0
    assert capfdbinary.readouterr().out == NASTY.split(b"\n")[0] + b"\n"


def test_ansi_keeps_only_colours_and_resets_them_per_line() -> None:
    assert terminal.coloured("a\x1b[1;31mb\x1b[2Jc") == "a\x1b[1;31mbc\x1b[0m"
    assert terminal.coloured("\x1b[38:2::1:2:3mx") == "\x1b[38:2::1:2:3mx\x1b[0m"
    for other in ("\x1b[>4;1m", "\x1b[?1m", "\x1b[٣m", "\x1b[1;31", "\x1b[99999m", "\x1b[31 m"):
        assert "\x1b" not in terminal.coloured(f"{other}x")
    assert terminal.coloured("plain ✓") == "plain ✓"
    rng = random.Random(5)
    alphabet = "\x1b\x9b\x90\x07\\[]();?0123456789mHJABc \n\r\tü\x00\x7f\u202e"
    for _ in range(2_000):
        kept = terminal.coloured("".join(rng.choices(alphabet, k=rng.randrange(40))))
        bare = re.sub(terminal._COLOUR, "", kept)
        assert not [char for char in bare if char not in "\n\t" and not char.isprintable()]
        assert bare == kept or kept.endswith("\x1b[0m")


def test_gap_is_shown_in_brackets_at_its_position(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.printed.pieces = [
        Piece("a", "1", "stdout", b"hea"),
        Piece("b", "1", "stdout", b"other\n"),
        gap("a", "1", "7 bytes \x1b[2Jare not kept"),
        Piece("a", "1", "stdout", b"il\n"),
    ]
    lines = ["b/two | other", "a/one | hea", "a/one | [7 bytes are not kept]", "a/one | il"]
    for argv in ([], ["-f"], ["--limit", "9"]):
        assert shown("logs", "demo#1", *argv) == 0
        assert capsys.readouterr().out.splitlines() == lines
    assert shown("logs", "demo#1", "--grep", "hea|il", "-E") == 0  # the gap splits the line even though it is not shown
    assert capsys.readouterr().out.splitlines() == ["a/one | hea", "a/one | il"]


def test_output_of_several_steps_is_sorted_by_time_unless_followed(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"later\n", 5), Piece("b", "1", "stdout", b"sooner\n", 2)]
    by_time, by_arrival = "b/two | sooner\na/one | later\n", "a/one | later\nb/two | sooner\n"
    for argv, expected in (
        ([], by_time),
        (["--tail", "2"], by_time),
        (["--limit", "1"], "b/two | sooner\n"),
        (["-f"], by_arrival),
        (["-f", "--tail", "2"], by_arrival),
        (["--order", "arrival"], by_arrival),
        (["--grep", "o"], "b/two | sooner\n"),
        (["--grep", "e"], by_arrival),
    ):
        assert shown("logs", "demo#1", *argv) == 0
        assert capsys.readouterr().out == expected
    assert shown("logs", "demo#1/a") == 0
    assert "order" not in master.queries[-1]
    capsys.readouterr()
    assert shown("logs", "demo#1", "--raw", "--order", "time") == 0
    assert master.queries[-1]["order"] == "time"


def test_gap_covering_a_whole_task_is_printed_without_a_step_name(
    shown: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    dropped = gap("a", "", "the logs of demo#0 were deleted", missing=None, reason="retention")
    dropped.stream = ""
    master.printed.pieces.insert(0, dropped)
    assert shown("logs", "demo#1") == 0
    assert capsys.readouterr().out == "a | [the logs of demo#0 were deleted]\na/one | hello\n"


def test_escape_sequences_are_also_removed_without_a_terminal(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.printed.pieces = [Piece("a", "1", "stdout", b"one\n\x1b[1mTwo\n"), Piece("b", "1", "stderr", b"two\n")]
    assert pistage("logs", "demo#1", "--grep", "t.o$", "-E", "-i") == 0
    assert capsys.readouterr().out == "a/one | Two\nb/two | two\n"
    assert master.queries[-1]["grep"] == "t.o$"
    assert pistage("logs", "demo#1", "--grep", "t.o") == 0
    assert capsys.readouterr().out == ""


def test_ten_megabyte_line_is_printed_in_parts_with_bounded_memory() -> None:
    progress = RunProgress(RUN, {"tasks": [task("a", step("1", "one"))]})
    common: Any = {"task": "a", "attempt": 1, "step": "1", "stream": "stdout", "at": ""}
    peaks = []
    for items in (
        (Chunk(number=number, data=b"x" * 65_536, **common) for number in range(160)),
        (Line(line=0, text="x" * 65_536, is_cut=number < 159, **common) for number in range(160)),
    ):
        printer, shown = Printer(progress, is_single=True), 0
        tracemalloc.start()
        for item in items:
            for line in printer.lines(item):
                assert len(line) <= terminal.LINE_CHARS_MAX + 1
                shown += len(line) - 1
        shown += sum(len(line) - 1 for line in printer.rest())
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert shown == 160 * 65_536
    assert max(peaks) < 2_000_000
