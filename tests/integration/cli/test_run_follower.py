"""Tests of the progress display that the CLI shows while it follows a run.

It is a live graph of tasks on a terminal, and plain lines otherwise; both treat step logs as plain text. The tests also
cover the `--with` and `--detach` options for starting the run.
"""

import io
import logging
import os
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from rich.console import Console

from pistage.cli.screen.live import LiveScreen
from pistage.cli.screen.plain import PlainScreen
from pistage.cli.screen.progress import RETRIES, RunProgress
from pistage.client import Chunk, Event, Gap
from tests.support.cli.fake_logs import Piece, gap
from tests.support.cli.fake_master import AT, FakeMaster, Pistage, step, task

RUN: Any = {"id": "r", "name": "demo", "number": 1, "state": "queued", "created_at": AT.format(0), "notes": []}
PLAN = {
    "tasks": [
        task("fetch", step("1", "clone")),
        task("build", step("1", "compile"), step("2", "package"), needs=("fetch",)),
        task("lint", step("1", "check [red]style[/]"), needs=("fetch",)),
    ]
}


def event(kind: str, second: int = 0, **fields: Any) -> Event:
    return Event(id="1", kind=kind, fields=fields | {"at": AT.format(second)})


HISTORY = [
    event("run_started"),
    event("task_assigned", task="fetch", attempt="1"),
    event("attempt_accepted", task="fetch", attempt="1", notes=["images were not used"]),
    event("step_started", task="fetch", step="1", step_name="clone"),
    event("step_finished", 1, task="fetch", step="1", step_name="clone", state="succeeded", exit_code=0),
    event("task_finished", 1, task="fetch", state="succeeded", reason=""),
    event("task_assigned", 1, task="build", attempt="2"),
    event("task_assigned", 1, task="lint", attempt="3"),
    event("step_started", 1, task="build", step="1", step_name="compile"),
    event(
        "step_finished", 3, task="build", step="1", step_name="compile", state="failed", exit_code=2, reason="code 2"
    ),
    event("task_retried", 3, task="build", reason="code 2"),
    event("task_assigned", 4, task="build", attempt="4"),
    event("step_started", 4, task="build", step="1", step_name="compile"),
]


def drawn(history: list[Event], *, width: int = 100, height: int = 40, chunks: tuple[Chunk, ...] = ()) -> str:
    console = Console(file=io.StringIO(), width=width, height=height, force_terminal=True, color_system=None)
    screen = LiveScreen(RunProgress(RUN, PLAN), console)
    for item in history:
        screen.on_event(item)
    for chunk in chunks:
        screen.on_chunk(chunk)
    console.print(screen)
    return console.file.getvalue()  # type: ignore[attr-defined, no-any-return]


def test_graph_shows_concurrent_tasks_side_by_side() -> None:
    picture = drawn(HISTORY).splitlines()
    build = next(line for line in picture if "build" in line)
    assert "lint" in build
    assert any("✓ clone  1.00s" in line for line in picture)
    assert any("attempt 2" in line for line in picture)
    assert any("after fetch" in line for line in picture)
    assert any("demo#1" in line and "1/3 tasks" in line for line in picture)
    assert picture[0].startswith("note: images were not used")


def test_a_matrix_is_one_box_with_counts() -> None:
    tasks = [{**task, "matrix": {"lists": []}} if task["name"] == "lint" else task for task in PLAN["tasks"]]
    legs = [f"lint:{number}" for number in range(500)]
    history = [
        *(event("task_queued", 1, task=leg) for leg in legs),
        *(event("task_assigned", 1, task=leg, attempt=leg) for leg in legs[:30]),
        *(event("task_finished", 2, task=leg, state="succeeded", reason="") for leg in legs[:18]),
        event("task_finished", 2, task=legs[18], state="failed", reason="code 1"),
    ]
    console = Console(file=io.StringIO(), width=140, height=40, force_terminal=True, color_system=None)
    screen = LiveScreen(RunProgress(RUN, {"tasks": tasks}), console)
    for item in history:
        screen.on_event(item)
    console.print(screen)
    picture = console.file.getvalue()  # type: ignore[attr-defined]
    assert "19 of 500 jobs, 1 failed, 11 running, 470 queued" in picture
    assert "✗ lint:18" in picture and "lint:17" not in picture
    assert "/3 tasks" in picture


def test_a_reused_task_shows_its_origin_in_place_of_its_steps(capsys: pytest.CaptureFixture[str]) -> None:
    history = [
        event("task_reused", task="fetch", run="earlier"),
        event("task_finished", task="fetch", state="succeeded", reason="reused from demo#0"),
    ]
    for picture in (drawn(history), drawn(history, height=10)):
        assert "✓ fetch" in picture and "reused from demo#0" in picture and "clone" not in picture
        assert "1/3 tasks, 1 reused" in picture
    with PlainScreen(RunProgress(RUN, PLAN)) as screen:
        for item in history:
            screen.on_event(item)
    assert capsys.readouterr().err == "task fetch: succeeded: reused from demo#0\n"


