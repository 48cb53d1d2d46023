"""Shortages: the machine is out of something that other machines have, or that it will have again.

No pipeline fails because of a shortage: the call is retried, or the attempt moves to another agent.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from pistage.agent.runtimes.common.contract import SHORTAGE_ERRNOS, ExecutionError
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.core.plans.plan import FailureClass

T = TypeVar("T")

log = logging.getLogger(__name__)

#: How long to wait for others to release something, before the attempt is lost and retried elsewhere.
PATIENCE_S: Final = 60.0
_AGAIN_S: Final = 1.0
#: Messages of engines, in lower case. They have no codes for it: the status is 404 for one of these, and 500 for most.
_PHRASES: Final = (
    "address pool",
    "no available ipv4 addresses",
    "no available addresses",
    "exchange full",
    "no space left on device",
    "disk quota exceeded",
    "cannot allocate memory",
    "out of memory",
    "resource temporarily unavailable",
    "too many open files",
    "device or resource busy",
    "no buffer space available",
    "input/output error",
    "context deadline exceeded",
    "iptables failed",  # its chains are gone, as while the firewall is loaded anew
)
#: A shortage that waiting does not end: an engine without the driver of an existing GPU.
_LACKING: Final = "could not select device driver"


def is_shortage(error: EngineError | int) -> bool:
    """Whether an error, of the engine or by errno, means that the machine is out of something."""
    if isinstance(error, int):
        return error in SHORTAGE_ERRNOS
    return any(phrase in error.message.lower() for phrase in (*_PHRASES, _LACKING))


async def retry_during_shortage(call: Callable[[], Awaitable[T]]) -> T:
    """Retry a call while the engine is short of something; ExecutionError `lost` after `PATIENCE_S`."""
    deadline, has_said = time.monotonic() + PATIENCE_S, False
    while True:
        try:
            return await call()
        except EngineError as error:
            if not is_shortage(error) or _LACKING in error.message:
                raise
            if not has_said:
                log.warning("the engine is out of something, waiting up to %g s for it: %s", PATIENCE_S, error)
            has_said = True
            if time.monotonic() >= deadline:
                raise ExecutionError(FailureClass.LOST, f"the engine is out of something: {error.message}") from None
        await asyncio.sleep(_AGAIN_S)
