"""How a request to the API server fails."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

_PASSING: Final = ("exceeded quota", "status unknown for quota", "error looking up service account")


class KubernetesError(Exception):
    """The API server has refused a request. `reason` is its word for why, such as `AlreadyExists`."""

    def __init__(self, status: int, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.reason = reason

    @property
    def is_passing(self) -> bool:
        """Whether the same request may be accepted later."""
        return self.status == HTTPStatus.UNAUTHORIZED or any(part in self.message for part in _PASSING)


class KubernetesGoneError(Exception):
    """The API server, or a container behind it, does not answer now. The request may have been carried out."""
