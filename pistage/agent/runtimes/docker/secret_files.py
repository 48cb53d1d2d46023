"""Delivers secrets as files in a container's in-memory /dev/shm, readable only by the step's user.

The supervisor writes the files. It receives their contents on its standard input, which no engine stores.
"""

from __future__ import annotations

from collections.abc import Iterable

from pistage.agent.runtimes.common.contract import ExecutionError, StepCommand, refused
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.subcommands import (
    linked,
)
from pistage.agent.runtimes.supervisor.requests import secret_orders, secret_removals


async def write_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    """Write a command's secret files. Raise `ExecutionError` if that fails, for example because /dev/shm is full."""
    await _execute(engine, container, user, secret_orders(command))


async def remove_files(engine: Engine, container: str, command: StepCommand, user: str) -> None:
    """Remove a command's secret files. Raise `ExecutionError` if that fails."""
    await _execute(engine, container, user, secret_removals(command))


async def _execute(engine: Engine, container: str, user: str, orders: Iterable[bytes]) -> None:
    async with linked(engine, container, user) as link:
        try:
            await link.carry_out(*orders)
        except ExecutionError as error:
            raise refused(f"its secrets could not be written as files: {error.reason}") from None
