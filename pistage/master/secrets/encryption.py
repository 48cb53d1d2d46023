"""Authenticated encryption with AES-256-GCM (`seal` and `unseal`), which binds each ciphertext to its context."""

from __future__ import annotations

import base64
import os
from typing import Final

lazy from cryptography.exceptions import InvalidTag
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from pistage.core.codec import canonical_json
from pistage.errors import Code, PistageError

KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12


def seal(key: bytes, content: bytes, *about: str | int) -> str:
    """Encrypt `content` and return it as base64. Decryption requires the same `key` and associated data `about`."""
    nonce = os.urandom(_NONCE_BYTES)
    return base64.b64encode(nonce + AESGCM(key).encrypt(nonce, content, _associated_data(about))).decode()


def unseal(key: bytes, sealed: str, *about: str | int) -> bytes:
    """Decrypt a value that was encrypted with `seal`.

    `about` is the AES-GCM associated data. Raises PistageError `storage` if `key` or `about` differs from what was
    passed to `seal`, or if the value is corrupt.
    """
    try:
        packed = base64.b64decode(sealed, validate=True)
        return AESGCM(key).decrypt(packed[:_NONCE_BYTES], packed[_NONCE_BYTES:], _associated_data(about))
    except InvalidTag, ValueError:
        raise PistageError(
            Code.STORAGE, "a value cannot be decrypted: it is damaged, or was encrypted with another key"
        ) from None


def _associated_data(about: tuple[str | int, ...]) -> bytes:
    return canonical_json(about).encode()
