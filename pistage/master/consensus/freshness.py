"""A linearizable read barrier that retries during leader elections."""

from __future__ import annotations

import asyncio
import time

from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.directories import disk_full

_FRESH_WAIT_S = 4.0  # an election takes about one second
_RETRY_S = 0.05


async def until_fresh(replica: Replica) -> None:
    """Wait until this master's state includes every acknowledged change.

    Raise `PistageError`: `unavailable` if there is no leader, or `storage` if the only master cannot lead because its
    disk is full.
    """
    until = time.monotonic() + _FRESH_WAIT_S
    while True:
        try:
            return await replica.read_barrier()
        except PistageError as refusal:  # expected during an election
            if replica.is_disk_full and replica.is_alone:
                raise disk_full() from None
            if refusal.code is not Code.UNAVAILABLE or time.monotonic() > until:
                raise
        await asyncio.sleep(_RETRY_S)
