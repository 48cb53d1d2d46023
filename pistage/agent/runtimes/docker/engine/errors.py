"""Exceptions for a container engine that rejects a call or is unreachable."""

from __future__ import annotations


class EngineGoneError(Exception):
    """The container engine is unreachable, or stopped responding during a call."""


class ChannelError(EngineGoneError):
    """The channel to a container's supervisor has ended, or could not start a subcommand."""


class EngineError(Exception):
    """The container engine rejected a call. `message` is the engine's own error message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message.strip()
