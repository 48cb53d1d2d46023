"""Tests how a container's file tree handles divided, incomplete and unexpected output of the supervisor."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest

from pistage.agent.runtimes.common.contract import STDOUT, ExecutionError, FileChangedError
from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineGoneError
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.agent.runtimes.docker.subcommands import start_subcommand
from pistage.agent.runtimes.supervisor.channel import UNKNOWN_USER
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, frame
from pistage.core.paths.selection import Selection
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry, FileKind
from tests.support.agent.runtimes.channels import ChannelEngine, QueuedPipes, ScriptedSupervisor, answer

RESPONSE = frame(SupervisorAnswer.VERB, b"")
CONTENT = RESPONSE + b"abc"  # a file may look like a frame
OUTPUT = RESPONSE + frame(SupervisorAnswer.STDOUT, CONTENT)


@asynccontextmanager
async def a_tree(pipes: QueuedPipes) -> AsyncIterator[ContainerTree]:
    engine: Any = ChannelEngine(pipes)
    try:
        yield ContainerTree(engine, engine.opened, top="/workspace", user="node")
    finally:
        await engine.close()


async def read_file(*chunks: bytes) -> bytes:
    file = BundleEntry(path="a", kind=FileKind.FILE, mode=0o644, mtime_ns=0, size=len(CONTENT))
    async with a_tree(ScriptedSupervisor(lambda _: ([(STDOUT, one) for one in chunks], 0))) as tree:
        return b"".join([bytes(chunk) async for chunk in tree.read([file], [file.size])])


async def test_contents_are_read_wherever_messages_end() -> None:
    for first in range(len(OUTPUT) + 1):
        for second in range(first, len(OUTPUT) + 1):
            assert await read_file(OUTPUT[:first], OUTPUT[first:second], OUTPUT[second:]) == CONTENT


async def test_changed_file_is_reported() -> None:
    with pytest.raises(FileChangedError, match="/workspace/a"):
        await read_file(RESPONSE, frame(SupervisorAnswer.STDERR, b"/workspace/a"))


@pytest.mark.parametrize("output", [b"", RESPONSE[:2], RESPONSE, OUTPUT[:-1], b"exec failed: no memory"])
async def test_incomplete_contents_are_lost(output: bytes) -> None:
    with pytest.raises(ExecutionError) as caught:
        await read_file(output)
    assert caught.value.failure is FailureClass.LOST


async def test_read_in_a_full_container_reports_the_cause() -> None:
    with pytest.raises(ExecutionError, match="No space left on device"):
        await read_file(frame(SupervisorAnswer.ERROR, b"/.pistage/1: No space left on device"))


async def test_subcommand_without_output_is_not_an_empty_workspace() -> None:
    async with a_tree(ScriptedSupervisor(lambda _: ([], 0))) as tree:
        for read in (tree.home, lambda: tree.find(Selection(["*"]))):
            with pytest.raises(ExecutionError) as caught:
                await read()
            assert caught.value.failure is FailureClass.LOST


@pytest.mark.parametrize(
    ("output", "failure", "reason"),
    [
        (answer(b"O", 0, UNKNOWN_USER), FailureClass.FAILURE, "its image has no user or group node"),
        (answer(b"O", 0, 1), FailureClass.FAILURE, "cannot run /.pistage/supervisor as user node"),
        (answer(b"O", 0, 2), FailureClass.FAILURE, "a step has removed"),
        (b"stat /.pistage/supervisor: no such file", FailureClass.LOST, "unexpected output"),
        (b"any other wording", FailureClass.FAILURE, "a step has removed"),
        (answer(b"O", 0, 12), FailureClass.LOST, "could not start a process"),
        (b"", FailureClass.LOST, "was closed"),
    ],
)
async def test_failed_start_is_lost_only_if_a_retry_can_help(output: bytes, failure: FailureClass, reason: str) -> None:
    engine: Any = ChannelEngine(QueuedPipes(output))
    engine.has_supervisor = "removed" not in reason
    with pytest.raises(ExecutionError, match=reason) as caught, translated_errors():
        await start_subcommand(engine, "c", "respond", user="node")
    await engine.close()
    assert caught.value.failure is failure


@pytest.mark.parametrize("error", [EngineGoneError("no answer"), TimeoutError()])
async def test_failed_probe_for_the_supervisor_keeps_the_error_of_the_channel(error: Exception) -> None:
    engine: Any = ChannelEngine(QueuedPipes(b""))
    engine.packed = Mock(side_effect=error)
    with pytest.raises(ChannelError):
        await start_subcommand(engine, "c", "respond")
    await engine.close()
