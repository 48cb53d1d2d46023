"""The engine's errors, as attempts know them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import is_shortage
from pistage.core.plans.plan import FailureClass

#: In engines' messages about a memory limit that is too low for a container to start.
_KILLED_AT_START = "OOM-killed"


@contextmanager
def translated_errors() -> Iterator[None]:
    """Raise the engine's errors as ExecutionError."""
    try:
        yield
    except EngineGoneError as gone:
        raise ExecutionError(FailureClass.LOST, f"the engine went away: {gone}") from None
    except EngineError as error:
        failure = FailureClass.LOST if is_shortage(error) else FailureClass.FAILURE
        if _KILLED_AT_START in error.message:
            failure = FailureClass.OOM
        raise ExecutionError(failure, error.message, exit_code=_exit_code(error)) from None


def _exit_code(error: EngineError) -> int | None:
    """The exit code that a shell would return for the engine's message: 127 not found, 126 not executable."""
    if "no such file or directory" in error.message or "not found" in error.message:
        return 127
    return 126 if "permission denied" in error.message else None
