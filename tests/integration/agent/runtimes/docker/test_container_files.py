"""Tests how a container's file tree handles divided, incomplete and unexpected output of the supervisor."""

from collections import deque
from collections.abc import Sequence
from typing import Any

import pytest

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, FileChangedError
from pistage.agent.runtimes.docker import container_files
from pistage.agent.runtimes.docker.container_files import ContainerTree
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, frame
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.core.plans.plan import FailureClass
from pistage.wire.bundles import BundleEntry, FileKind

Message = tuple[int, bytes]
CLOCK = STDOUT, frame(SupervisorAnswer.CLOCK, b"1")
RESPONSE = frame(SupervisorAnswer.VERB, b"")
CONTENT = RESPONSE + b"abc"  # a file may look like a frame


class ScriptedEngine:
    """A fake engine whose exec prints `messages`. It also serves as the exec's stream."""

    def __init__(self, messages: Sequence[Message]) -> None:
        self._messages = deque(SupervisorCommandOutput(*one) for one in messages)

    async def opened(self) -> str:
        return "c"

    async def create_exec(self, container: str, body: Any) -> str:
        return "exec"

    async def start_exec(self, exec_id: str) -> "ScriptedEngine":
        return self

    async def write_in(self, data: bytes) -> None:
        pass

    async def read_out(self) -> SupervisorCommandOutput | None:
        return self._messages.popleft() if self._messages else None

    async def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def _without_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(container_files, "close", ScriptedEngine.close)
    monkeypatch.setattr(container_files, "transport_of", lambda stream: stream)


async def read_file(*messages: Message) -> bytes:
    engine: Any = ScriptedEngine(messages)
    tree = ContainerTree(engine, engine.opened, top="/workspace", user="0")
    file = BundleEntry(path="a", kind=FileKind.FILE, mode=0o644, mtime_ns=0, size=len(CONTENT))
    return b"".join([bytes(chunk) async for chunk in tree.read([file], [file.size])])


async def test_contents_are_read_wherever_messages_end() -> None:
    output = RESPONSE + CONTENT
    for first in range(len(output) + 1):
        for second in range(first, len(output) + 1):
            parts = filter(None, (output[:first], output[first:second], output[second:]))
            assert await read_file(CLOCK, *((STDOUT, part) for part in parts)) == CONTENT


@pytest.mark.parametrize("sent", range(len(RESPONSE) + 2))
async def test_changed_file_is_reported_even_if_stderr_overtakes_the_response(sent: int) -> None:
    before = [(STDOUT, (RESPONSE + CONTENT)[:sent])] if sent else []
    with pytest.raises(FileChangedError, match="/workspace/a"):
        await read_file(CLOCK, *before, (STDERR, b"/workspace/a"), (STDOUT, RESPONSE[sent:]))


@pytest.mark.parametrize("output", [b"", RESPONSE[:2], RESPONSE, RESPONSE + CONTENT[:-1], b"exec failed: no memory"])
async def test_incomplete_contents_are_lost(output: bytes) -> None:
    with pytest.raises(ExecutionError) as caught:
        await read_file(CLOCK, (STDOUT, output))
    assert caught.value.failure is FailureClass.LOST


async def test_read_in_a_full_container_reports_the_cause() -> None:
    with pytest.raises(ExecutionError, match="No space left on device"):
        await read_file((STDOUT, frame(SupervisorAnswer.ERROR, b"/.pistage/1: No space left on device")))


async def test_unknown_user_is_a_failure_instead_of_an_engine_outage() -> None:
    engine: Any = ScriptedEngine([(STDOUT, b"unable to find user node: no matching entries in passwd file\r\n")])
    with pytest.raises(ExecutionError, match="its image has no user or group node") as caught:
        await ContainerTree(engine, engine.opened, top="/", user="node").home()
    assert caught.value.failure is FailureClass.FAILURE
