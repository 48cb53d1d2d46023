"""RSA keys for identity tokens. No such key can follow from the cluster key, so the leader makes one and seals it.

There is one for each cluster key: it is replaced with that, and is no longer used or published once that is gone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, cast

from pistage.core.commands import PutSecret
from pistage.core.plans.secrets import SECRET_OF_ISSUER, SecretRule
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.store import SecretStore

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

log = logging.getLogger(__name__)

_BITS: Final = 2048  # what RFC 7518, section 3.3, asks for, and every cloud takes
_PROJECT: Final = "default"
_OWNER: Final = "pistage"
_LOOK_EVERY_S: Final = 1.0


class RsaKeys:
    """The keys that belong to these cluster keys. Run `serve` on every master."""

    def __init__(self, replica: Replica, store: SecretStore, cluster_keys: Sequence[ClusterKey]) -> None:
        self._replica, self._store = replica, store
        self._keys: dict[str, RSAPrivateKey | None] = {SECRET_OF_ISSUER + key.fingerprint: None for key in cluster_keys}
        self._loading = asyncio.Lock()

    @property
    def loaded(self) -> list[RSAPrivateKey]:
        """Those that this master has, the one of the current cluster key first."""
        return [key for key in self._keys.values() if key is not None]

    async def serve(self) -> None:
        """Return once this master has the key of the current cluster key."""
        while not await self.load():  # noqa: ASYNC110 - it depends on the leader, the state and the other masters
            await asyncio.sleep(_LOOK_EVERY_S)

    async def load(self) -> bool:
        """Read the keys from the state; the leader makes the current one if need be. False while that is missing."""
        current = next(iter(self._keys), None)
        if current is None:
            return True
        async with self._loading:
            try:
                await self._read()
                if self._keys[current] is None and self._replica.is_leading and self._store.is_shared:
                    await self._make(current)
                    await self._read()
            except PistageError as error:
                log.debug("the RSA key for identity tokens is loaded later: %s", error)
        return self._keys[current] is not None

    async def _read(self) -> None:
        missing = [name for name, key in self._keys.items() if key is None]
        async with self._replica.reader.snapshot() as snapshot:
            found = await self._store.read_all(snapshot, _PROJECT, missing)
        for name, secret in found.items():
            self._keys[name] = await asyncio.to_thread(_parsed, secret.value)

    async def _make(self, name: str) -> None:
        made = await asyncio.to_thread(_generated)
        async with self._store.sealing(_PROJECT, name) as seal:
            if seal is None:
                return
            sealed, new_key = seal(made)
            if sealed.version == 1:  # else another leader was first, and its key may be known to clouds
                await self._replica.propose(PutSecret(owner=_OWNER, secret=sealed, rule=SecretRule(), new_key=new_key))


def _generated() -> bytes:
    from cryptography.hazmat.primitives import serialization as s  # noqa: PLC0415 - takes long to import
    from cryptography.hazmat.primitives.asymmetric import rsa  # noqa: PLC0415

    key = rsa.generate_private_key(public_exponent=65537, key_size=_BITS)
    return key.private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.NoEncryption())


def _parsed(pem: bytes) -> RSAPrivateKey:
    from cryptography.hazmat.primitives.serialization import load_pem_private_key  # noqa: PLC0415

    return cast("RSAPrivateKey", load_pem_private_key(pem, password=None))