def test_markup_and_escape_sequences_in_logs_are_not_interpreted() -> None:
    data = b"[blink]x[/] \x1b]0;owned\x07\x1b[2Jy\n"
    chunk = Chunk(number=0, task="lint", attempt=1, step="1", stream="stdout", at="", data=data)
    picture = drawn(HISTORY, chunks=(chunk,))
    assert "check [red]style[/]" in picture
    assert "[blink]x[/] y" in picture
    assert "owned" not in picture
    assert "\x1b]" not in picture


def test_log_gap_is_shown_at_its_position() -> None:
    console = Console(file=io.StringIO(), width=100, height=40, force_terminal=True, color_system=None)
    screen = LiveScreen(RunProgress(RUN, PLAN), console)
    common = {"task": "lint", "attempt": 1, "step": "1", "stream": "stdout", "at": ""}
    screen.on_chunk(Chunk(number=0, data=b"hea", **common))  # type: ignore[arg-type]
    screen.on_gap(Gap(number=1, missing=7, reason="limit", text="7 bytes \x1b[2Jare not kept", **common))  # type: ignore[arg-type]
    screen.on_chunk(Chunk(number=2, data=b"il\n", **common))  # type: ignore[arg-type]
    console.print(screen)
    picture = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    said = [line.partition(" | ")[2].strip() for line in picture if line.startswith("lint/check")]
    assert said == ["hea", "[7 bytes are not kept]", "il"]


def test_final_line_without_a_newline_is_shown() -> None:
    console = Console(file=io.StringIO(), width=100, height=40, force_terminal=True, color_system=None)
    screen = LiveScreen(RunProgress(RUN, PLAN), console)
    screen.on_chunk(Chunk(number=0, task="lint", attempt=1, step="1", stream="stdout", at="", data=b"one\nlast words"))
    screen.on_end(RUN)
    console.print(screen)
    assert "| last words" in console.file.getvalue()  # type: ignore[attr-defined]


def test_log_messages_are_printed_above_the_live_screen() -> None:
    console = Console(file=io.StringIO(), width=100, height=40, force_terminal=True, color_system=None)
    handler = logging.StreamHandler(sys.stderr)
    before = sys.stderr
    logging.getLogger().addHandler(handler)
    try:
        with LiveScreen(RunProgress(RUN, PLAN), console):
            logging.getLogger("pistage.client").warning("the master [red]went away")
        assert handler.stream is before
    finally:
        logging.getLogger().removeHandler(handler)
    assert "the master [red]went away\n" in console.file.getvalue()  # type: ignore[attr-defined]


def test_hint_about_default_retries_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    plan = {
        "tasks": [task("a") | {"retry": {"limits": {"failure": 1}}}, task("b") | {"retry": {"limits": {"lost": 3}}}]
    }
    with PlainScreen(RunProgress(RUN, plan)) as screen:
        screen.on_event(event("task_retried", task="b", failure="lost", reason="gone"))
        assert "note: " not in capsys.readouterr().err
        for _ in range(2):
            screen.on_event(event("task_retried", task="a", failure="failure", reason="code 2"))
        assert capsys.readouterr().err.count(f"note: {RETRIES}") == 1


def test_both_screens_show_debug_commands_while_a_step_is_held(capsys: pytest.CaptureFixture[str]) -> None:
    held = event("step_held", 5, task="build", step="1", number=1, hold_s=1800, reason="code \x1b[2J2")
    resumed = event("hold_ended", 6, task="build", step="1", outcome="resumed", by="ada")
    with PlainScreen(RunProgress(RUN, PLAN)) as screen:
        screen.on_event(held)
        screen.on_event(resumed)
    said = capsys.readouterr().err
    assert said.endswith("step build/compile: resumed by ada\n")
    for text in (said, drawn([*HISTORY, held]), drawn([*HISTORY, held], height=14)):
        assert "step build/compile: paused for 30m00s: code" in text and "\x1b[2J" not in text
        assert "pistage debug 'demo#1/build'" in text and "pistage resume 'demo#1/build'" in text
    assert not any(word in drawn([*HISTORY, held, resumed]) for word in ("held", "paused"))


def test_plain_screen_prints_the_result_after_the_last_log_line(capsys: pytest.CaptureFixture[str]) -> None:
    with PlainScreen(RunProgress(RUN, PLAN)) as screen:
        screen.on_chunk(Chunk(number=0, task="lint", attempt=1, step="1", stream="stdout", at="", data=b"last words"))
        screen.on_event(event("run_finished", 2, state="succeeded"))
        assert capsys.readouterr() == ("", "")
        screen.on_end(RUN)
        out, err = capsys.readouterr()
    assert out.endswith("| last words\n")
    assert err.startswith("run demo#1: succeeded")


