"""Exceptions for failed requests to the Kubernetes API server."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

#: Parts of the messages of temporary errors: a quota is full or not yet computed, or a service account is missing.
_PASSING: Final = ("exceeded quota", "status unknown for quota", "error looking up service account")


class KubernetesError(Exception):
    """The API server rejected a request. `reason` is the Kubernetes reason code, such as `AlreadyExists`."""

    def __init__(self, status: int, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.reason = reason

    @property
    def is_passing(self) -> bool:
        """Return whether the error is temporary, so that the same request may succeed later."""
        return self.status == HTTPStatus.UNAUTHORIZED or any(part in self.message for part in _PASSING)


class KubernetesGoneError(Exception):
    """The API server, or a container behind it, is temporarily unreachable. The request may have been executed."""
