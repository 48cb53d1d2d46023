"""How a request to the API server fails."""

from __future__ import annotations


class KubernetesError(Exception):
    """The API server has refused a request. `reason` is its word for why, such as `AlreadyExists`."""

    def __init__(self, status: int, message: str, reason: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.reason = reason


class KubernetesGoneError(Exception):
    """The API server, or a container behind it, does not answer now. The request may have been carried out."""
