"""Remembers which credentials have pulled which image, so that they may use its cached copy without pulling again.

The grants are kept only in memory. On disk, their hashes would allow offline guessing of the passwords.
"""

from __future__ import annotations

import hashlib
from typing import Final

from pistage.agent.runtimes.common.registry.documents import ImageContents
from pistage.agent.runtimes.common.registry.references import ImageReference
from pistage.core.plans.plan import RegistryAuth

_GRANTS_MAX: Final = 4096  # beyond this, the oldest is dropped and its credentials are checked again


class PullGrants:
    """The pairs of an image and credentials for which a pull has succeeded since the agent started."""

    def __init__(self) -> None:
        self._hashes: dict[bytes, None] = {}  # a set in order of age

    def add(self, reference: ImageReference, contents: ImageContents, auth: RegistryAuth | None) -> None:
        self._hashes[_hash_of(reference, contents, auth)] = None
        if len(self._hashes) > _GRANTS_MAX:
            oldest = next(iter(self._hashes))
            del self._hashes[oldest]

    def has(self, reference: ImageReference, contents: ImageContents, auth: RegistryAuth | None) -> bool:
        return _hash_of(reference, contents, auth) in self._hashes


def _hash_of(reference: ImageReference, contents: ImageContents, auth: RegistryAuth | None) -> bytes:
    repository = (reference.registry, reference.repository)
    credentials = auth and (auth.username, auth.password)
    return hashlib.sha256(repr((repository, contents.id, credentials)).encode()).digest()
