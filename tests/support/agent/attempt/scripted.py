"""Runs a task attempt on a fake runtime whose commands the test scripts."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

from pistage.agent.attempt.runner import Runner
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.gpus import GpuPool
from pistage.agent.journal.entries import Journal
from pistage.agent.logs.outbox import Outbox, StreamKey
from pistage.agent.runtimes.common.contract import Exit, Sink, StepCommand
from pistage.agent.runtimes.common.pulls import AttemptPulls
from pistage.core.commands import AttemptEvent, Finished, StepFinished
from pistage.core.model import Result
from pistage.core.plans.plan import Context, Step, Task
from tests.support.agent.fake_master import an_assign

Deed = Callable[[], Awaitable[object] | None]


class Machine:
    """A fake runtime. Commands succeed unless the test scripts them; one that does not exit is stopped by a signal."""

    name, is_lasting, trouble = "fake", True, ""

    def __init__(self) -> None:
        self.ran: list[str] = []
        self.does: dict[str, Deed] = {}
        self.codes: dict[str, int] = {}
        self.summaries: dict[str, bytes] = {}
        self.pulls = AttemptPulls()
        self.start_s = 0.0  # startup time of a container

    def notes(self, _: object) -> tuple[str, ...]:
        return ()

    def executor(self, *_: object) -> Machine:
        return self

    async def complaints(self) -> tuple[str, ...]:
        return ()

    async def variables(self, _: object) -> dict[str, bytes]:
        return {}

    async def summary(self, step: Step, bytes_max: int) -> bytes:
        return self.summaries.get(step.script or "", b"")[:bytes_max]

    def retire(self, context: Context) -> None:
        pass

    async def wait_for_place(self, _: object) -> bool:
        return False

    async def prepare(self) -> None:
        pass

    async def close(self) -> None:
        pass

    kill = resolve_tags = close

    async def start(self, _: Context, command: StepCommand) -> Process:
        if not command.is_resumed:
            self.ran.append(command.script or "")
            await asyncio.sleep(self.start_s)
        return Process(self, command.script or "")


class Process:
    container = ""

    def __init__(self, machine: Machine, name: str) -> None:
        self.machine, self.name = machine, name
        self.signalled = asyncio.Event()

    async def ended(self, _: Sink) -> Exit:
        deed = self.machine.does.get(self.name, lambda: None)()
        if deed is not None:
            await deed
        elif self.name in self.machine.does:
            await self.signalled.wait()
        return Exit(code=self.machine.codes.get(self.name, 0))

    async def signal(self, name: str) -> None:
        self.signalled.set()


class Silence(Outbox):
    """An outbox for steps that print nothing, so it never queries a master."""

    async def kept(self, key: StreamKey) -> None:
        pass


class Attempt:
    """One journaled attempt, which successive agents resume."""

    def __init__(self, directory: Path, work: Task) -> None:
        self.directory, self.assign = directory, an_assign(work)
        self.machine = Machine()
        self.events: list[AttemptEvent] = []

    async def begin(self) -> None:
        journal = Journal(self.directory)
        await journal.begin(self.assign)
        journal.close()

    def taken_up(self) -> Runner:
        (entry,) = Journal(self.directory).load()
        self.events = list(entry.events)
        machine: Any = self.machine
        self.runner = Runner(
            entry,
            machine,
            Silence(wait_s=1.0),
            cast(FileTransfers, None),
            agent_name="a",
            grace_s=1.0,
            gpus=GpuPool([]),
            publish=self.events.append,
        )
        self.runner.confirm()  # as if the masters had committed the acceptance
        return self.runner

    async def run(self) -> Result:
        async with asyncio.timeout(60):
            await self.taken_up().run()
        return next(event.result for event in self.events if isinstance(event, Finished))

    def states(self) -> dict[str, str]:
        return {event.step: event.result.state for event in self.events if isinstance(event, StepFinished)}
