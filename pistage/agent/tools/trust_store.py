"""Converts a CA bundle into a Java key store, because Java reads neither PEM files nor SSL_CERT_FILE."""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
import struct
from contextlib import suppress
from typing import Final

#: Where conda-forge's releases of the JDK have their trust store, relative to the environment.
TRUST_STORES: Final = ("lib/jvm/lib/security/cacerts", "lib/security/cacerts", "jre/lib/security/cacerts")
_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]+)-----END CERTIFICATE-----")
_MAGIC: Final = 0xFEEDFEED
_VERSION: Final = 2
_TRUSTED_CERTIFICATE: Final = 2
#: The format starts its checksum with the password, which is the default of every JDK, and with this phrase.
_CHECKSUM_START: Final = "changeit".encode("utf-16-be") + b"Mighty Aphrodite"


def java_trust_store(bundle: bytes) -> bytes:
    """Return the certificates of a PEM bundle in the format JKS, which every JDK reads and `keytool` can add to."""
    certificates: dict[bytes, None] = {}
    for text in _CERTIFICATE.findall(bundle):
        with suppress(binascii.Error):
            certificates[base64.b64decode(text)] = None
    store = bytearray(struct.pack(">III", _MAGIC, _VERSION, len(certificates)))
    for number, certificate in enumerate(certificates):
        store += struct.pack(">I", _TRUSTED_CERTIFICATE) + _text(f"pistage-{number}")
        store += struct.pack(">Q", 0) + _text("X.509")  # the time of its creation, and its type
        store += struct.pack(">I", len(certificate)) + certificate
    return bytes(store) + hashlib.sha1(_CHECKSUM_START + store, usedforsecurity=False).digest()


def _text(text: str) -> bytes:
    return struct.pack(">H", len(text)) + text.encode("ascii")
