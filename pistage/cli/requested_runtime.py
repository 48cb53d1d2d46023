"""Checks `--runtime` against a cluster that is already running, whose agents the option cannot change."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from pistage.cli.local.home import POLL_S
from pistage.client.blocking import pause
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.client import Client

_AGENT_WAIT_S: Final = 15.0  # `pistage dev` accepts commands before its agent has connected
_ON_THIS_MACHINE: Final = "run on this machine, with --server ''"


async def check_runtime(client: Client, runtime: str | None, *, is_local: bool) -> None:
    """Raise PistageError unless all agents of a running cluster have `runtime`, the value of `--runtime`.

    `is_local` means that another process runs the cluster in the data directory. Otherwise it is a configured server.
    """
    if runtime is None:
        return
    running = await _fetch_runtimes(client)
    if running == {runtime}:
        return
    cluster = "a local cluster is running" if is_local else "a server is configured"
    other = "stop that cluster (`pistage dev` or another `pistage run`), or use another --data-dir"
    hint = f"omit --runtime; or {other if is_local else _ON_THIS_MACHINE}"
    if not running:
        message = f"--runtime {runtime}: {cluster}, and its runtime is unknown: no agent is connected"
        raise PistageError(Code.UNAVAILABLE, message, hint=hint)
    message = f"--runtime {runtime}: {cluster}, and would run the steps on {' or '.join(sorted(running))}"
    raise PistageError(Code.CONFLICT, message, hint=hint)


async def _fetch_runtimes(client: Client) -> set[str]:
    """Return the runtimes of the connected agents, waiting a while for the first agent to connect.

    Disconnected agents do not count, because they may come back with a different runtime.
    """
    deadline = time.monotonic() + _AGENT_WAIT_S
    while True:
        agents = (await client.fetch_agents())["items"]
        connected = [agent for agent in agents if agent["is_connected"]]
        runtimes = {runtime for agent in connected for runtime in agent["runtimes"]}
        if runtimes or time.monotonic() >= deadline:
            return runtimes
        await pause(POLL_S)