@pytest.mark.parametrize(("reason", "said"), [("retries in 2.5 s", "retries in 2.5 s"), ("x: full", "waits: x: full")])
def test_reason_for_waiting_is_printed_once(reason: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    PlainScreen(RunProgress(RUN, PLAN)).on_waiting("build", reason)
    assert capsys.readouterr().err == f"task build: {said}\n"


def test_a_graph_too_high_for_the_terminal_becomes_a_list() -> None:
    picture = drawn(HISTORY, height=12).splitlines()
    assert len(picture) <= 12
    assert any("build" in line and "compile" in line for line in picture)


def test_a_narrow_terminal_stacks_the_panels() -> None:
    picture = drawn(HISTORY, width=40).splitlines()
    assert max(map(len, picture)) <= 40
    assert not any("build" in line and "lint" in line for line in picture)


def test_exit_code_is_shown_until_the_task_is_retried() -> None:
    assert "exit code 2" in drawn(HISTORY[:10])
    assert "exit code 2" not in drawn(HISTORY)


def test_events_of_a_newer_master_change_nothing() -> None:
    progress = RunProgress(RUN, PLAN)
    progress.apply(event("task_teleported", task="build"))
    progress.apply(event("cluster_moved"))
    progress.apply(event("step_started", task="unknown", step="1"))
    assert {work.state for work in progress.tasks.values()} == {"pending"}


def test_without_a_terminal_events_go_to_stderr_and_logs_to_stdout(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.state = "failed"
    master.events = [
        {"kind": "attempt_accepted", "task": "a", "notes": ["images were not used"]},
        {"kind": "step_started", "task": "a", "step": "1", "step_name": "one", "at": AT.format(0)},
        {"kind": "step_finished", "task": "a", "step": "1", "state": "failed", "reason": "code 3", "at": AT.format(1)},
        {"kind": "attempt_noted", "task": "a", "notes": ["a: the cache k was not stored"]},
        {"kind": "task_finished", "task": "a", "state": "failed", "reason": "step 1 (one): code 3", "at": AT.format(1)},
        {"kind": "task_finished", "task": "b", "state": "lost", "reason": "its agent is gone", "at": AT.format(1)},
    ]
    master.printed.pieces += [
        gap("a", "1", "12 bytes are not kept"),
        Piece("b", "1", "stderr", b"\x1b[1mbold\x1b[0m without newline"),
    ]
    assert pistage("run", "Clone Repo", "--with", "repo=x=y") == 1
    out, err = capsys.readouterr()
    assert out == "a/one | hello\na/one | [12 bytes are not kept]\nb/two | bold without newline\n"
    assert "note: images were not used" in err
    assert "note: a: the cache k was not stored" in err
    assert "step a/one: failed after 1.00s: code 3" in err
    assert "task a: failed\n" in err  # the reason is printed with the step
    assert "task b: lost: its agent is gone\n" in err
    assert "run demo#1: failed" in err
    assert "pistage logs 'demo#1'" in err
    assert master.requests[0][2] == {"action": "Clone Repo", "with": {"repo": "x=y"}}


@pytest.mark.parametrize("said", ["{from_secret: upload-token}", '{"from_secret":"upload-token"}'])
def test_with_option_can_refer_to_a_stored_secret(pistage: Pistage, master: FakeMaster, said: str) -> None:
    assert pistage("run", "demo", "--with", f"token={said}", "--with", "note={from_secret: a b}") == 0
    assert master.requests[0][2]["with"] == {"token": {"from_secret": "upload-token"}, "note": "{from_secret: a b}"}


def test_detach_prints_the_run_id_and_exits(
    pistage: Pistage, master: FakeMaster, capsys: pytest.CaptureFixture[str]
) -> None:
    master.state, master.is_held = "running", True
    assert pistage("run", "demo", "--detach") == 0
    out, err = capsys.readouterr()
    assert out == "01hq\n"
    assert "pistage watch" in err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_watch_detaches_with_a_hint(master: FakeMaster, number: signal.Signals) -> None:
    master.state, master.is_held = "running", True
    master.events = [{"kind": "step_started", "task": "a", "step": "1", "at": AT.format(0)}]
    watch = subprocess.Popen(
        [sys.executable, "-m", "pistage", "watch", "demo#1"],
        env=os.environ | {"PISTAGE_SERVER": master.url},
        stderr=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        text=True,
    )
    with watch:
        assert watch.stderr is not None
        assert "step a/one: started" in watch.stderr.readline()
        watch.send_signal(number)
        assert "to follow it again: pistage watch 'demo#1'" in watch.stderr.read()
    assert watch.returncode == 130


def test_elapsed_time_excludes_waiting_for_an_approval() -> None:
    progress = RunProgress(RUN, PLAN)
    asked = {"reason": "waits", "message": "", "command": "pistage approve"}
    for one in (
        event("task_queued", 1, task="lint"),
        event("approval_asked", 1, task="build", **asked),
        event("task_finished", 2, task="lint", state="succeeded"),
    ):
        progress.apply(one)
    assert progress.run.elapsed(datetime.now(UTC) + timedelta(days=9_000)) == "2.00s"
    for one in (
        event("approval_approved", 8, task="build"),
        event("task_queued", 8, task="build"),
        event("run_finished", 9, state="succeeded"),
    ):
        progress.apply(one)
    assert progress.run.elapsed(datetime.now(UTC)) == "3.00s"
