"""Delivers secrets as files in a container's in-memory /dev/shm, readable only by the step's user.

The supervisor writes the files. It receives their contents on its standard input, which no engine stores.
"""

from __future__ import annotations

from collections.abc import Iterable

from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineGoneError
from pistage.agent.runtimes.docker.shell_exec import ShellExec
from pistage.agent.runtimes.supervisor.frames import FrameReader, SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import secret_orders, secret_removals
from pistage.core.plans.plan import FailureClass


async def write_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    """Write a command's secret files. Raise `ExecutionError` if that fails, for example because /dev/shm is full."""
    await _execute(engine, container, user, secret_orders(command))


async def remove_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    """Remove a command's secret files. Raise `ExecutionError` if that fails."""
    await _execute(engine, container, user, secret_removals(command))


async def _execute(engine: Engine, container: str, user: str, orders: Iterable[bytes]) -> None:
    """Send requests to the supervisor, and wait until it has executed all of them."""
    answers, pipes = FrameReader(_refusal), await ShellExec.start(engine, container, user, words=("attend",))
    try:
        await pipes.write(b"".join([*orders, order(SupervisorOrder.PING)]))
        while (answer := answers.next()) is None:
            if not (data := await pipes.read()):
                raise EngineGoneError("the connection closed before the secret files were confirmed")
            answers.feed(data)
    finally:
        await pipes.close()
    if answer.kind is not SupervisorAnswer.CLOCK:
        raise _refusal(answer.data.decode(errors="replace"))


def _refusal(why: str) -> ExecutionError:
    return ExecutionError(FailureClass.REFUSED, f"its secrets could not be written as files: {why}")
