"""Compatibility shim for the error with which release 0.5.0 reported an incomplete list of merges."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core.repositories.pushes import Push
from pistage.errors import Code, PistageError


class IncompleteMergesError(PistageError):
    """The Git provider listed a merged pull request without its commit. `pushes` are those of the other merges."""

    def __init__(self, url: str, pushes: Sequence[Push]) -> None:
        super().__init__(Code.UNAVAILABLE, f"{url} lists a merged pull request without its merge_commit_sha")
        self.pushes = pushes
