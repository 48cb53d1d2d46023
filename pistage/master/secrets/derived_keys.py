"""Derives private signing keys from the cluster key, so that every master has the same ones."""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from pistage.master.secrets.cluster_key import ClusterKey

_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # the order of the P-256 curve


def signing_key(key: ClusterKey, purpose: str) -> ec.EllipticCurvePrivateKey:
    """Derive the P-256 private key for `purpose`."""
    # Reducing 48 bytes to a 32-byte number makes the modulo bias negligible.
    secret = int.from_bytes(key.derive(purpose, 48), "big") % (_ORDER - 1) + 1
    return ec.derive_private_key(secret, ec.SECP256R1())
