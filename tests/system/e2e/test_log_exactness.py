"""End-to-end tests that logs are read back byte for byte, for any content, any way of ending and every runtime."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from pistage.core import limits
from tests.support import nightly
from tests.support.chaos.cluster import Group
from tests.support.e2e import output_programs
from tests.support.e2e.log_checks import (
    STREAMS,
    gaps_in,
    pieces_of,
    step_of,
    wrong_as_reported,
    wrong_but_for_gaps,
    wrong_when_shown,
)
from tests.support.e2e.log_runtimes import (
    IS_FULL,
    RUNTIMES,
    WHERE,
    a_place,
    assert_exact,
    definition_of,
    marks_of,
    submit,
    witness_of,
)
from tests.support.e2e.output_programs import Program, Sum, printed_by, sum_of
from tests.support.e2e.processes import ended, until
from tests.support.master.fakes import Api
from tests.support.program import PISTAGE

MB = 1_000_000
SIZE = nightly.seeds(3, 8) * MB
PROGRAMS = [
    output_programs.text(SIZE),
    output_programs.one_line(SIZE),
    output_programs.noise(SIZE),
    output_programs.empty_lines(nightly.seeds(150_000, 1_000_000)),
    output_programs.both(10_000),
    output_programs.nothing(),
    output_programs.last_words(),
]
#: One gigabyte in the nightly run and in the full log test.
LARGE = 1_000 * MB if IS_FULL else nightly.seeds(40, 1_000) * MB
LARGE_ONES = [
    pytest.param(kind, where, marks=marks_of(where))
    for kind in ("text", "one_line", "noise")
    for where in RUNTIMES
    if IS_FULL or (kind, where) == ("text", "shared")
]


async def print_all(directory: Path, where: str, programs: Sequence[Program], timeout_s: float) -> None:
    """Run all programs concurrently, and assert that each log is exact."""
    async with a_place(directory, where) as (group, api):
        run_ids = [await submit(api, definition_of(program, where)) for program in programs]
        for run_id, program in zip(run_ids, programs, strict=True):
            run = await ended(api, run_id, timeout_s)
            assert run["state"] == "succeeded", run
            await assert_exact(group, api, run, program)


@pytest.mark.parametrize(("kind", "where"), LARGE_ONES)
async def test_very_large_log_is_read_back_exactly(tmp_path: Path, kind: str, where: str) -> None:
    program: Program = getattr(output_programs, kind)(LARGE)
    await print_all(tmp_path, where, [program], 600)
    shutil.rmtree(tmp_path)


@pytest.mark.parametrize("where", WHERE)
async def test_logs_of_any_content_are_read_back_exactly(tmp_path: Path, where: str) -> None:
    await print_all(tmp_path, where, PROGRAMS, 400)


async def test_logs_command_writes_exact_bytes_to_a_pipe(tmp_path: Path) -> None:
    async with a_place(tmp_path, "host") as (group, api):
        programs = [
            output_programs.noise(4 * MB),
            output_programs.one_line(4 * MB),
            output_programs.both(10_000),
            output_programs.nothing(),
        ]
        run_ids = [await submit(api, program.own()) for program in programs]
        for run_id, program in zip(run_ids, programs, strict=True):
            assert (await ended(api, run_id))["state"] == "succeeded"
            for stream in STREAMS:
                assert await piped(group, "logs", run_id, "--stream", stream) == printed_by(program, stream)


async def piped(group: Group, *arguments: str) -> Sum:
    """Run a CLI command and return the length and checksum of its stdout."""
    process = await asyncio.create_subprocess_exec(
        *PISTAGE,
        *arguments,
        "--server",
        group.urls["m1"],
        env=group.environ,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
    )
    async with asyncio.timeout(300):
        out, _ = await process.communicate()
    assert process.returncode == 0
    return sum_of([out])


@pytest.mark.parametrize("where", WHERE)
async def test_log_over_the_limit_retains_its_head_and_tail(tmp_path: Path, where: str) -> None:
    head = 2 * limits.MIB
    async with a_place(tmp_path, where, "--step-log-max", str(head)) as (group, api):
        programs = [output_programs.text(5 * MB), output_programs.noise(5 * MB)]
        run_ids = [await submit(api, definition_of(program, where)) for program in programs]
        for run_id, program in zip(run_ids, programs, strict=True):
            run = await ended(api, run_id)
            assert run["state"] == "succeeded", run
            directory = group.data_dir("m1") / "logs" / run_id
            assert wrong_but_for_gaps({"m1": directory}, run, program, "limit") + wrong_as_reported(run, program) == []
            gaps = gaps_in(directory, run)
            assert await wrong_when_shown(api.session, api.url, run, gaps) == []
            *_, last = gaps["stdout"]
            kept = printed_by(program, "stdout").length - last.length
            assert head - limits.FRAME_BYTES_MAX <= last.place <= head
            assert kept - last.place == limits.LOG_TAIL_BYTES_MAX


@pytest.mark.parametrize("where", WHERE)
async def test_log_of_a_killed_step_is_complete(tmp_path: Path, where: str) -> None:
    async with a_place(tmp_path, where) as (group, api):
        program = output_programs.until_killed()
        cancelled = await submit(api, definition_of(program, where))
        # The step prints everything within a second.
        late = await submit(api, definition_of(program, where, timeout="10s"))
        # Cancel before the agent can have read all or most of the output.
        (await until(lambda: witness_of(cancelled))).close()
        await api.call("POST", f"/api/v1/runs/{cancelled}/cancel")
        await until_killed_while_printing(group, api, where)
        for run_id, state in ((cancelled, "cancelled"), (late, "failed")):
            run = await ended(api, run_id)
            assert run["state"] == state, run
            await assert_exact(group, api, run, program)


async def until_killed_while_printing(group: Group, api: Api, where: str) -> None:
    """Cancel a step while it prints, and assert that the log reaches the last line that the step recorded as
    printed.
    """
    run_id = await submit(api, definition_of(Program(title="Endless", script=output_programs.ENDLESS), where))
    with await until(lambda: witness_of(run_id, bytes_min=10_000)) as witness:
        await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
        run = await ended(api, run_id)
        noted = int(witness.read().split()[-1])
    read = b"".join([piece async for piece in pieces_of(api.session, api.url, run_id, step_of(run)["id"], "stdout")])
    count = read.count(b"\n")
    print(f"{where}: {count} lines, {noted} noted")
    assert read == output_programs.endless_lines(count)
    assert count in {noted, noted + 1}
    await assert_exact(group, api, run, Program(title="Endless", script="", stdout=lambda: (read,)))
