"""Checks `--runtime` against a cluster that is already running, whose agents the option cannot change."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from pistage.cli.local.home import POLL_S
from pistage.cli.screen.stdio import print_message
from pistage.client.blocking import pause
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.client import Client

_AGENT_WAIT_S: Final = 15.0  # `pistage dev` accepts commands before its agent has connected


async def check_local_runtime(client: Client, runtime: str | None) -> None:
    """Compare `runtime`, the value of `--runtime`, with the local cluster that another process is running.

    Print a note if that cluster uses a different runtime. If the user asked for an isolating runtime such as `docker`,
    raise PistageError unless the cluster is known to isolate steps too.
    """
    if runtime is None:
        return
    running = await _fetch_runtimes(client)
    if runtime != "host":
        _refuse_unless_isolated(runtime, running)
    if running != {runtime}:
        note_ignored_runtime(runtime)


def note_ignored_runtime(runtime: str | None) -> None:
    if runtime is not None:
        print_message(f"note: --runtime {runtime} is ignored: the running cluster has its own agents", fg="yellow")


def _refuse_unless_isolated(runtime: str, running: set[str]) -> None:
    hint = "stop that cluster (`pistage dev` or another `pistage run`), or use another --data-dir"
    if "host" in running:
        message = f"--runtime {runtime}: a local cluster is running, and would run the steps on host, without isolation"
        raise PistageError(Code.CONFLICT, message, hint=hint)
    if not running:
        message = f"--runtime {runtime}: a local cluster is running, and its runtime is unknown: no agent is connected"
        raise PistageError(Code.UNAVAILABLE, message, hint=hint)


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
