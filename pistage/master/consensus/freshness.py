"""Waits until the state of this master holds every change that was answered before."""

from __future__ import annotations

import asyncio
import time

from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.directories import disk_full

_FRESH_WAIT_S = 4.0  # an election takes about one second
_RETRY_S = 0.05


async def until_fresh(replica: Replica) -> None:
    """Wait until this master's state holds every answered change.

    PistageError `unavailable` without a leader, `storage` if the only master cannot lead because its disk is full.
    """
    until = time.monotonic() + _FRESH_WAIT_S
    while True:
        try:
            return await replica.read_barrier()
        except PistageError as refusal:  # during an election
            if replica.is_disk_full and replica.is_alone:
                raise disk_full() from None
            if refusal.code is not Code.UNAVAILABLE or time.monotonic() > until:
                raise
        await asyncio.sleep(_RETRY_S)
