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


class _ShellHandle(Mutable, kw_only=False, eq=False):
    """Lets `AttemptShells.end` close a shell that another task is serving.

    `end` completes `close_reason`. The serving task then cleans up, and completes `cleanup_done`.
    """

    context_id: str
    close_reason: asyncio.Future[str] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    cleanup_done: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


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
        self._handles: set[_ShellHandle] = set()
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
            context, command = self._target_of(asked)
            return await self._serve(asked, line, context, command)
        except ExecutionError as error:
            raise PistageError(Code.CONFLICT, f"no shell could be opened: {error.reason}") from None

    async def end(self, context_id: str | None = None) -> None:
        """Close the debug shells in a container whose last step has finished, and reject new shells for it.

        `context_id` identifies the container, or its equivalent on the host. With None, this applies to the whole
        attempt.
        """
        self._ended.add(context_id)
        self._has_secrets.set()  # wake waiters, since the secrets may never arrive
        handles = [handle for handle in self._handles if context_id in {_WHOLE_ATTEMPT, handle.context_id}]
        if not handles:
            return
        cleanups = [handle.cleanup_done for handle in handles]
        await asyncio.wait(cleanups, timeout=_GRACE_S)
        reason = "the last step in its container has ended" if context_id else "its task has finished"
        for handle in handles:
            if not handle.close_reason.done():
                handle.close_reason.set_result(reason)
        await asyncio.wait(cleanups)

    def _target_of(self, request: OpenShell) -> tuple[Context, StepCommand]:
        """Return the step's context and the shell's command. Raise PistageError if the step has ended."""
        target = self._command_of(request.step, f"{request.step}-shell-{request.shell_id}")
        if target is not None:
            context, _command = target
            if _WHOLE_ATTEMPT not in self._ended and context.id not in self._ended:
                return target
        raise PistageError(Code.CONFLICT, f"step {request.step} has just ended", hint="try again")

    async def _serve(
        self, request: OpenShell, connection: ShellConnection, context: Context, command: StepCommand
    ) -> ShellFrame:
        """Start the shell and relay it, until it exits or `end` closes it."""
        words = _command_line(request, command)
        handle = _ShellHandle(context.id)
        self._handles.add(handle)
        async with AsyncExitStack() as stack:
            # On exit, these callbacks run in reverse order, so `cleanup_done` completes last.
            stack.callback(handle.cleanup_done.set_result, None)
            stack.callback(self._handles.remove, handle)
            stack.push_async_callback(self._forget_secrets, context, command)
            async with running(_raise_on_close_request(handle)):
                try:
                    async with asyncio.timeout(_START_S):
                        launcher = await self._executor.shell(context, command)
                        stack.push_async_callback(launcher.pipes.close)
                        shell = SupervisedShell(launcher)
                        await shell.start(words, request.terminal)
                    return await _relay(shell, connection)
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


def _command_line(request: OpenShell, command: StepCommand) -> tuple[str, ...]:
    """Return the user's command, after the wrapper program that the step's own command line starts with, if any."""
    if not command.wrapper:
        return request.command
    return (*command.wrapper, *(request.command or _BASH_OR_SH))  # a wrapper needs a command to run


async def _raise_on_close_request(handle: _ShellHandle) -> None:
    """Wait until `AttemptShells.end` closes the shell. Then raise an error, which interrupts `_serve`."""
    await asyncio.wait([handle.close_reason])
    raise PistageError(Code.CONFLICT, f"the shell has ended: {handle.close_reason.result()}")


async def _relay(shell: SupervisedShell, connection: ShellConnection) -> ShellFrame:
    """Relay frames between the user's connection and the shell. Return the shell's last frame without sending it."""

    async def forward_input() -> None:
        while True:
            await shell.send(await connection.receive())

    await connection.send(ShellFrame(ShellAnswer.BEGUN))
    async with running(forward_input()):
        while not (answer := await shell.receive()).is_last:
            await connection.send(answer)
        return answer
