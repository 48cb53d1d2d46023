"""Finds out which agent and attempt each running OCI container belongs to, so that orphaned ones can be stopped.

This works without access to that agent's data directory, because each runc process carries the ids in an environment
variable.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.background import run_in_thread
from pistage.core.plans.plan import FailureClass
from pistage.wire.orphans import WorkOwner

_VARIABLE: Final = "PISTAGE_CONTAINER_OWNER"
# The variable in /proc/PID/environ, where NUL bytes separate the variables.
_OWNER: Final = re.compile(
    rf"\0{_VARIABLE}=(?P<cluster_id>\w+)/(?P<agent_id>\w+)/(?P<run_id>\w+)/(?P<attempt_id>\w+)\0", re.ASCII
)
_SIGNALS_MAX = 50
_AGAIN_S = 0.1


def variables_of(owner: WorkOwner) -> dict[str, str]:
    """Return the environment that marks a runc process with its owner. The container does not inherit it."""
    return {_VARIABLE: f"{owner.cluster_id}/{owner.agent_id}/{owner.run_id}/{owner.attempt_id}"}


def find_owners() -> dict[int, WorkOwner]:
    """Find the running OCI containers, and return the agent and attempt that each belongs to.

    The result is keyed by the pid of the container's runc process, and covers only containers that the current user may
    kill. This call blocks.
    """
    owners = {}
    for process in Path("/proc").iterdir():
        with suppress(OSError):
            is_runc = process.name.isdigit() and b"\0run\0--preserve-fds\0" in (process / "cmdline").read_bytes()
            if not is_runc:
                continue
            environment = os.fsdecode((process / "environ").read_bytes())
            found = _OWNER.search("\0" + environment)  # the NUL lets the first variable match too
            if found:
                owners[int(process.name)] = WorkOwner(**found.groupdict())
    return owners


async def end_containers(owner: WorkOwner) -> None:
    """Stop all containers of the attempt that `owner` identifies. Raise `ExecutionError` if one does not exit in time.

    This sends SIGTERM to each container's runc process, which forwards it and then removes the container's cgroups.
    """
    for _ in range(_SIGNALS_MAX):
        owners = await run_in_thread(find_owners)
        pids = [pid for pid, one in owners.items() if one == owner]
        if not pids:
            return
        for pid in pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGTERM)
        await asyncio.sleep(_AGAIN_S)
    raise ExecutionError(FailureClass.LOST, f"the container of process {pids[0]} did not exit in time")
