"""Debug shells that users open in the containers of one attempt. A shell is closed with its step's container."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, Executor, StepCommand
from pistage.agent.runtimes.supervisor.shell import ShellGoneError, SupervisedShell
from pistage.background import running, wait_at_most
from pistage.client.shells.connection import ShellConnection
from pistage.core.plans.plan import Context
from pistage.errors import Code, PistageError
from pistage.value import Mutable, field
from pistage.wire import OpenShell
from pistage.wire.shells import ShellAnswer, ShellFrame

_BASH_OR_SH = ("/bin/sh", "-c", 'exec "$(command -v bash || echo sh)"')
_START_S: Final = 30.0
#: When a step finishes, its debug shells get this long to exit and report their exit codes. A command in the shell may
#: be the very thing that made the step finish.
_GRACE_S: Final = 1.0
#: A container can vanish, and break its shells, before the agent learns that its step has ended. A broken shell waits
#: this long for that news, so that the user sees the real reason.
_REASON_S: Final = 3.0
_FORGET_SECRETS_S: Final = 10.0
_WHOLE_ATTEMPT: Final = None  # in place of a context's id: every context of the attempt


class _Open(Mutable, kw_only=False, eq=False):
    """An open debug shell. Set a reason on `to_end` to close it. `is_gone` completes once it is cleaned up."""

    context_id: str
    to_end: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    is_gone: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class AttemptShells:
    """Runs the debug shells that users open in the running or paused steps of one attempt.

    A "context" is where a step runs: its container, or the equivalent on the host.

    The callback `command_of(step_id, key)` returns the step's context and the shell's command. `key` uniquely
    identifies the command. The callback returns None unless the step is running or paused.
    """

    def __init__(
        self, executor: Executor, command_of: Callable[[str, str], tuple[Context, StepCommand] | None]
    ) -> None:
        self._executor = executor
        self._command_of = command_of
        self._open: set[_Open] = set()
        self._ended: set[str | None] = set()  # ids of finished contexts, or `_WHOLE_ATTEMPT`
        self._has_secrets = asyncio.Event()

    def note_secrets(self) -> None:
        """Allow debug shells to open, now that the attempt has fetched its secrets.

        A shell that is requested earlier, which can happen after an agent restart, waits for this call.
        """
        self._has_secrets.set()

    async def serve(self, asked: OpenShell, line: ShellConnection) -> ShellFrame:
        """Run a user's debug shell in a step's environment until the shell exits.

        Return the last message of the shell's connection, which the caller must send. Raises PistageError if the shell
        cannot be opened, or if the shell is closed before it exits on its own.
        """
        # If this wait times out, `command_of` rejects the shell for a step that uses secrets.
        await wait_at_most(self._has_secrets, _START_S)
        try:
            found = self._command_of(asked.step, f"{asked.step}-shell-{asked.shell_id}")
            if found is None or self._has_ended(context=found[0]):
                raise PistageError(Code.CONFLICT, f"step {asked.step} has just ended", hint="try again")
            return await self._serve(asked, line, *found)
        except ExecutionError as error:
            raise PistageError(Code.CONFLICT, f"no shell could be opened: {error.reason}") from None

    def _has_ended(self, context: Context) -> bool:
        has_attempt_ended = _WHOLE_ATTEMPT in self._ended
        return has_attempt_ended or context.id in self._ended

    async def _serve(
        self, asked: OpenShell, line: ShellConnection, context: Context, command: StepCommand
    ) -> ShellFrame:
        words = asked.command
        if command.wrapper:
            # The wrapper is a program that the step's command line starts with. It needs a command to run, so it gets
            # a shell if the user did not name a command.
            words = (*command.wrapper, *(asked.command or _BASH_OR_SH))
        opened = _Open(context.id)
        self._open.add(opened)
        async with AsyncExitStack() as stack:
            # On exit, these callbacks run in reverse order, so `is_gone` completes last.
            stack.callback(opened.is_gone.set_result, None)
            stack.callback(self._open.remove, opened)
            stack.push_async_callback(self._forget_secrets, context, command)
            async with running(_raise_on_close_request(opened)):
                try:
                    async with asyncio.timeout(_START_S):
                        place = await self._executor.shell(context, command)
                        stack.push_async_callback(place.pipes.close)
                        shell = SupervisedShell(place)
                        await shell.start(words, asked.terminal)
                    return await _relay(shell, line)
                except TimeoutError:
                    raise PistageError(Code.TIMEOUT, f"no shell could be opened within {_START_S:g} s") from None
                except ShellGoneError:
                    # If the step has ended, `end` interrupts this sleep with an error that gives the real reason.
                    await asyncio.sleep(_REASON_S)
                    raise
        raise AssertionError("no callback suppresses an error")

    async def _forget_secrets(self, context: Context, command: StepCommand) -> None:
        if command.secret_files:
            with suppress(ExecutionError, TimeoutError):  # the files were in the memory of a container that is gone
                async with asyncio.timeout(_FORGET_SECRETS_S):
                    await self._executor.forget_secrets(context, command)

    async def end(self, context_id: str | None = None) -> None:
        """Close the debug shells in a container whose last step has finished, and reject new shells for it.

        `context_id` identifies the container, or its equivalent on the host. With None, this applies to the whole
        attempt.
        """
        self._ended.add(context_id)
        self._has_secrets.set()  # wake waiters, since the secrets may never arrive
        shells = [opened for opened in self._open if context_id in {_WHOLE_ATTEMPT, opened.context_id}]
        if not shells:
            return
        await asyncio.wait([opened.is_gone for opened in shells], timeout=_GRACE_S)
        for opened in shells:
            if not opened.to_end.done():
                opened.to_end.set_result(
                    "the last step in its container has ended" if context_id else "its task has finished"
                )
        await asyncio.wait([opened.is_gone for opened in shells])


async def _raise_on_close_request(opened: _Open) -> None:
    """Wait until `AttemptShells.end` closes the shell. Then raise an error, which interrupts `_serve`."""
    await asyncio.wait([opened.to_end])
    raise PistageError(Code.CONFLICT, f"the shell has ended: {opened.to_end.result()}")


async def _relay(shell: SupervisedShell, line: ShellConnection) -> ShellFrame:
    """Relay frames between the user's connection and the shell. Return the shell's last frame without sending it."""

    async def forward_input() -> None:
        while True:
            await shell.send(await line.receive())

    await line.send(ShellFrame(ShellAnswer.BEGUN))
    async with running(forward_input()):
        while not (answer := await shell.receive()).is_last:
            await line.send(answer)
        return answer
