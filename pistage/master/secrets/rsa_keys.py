"""RSA keys for identity tokens.

An RSA key cannot be derived from the cluster key, so the leader generates one and stores it encrypted. There is one per
cluster key. It is rotated with that key, and is neither used nor published once that key is removed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, cast

lazy from cryptography.hazmat.primitives import serialization as s
lazy from cryptography.hazmat.primitives.asymmetric import rsa
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

from pistage.core.commands import PutSecret
from pistage.core.plans.secrets import SECRET_OF_ISSUER, SecretRule
from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.store import SecretStore

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

log = logging.getLogger(__name__)

_BITS: Final = 2048  # required by RFC 7518, section 3.3, and accepted by every cloud
_PROJECT: Final = "default"
_OWNER: Final = "pistage"
_LOOK_EVERY_S: Final = 1.0


class RsaKeys:
    """Provides the RSA keys with which the masters sign identity tokens (OIDC) for steps.

    There is one RSA key for each cluster key. The leader generates it, and every master loads it from the replicated
    state. Run `serve` on every master.
    """

    def __init__(self, replica: Replica, store: SecretStore, cluster_keys: Sequence[ClusterKey]) -> None:
        self._replica = replica
        self._store = store
        # The RSA keys by the name of the secret that stores them, the current one first. None means not loaded yet.
        self._keys: dict[str, RSAPrivateKey | None] = {SECRET_OF_ISSUER + key.fingerprint: None for key in cluster_keys}
        self._loading = asyncio.Lock()

    @property
    def loaded(self) -> list[RSAPrivateKey]:
        """Return the RSA keys for identity tokens that this master has loaded so far.

        The RSA key that belongs to the current cluster key comes first.
        """
        return [key for key in self._keys.values() if key is not None]

    async def serve(self) -> None:
        """Load the current RSA key for signing identity tokens, retrying until the key is available."""
        while not await self.load():  # noqa: ASYNC110 - it depends on the leader, the state and the other masters
            await asyncio.sleep(_LOOK_EVERY_S)

    async def load(self) -> bool:
        """Load the RSA keys for identity tokens from the state, and return whether the current key is loaded.

        If the current key does not exist yet and this master is the leader, the key is generated first.
        """
        current = next(iter(self._keys), None)
        if current is None:  # this master has no cluster key, so there is nothing to load
            return True
        async with self._loading:
            try:
                await self._read()
                if self._keys[current] is None and self._replica.is_leading and self._store.is_shared:
                    await self._make(current)
                    await self._read()
            except PistageError as error:
                log.debug("loading the RSA key for identity tokens failed; will retry: %s", error)
        return self._keys[current] is not None

    async def _read(self) -> None:
        missing = [name for name, key in self._keys.items() if key is None]
        async with self._replica.reader.snapshot() as snapshot:
            found = await self._store.read_all(snapshot, _PROJECT, missing)
        for name, secret in found.items():
            self._keys[name] = await asyncio.to_thread(_parsed, secret.value)

    async def _make(self, name: str) -> None:
        """Generate an RSA key, and store it encrypted as the secret `name`."""
        made = await asyncio.to_thread(_generated)
        async with self._store.sealing(_PROJECT, name) as seal:
            if seal is None:  # some master may lack the cluster key, and could not decrypt the secret
                return
            sealed, new_key = seal(made)
            # Store only a first version. If the version is higher, another leader has stored a key already. That key
            # must stay, because cloud providers may have fetched it.
            if sealed.version == 1:
                await self._replica.propose(PutSecret(owner=_OWNER, secret=sealed, rule=SecretRule(), new_key=new_key))


def _generated() -> bytes:
    key = rsa.generate_private_key(public_exponent=65537, key_size=_BITS)
    return key.private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.NoEncryption())


def _parsed(pem: bytes) -> RSAPrivateKey:
    return cast("RSAPrivateKey", load_pem_private_key(pem, password=None))
