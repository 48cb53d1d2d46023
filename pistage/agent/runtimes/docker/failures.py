"""Translates container engine errors into attempt failures (`ExecutionError`)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import is_shortage
from pistage.core.plans.plan import FailureClass

#: Appears in the engine's error message when the memory limit is too low for a container to start.
_KILLED_AT_START = "OOM-killed"


class EngineExecutionError(ExecutionError):
    """The engine refused a request or became unreachable."""


@contextmanager
def translated_errors() -> Iterator[None]:
    """Re-raise engine errors as `ExecutionError` with the matching failure class."""
    try:
        yield
    except ChannelError as error:
        raise EngineExecutionError(FailureClass.LOST, f"its container became unreachable: {error}") from None
    except EngineGoneError as gone:
        raise EngineExecutionError(FailureClass.LOST, f"the engine became unreachable: {gone}") from None
    except EngineError as error:
        failure = FailureClass.LOST if is_shortage(error) else FailureClass.FAILURE
        if _KILLED_AT_START in error.message:
            failure = FailureClass.OOM
        raise EngineExecutionError(failure, error.message, exit_code=_exit_code(error)) from None


def is_removed(state: Mapping[str, Any]) -> bool:
    """Return whether a container is gone or being removed, given its `State`, which is empty if it is gone."""
    return not state or state.get("Status") in {"stopping", "removing", "dead"}  # Podman stops it first


def removed_externally() -> ExecutionError:
    """Build the error for a container that is gone although Pistage has not removed it."""
    return ExecutionError(FailureClass.LOST, "its container was removed by something other than Pistage")


def _exit_code(error: EngineError) -> int | None:
    """Return the exit code that a shell would use for the engine's error: 127 (not found) or 126 (not executable)."""
    message = error.message.lower()  # crun capitalizes the names of errors, and runc does not
    if "no such file or directory" in message or "not found" in message:
        return 127
    return 126 if "permission denied" in message else None
