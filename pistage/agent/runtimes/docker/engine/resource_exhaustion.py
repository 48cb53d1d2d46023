"""Detects and retries engine errors caused by resource exhaustion ("shortage" in identifiers), such as a full disk.

The condition is temporary or specific to one machine, so it never fails a pipeline. The call is retried, or the attempt
moves to another agent.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from pistage.agent.runtimes.common.contract import SHORTAGE_ERRNOS, ExecutionError
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.core.plans.plan import FailureClass

log = logging.getLogger(__name__)

#: How long to wait for resources to be released before the attempt counts as lost and is retried elsewhere.
SHORTAGE_TIMEOUT_S: Final = 60.0
_AGAIN_S: Final = 1.0
#: Lowercase fragments of engine error messages. Engines have no error code for this: the status is 404 for one of these
#: errors and 500 for most.
_PHRASES: Final = (
    "address pool",
    "no available ipv4 addresses",
    "no available addresses",
    "could not find free subnet",  # Podman, like the next three
    "failed to find free ip",
    "exceeded num_locks",
    "database is locked",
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
    "iptables failed",  # Docker's chains are missing, for example during a firewall reload
    "could not find bridge",  # Docker can miss an existing bridge while other interfaces come and go
)
#: The engine lacks the driver for an existing GPU. This counts as a shortage because it is specific to one machine, but
#: it is not retried here, because waiting does not fix it.
_MISSING_DRIVER: Final = "could not select device driver"


def is_shortage(error: EngineError | int) -> bool:
    """Return whether an engine error or an errno value indicates resource exhaustion."""
    if isinstance(error, int):
        return error in SHORTAGE_ERRNOS
    return any(phrase in error.message.lower() for phrase in (*_PHRASES, _MISSING_DRIVER))


async def retry_during_shortage[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry `call` while the engine is out of resources. Raise `ExecutionError` (`lost`) after `SHORTAGE_TIMEOUT_S`."""
    deadline = time.monotonic() + SHORTAGE_TIMEOUT_S
    has_warned = False
    while True:
        try:
            return await call()
        except EngineError as error:
            if not is_shortage(error) or _MISSING_DRIVER in error.message:
                raise
            if not has_warned:
                log.warning("the engine is out of resources; retrying for up to %g s: %s", SHORTAGE_TIMEOUT_S, error)
            has_warned = True
            if time.monotonic() >= deadline:
                raise ExecutionError(FailureClass.LOST, f"the engine is out of resources: {error.message}") from None
        await asyncio.sleep(_AGAIN_S)
