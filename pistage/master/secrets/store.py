"""The secret store: encrypts values before they are proposed, and decrypts them for authorized callers.

The Raft log, the state and its copies contain only ciphertext. This is envelope encryption: a data key encrypts the
values, and the cluster key encrypts the data key.

In identifiers, to "seal" is to encrypt a value, to "wrap" is to encrypt a data key, and to "open" is to decrypt one. A
"given" value is a secret that was submitted with a run.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core import codec, limits
from pistage.core.commands import DeleteSecret, ForgetGiven, KeepGiven, PutSecret, SealAnew, versions
from pistage.core.plans.secrets import (
    SECRET_GIVEN,
    SECRET_OF_REGISTRY,
    DataKey,
    SealedSecret,
    SecretRule,
    name_of_value,
)
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import ClusterKey, wrong_key
from pistage.master.secrets.encryption import KEY_BYTES, seal, unseal
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import create_only_queries, secret_queries
from pistage.master.state.queries.restore_queries import counted_from
from pistage.value import Frozen

#: The purposes for which keys are derived from the cluster key.
_FOR_DATA_KEYS: Final = "data keys"
_FOR_GIVEN_NAMES: Final = "names of given values"
_NO_RULE: Final = codec.to_json(SecretRule, SecretRule())
_SECRETS_SINCE: Final = versions.FIRST + 1  # the first version of the Raft command format that has secrets

#: Encrypts a value. It also returns the data key if a new one was created, which must be proposed with the value.
Seal = Callable[[bytes], tuple[SealedSecret, DataKey | None]]


class StoredSecret(Frozen, kw_only=False):
    """A decrypted secret, with the rule that restricts its use."""

    value: bytes
    rule: SecretRule


class _UpdateBasis(Frozen):
    """What the state holds that decides how the next version of a secret is encrypted."""

    current: Row | None  # the secret's row, or None if it is new
    newest_data_key: Row | None
    version_floor: int  # after a restore from backup, versions continue above this number

    @property
    def next_version(self) -> int:
        current_version = 0 if self.current is None else self.current["version"]
        return max(current_version, self.version_floor) + 1


class SecretStore:
    """Stores and reads the cluster's encrypted secrets. `keys` are this master's cluster keys, the current one first.

    `lost` contains the fingerprints of lost cluster keys. A secret that only such a key can decrypt is left untouched
    until it is set again or removed.
    """

    def __init__(
        self,
        replica: Replica,
        keys: Sequence[ClusterKey],
        others_have: Callable[[str], bool] = lambda fingerprint: True,
        *,
        lost: Iterable[str] = (),
    ) -> None:
        self._replica = replica
        self._keys = {key.fingerprint: key for key in keys}
        self._lost_fingerprints = sorted(set(lost) - self._keys.keys())
        self._others_have = others_have  # whether all other masters are known to have the key with a fingerprint
        self._decrypted_data_keys: dict[str, bytes] = {}  # by id
        self._write_lock = asyncio.Lock()  # ensures that a value gets the newest key and the next version

    @property
    def has_key(self) -> bool:
        """Return whether this master has a cluster key, and so can encrypt and decrypt secrets."""
        return bool(self._keys)

    @property
    def is_shared(self) -> bool:
        """Return whether every master is known to have the current cluster key, and so can decrypt the secrets that
        this master encrypts.
        """
        supports_secrets = self._replica.command_version >= _SECRETS_SINCE
        if not supports_secrets or not self._keys:
            return False
        return self._others_have(self._current_cluster_key.fingerprint)

    async def refuse_foreign_key(self) -> None:
        """Raise PistageError `usage` if this master's keys cannot decrypt the stored secrets.

        Having no key is allowed.
        """
        if self._keys:
            async with self._replica.reader.single() as snapshot:
                for row in await secret_queries.data_keys(snapshot):
                    if row["wrapped_by"] not in self._lost_fingerprints:
                        self._open_data_key(row)

    async def put(
        self,
        project: str,
        name: str,
        value: bytes | None,
        rule: Callable[[SecretRule], SecretRule],
        owner: str,
        *,
        is_renewal: bool = False,
        create_key: str = "",
    ) -> None:
        """Create or update a secret. Call this on the leader.

        If `value` is None, the existing value is retained. The callback `rule` receives the secret's current access
        rule and returns the new access rule.

        A repository or branch loses access to the secret if its name may have been reused, for example after the branch
        was deleted. `is_renewal` restores that access.

        If `create_key` is not empty, the secret may only be created, not replaced. The key also identifies the request,
        so that a retry of a successful request does nothing.

        Raises PistageError `conflict` if this master has no cluster key, or if a request with a `create_key` would
        replace the secret. Raises `not_found` if a new secret has no value.
        """
        self.refuse_unless_ready()
        # Each check of `command_version` below leaves a field at its default while some master is too old to read it.
        keeps_value = value is None and self._replica.command_version >= versions.GUARDED_CODE_SINCE
        async with self._write_lock:
            async with self._replica.reader.snapshot() as snapshot:
                basis = await _load_update_basis(snapshot, project, name)
                current = basis.current
                if create_key and await create_only_queries.has_created(snapshot, create_key):
                    return  # this is a retry of a request that has succeeded
                if create_key and current is not None:
                    raise _already_exists_error(name)
                if value is None:
                    if current is None:
                        raise PistageError(Code.NOT_FOUND, f"no secret {name!r}", hint="give a value to create it")
                    value = await self._decrypt(snapshot, current, project, name)
            new_rule = rule(SecretRule() if current is None else codec.from_json(SecretRule, current["rule"]))
            sealed, new_key = self._seal_next_version(basis, project, name, value)
            command = PutSecret(
                owner=owner,
                secret=sealed,
                rule=new_rule,
                new_key=new_key,
                is_renewal=is_renewal and self._replica.command_version >= versions.PUSHES_SINCE,
                keeps_value=keeps_value,
                # Even without this field, the command cannot replace a secret that was created meanwhile: it is
                # rejected because the version in `sealed` is then no longer the next one.
                create_key=create_key if self._replica.command_version >= versions.REPOSITORY_VALUES_SINCE else "",
            )
            await self._replica.propose(command)

    async def delete(self, project: str, name: str, check: Callable[[SecretRule | None], None]) -> None:
        """Delete a secret. Call this on the leader.

        The callback `check` can raise an error to prevent the deletion. It receives the secret's access rule, or None
        if that rule is unreadable.

        Raises PistageError `not_found` if the secret does not exist.
        """
        async with self._write_lock:
            async with self._replica.reader.single() as snapshot:
                current = (await secret_queries.sealed(snapshot, project, [name])).get(name)
            if current is not None:
                check(codec.from_json_or_none(SecretRule, current["rule"]))
            await self._replica.propose(DeleteSecret(project=project, name=name))

    async def keep_given(self, project: str, values: Mapping[str, str], owner: str) -> None:
        """Encrypt and store secret values that were submitted with a run. Call this on the leader.

        `values` maps storage names, which come from `name_given`, to the values. Raises PistageError `conflict` if this
        master has no cluster key.
        """
        self.refuse_unless_ready(since=versions.SINCE[KeepGiven])
        async with self._write_lock:
            async with self._replica.reader.single() as snapshot:
                newest = await secret_queries.newest_data_key(snapshot)
            key_id, new_key = self._choose_data_key(newest)
            sealed = tuple(
                self._seal_value(key_id, value.encode(), project, name, version=1) for name, value in values.items()
            )
            await self._replica.propose(KeepGiven(owner=owner, secrets=sealed, new_key=new_key))

    async def forget_given(self, names: tuple[tuple[str, str], ...], since: int) -> None:
        """Delete secret values that were submitted with runs, identified by `(project, name)` pairs.

        A value that was submitted after the time `since` is retained. The deletion never runs concurrently with the
        encryption of a value.
        """
        async with self._write_lock:
            await self._replica.propose(ForgetGiven(names=names, since=since))

    def name_given(self, value: str) -> str:
        """Return the name under which to store a secret value that was submitted with a run.

        The name is an HMAC of the value, keyed from the cluster key, so it reveals nothing about the value.
        """
        if not self._keys:
            raise self.missing_key()
        key = self._current_cluster_key.derive(_FOR_GIVEN_NAMES)
        return hmac.new(key, value.encode(), hashlib.sha256).hexdigest()[:32]

    @asynccontextmanager
    async def sealing(self, project: str, name: str) -> AsyncIterator[Seal | None]:
        """Yield a function that encrypts a value as the next version of the secret `name`.

        The caller must propose the encrypted value through Raft before leaving the `async with` statement.

        If some master might lack the cluster key, and so could not decrypt the value, None is yielded instead of a
        function.
        """
        if not self.is_shared:
            yield None
            return
        async with self._write_lock:
            async with self._replica.reader.snapshot() as snapshot:
                basis = await _load_update_basis(snapshot, project, name)
            yield partial(self._seal_next_version, basis, project, name)

    async def rotate_key(self) -> int:
        """Re-encrypt all secrets with a newly generated key, and return how many were re-encrypted.

        The new key is itself encrypted with the current cluster key. Call this on the leader.
        """
        self.refuse_unless_ready()
        if not self.is_shared:
            raise PistageError(
                Code.UNAVAILABLE,
                "not every master is known to have the first key of cluster_key_file",
                hint="copy the file to all of them, restart them, and check `pistage cluster status`",
            )
        async with self._write_lock:
            key = self._create_data_key()
            count = 0
            new_key: DataKey | None = key
            while batch := await self._reencrypt_batch(key.id):
                await self._replica.propose(SealAnew(secrets=batch, new_key=new_key))
                new_key = None  # only the first command stores the key
                count += len(batch)
            return count

    async def read(self, snapshot: Snapshot, project: str, name: str) -> StoredSecret | None:
        """Return a decrypted secret, or None if it does not exist.

        Raises PistageError `conflict` without a cluster key.
        """
        return (await self.read_all(snapshot, project, (name,))).get(name)

    async def read_all(
        self, snapshot: Snapshot, project: str, names: Iterable[str], task: Row | None = None
    ) -> dict[str, StoredSecret]:
        """Return the existing secrets among `names`, decrypted and keyed by name.

        A secret can have several values. If `task` is given, the value that applies to that task is returned.
        """
        found = {}
        for name, row in (await secret_queries.sealed(snapshot, project, names, task)).items():
            value = await self._decrypt(snapshot, row, project, row["name"])
            rule = SecretRule() if row["rule"] == _NO_RULE else codec.from_json(SecretRule, row["rule"])
            found[name] = StoredSecret(value, rule)
        return found

    def refuse_unless_ready(self, since: int = versions.FIRST + 1) -> None:
        """Raise PistageError if the cluster cannot store secrets yet.

        This master must have a cluster key, and all masters must support version `since` of the Raft command format.
        The default is the version that introduced secrets.
        """
        if not self._keys:
            raise self.missing_key()
        if self._replica.command_version < since:
            raise PistageError(
                Code.UNAVAILABLE,
                "secrets can be stored once every master has been upgraded",
                hint="`pistage cluster status` shows the version of each",
            )

    def missing_key(self) -> PistageError:
        """Build the error for a master that has no cluster key."""
        return PistageError(
            Code.CONFLICT,
            "this master has no cluster key, which encrypts and decrypts secrets",
            hint="write one with `pistage cluster key FILE`, copy it to every master, name it in their"
            " cluster_key_file, and start them again",
        )

    # --- values --------------------------------------------------------------------------------------------------

    def _seal_next_version(
        self, basis: _UpdateBasis, project: str, name: str, value: bytes
    ) -> tuple[SealedSecret, DataKey | None]:
        """Encrypt a value as the next version of a secret. Also return the data key if it is new and must be stored."""
        key_id, new_key = self._choose_data_key(basis.newest_data_key)
        return self._seal_value(key_id, value, project, name, basis.next_version), new_key

    async def _reencrypt_batch(self, key_id: str) -> tuple[SealedSecret, ...]:
        """Re-encrypt a batch of secrets with the data key `key_id`.

        Only secrets that do not use that key yet are selected.
        """
        async with self._replica.reader.snapshot() as snapshot:
            rows = await secret_queries.secrets_to_reencrypt(
                snapshot, key_id, self._lost_fingerprints, limits.SECRETS_SEALED_AT_ONCE
            )
            reencrypted = []
            for row in rows:
                value = await self._decrypt(snapshot, row, row["project"], row["name"])
                reencrypted.append(self._seal_value(key_id, value, row["project"], row["name"], row["version"]))
            return tuple(reencrypted)

    def _seal_value(self, key_id: str, value: bytes, project: str, name: str, version: int) -> SealedSecret:
        """Encrypt a value with the data key `key_id`, which must already be in `_decrypted_data_keys`.

        The project, name and version are associated data: decryption fails unless it is given the same ones.
        """
        sealed = seal(self._decrypted_data_keys[key_id], value, project, name, version)
        return SealedSecret(project=project, name=name, version=version, data_key=key_id, sealed=sealed)

    async def _decrypt(self, snapshot: Snapshot, row: Row, project: str, name: str) -> bytes:
        if not self._keys:
            raise self.missing_key()
        if row["data_key"] not in self._decrypted_data_keys:
            key = await secret_queries.data_key(snapshot, row["data_key"])
            if key["wrapped_by"] in self._lost_fingerprints:
                raise _lost_secret_error(name, key["wrapped_by"])
            self._open_data_key(key)
        return unseal(self._decrypted_data_keys[row["data_key"]], row["sealed"], project, name, row["version"])

    # --- keys ----------------------------------------------------------------------------------------------------

    @property
    def _current_cluster_key(self) -> ClusterKey:
        """Return the cluster key that is used for encrypting. This master must have a key."""
        return next(iter(self._keys.values()))

    def _create_data_key(self) -> DataKey:
        cluster_key = self._current_cluster_key
        key_id = wire.new_id()
        key = os.urandom(KEY_BYTES)
        self._decrypted_data_keys[key_id] = key
        wrapped = seal(cluster_key.derive(_FOR_DATA_KEYS), key, "data key", key_id)
        return DataKey(id=key_id, wrapped=wrapped, wrapped_by=cluster_key.fingerprint)

    def _choose_data_key(self, newest: Row | None) -> tuple[str, DataKey | None]:
        """Choose the key with which to encrypt new secret values, and create a key if none is usable.

        `newest` is the database row of the latest such key. Returns the chosen key's id, and the record to store if the
        key is new, otherwise None. The key is also decrypted and cached.
        """
        if newest is None or newest["wrapped_by"] in self._lost_fingerprints:
            new_key = self._create_data_key()
            return new_key.id, new_key
        self._open_data_key(newest)
        return newest["id"], None

    def _open_data_key(self, row: Row) -> bytes:
        key_id = str(row["id"])
        if key_id not in self._decrypted_data_keys:
            self._decrypted_data_keys[key_id] = open_data_key(self._keys, key_id, row["wrapped"], row["wrapped_by"])
        return self._decrypted_data_keys[key_id]


def open_data_key(keys: dict[str, ClusterKey], key_id: str, wrapped: str, wrapped_by: str) -> bytes:
    """Decrypt a data key, the key with which secrets are encrypted, using the cluster key whose fingerprint is
    `wrapped_by`.

    Raises PistageError `usage`, naming that fingerprint, if that cluster key is not in `keys`.
    """
    if wrapped_by not in keys:
        raise wrong_key("the secrets of this cluster are encrypted with", wrapped_by, keys)
    return unseal(keys[wrapped_by].derive(_FOR_DATA_KEYS), wrapped, "data key", key_id)


async def _load_update_basis(snapshot: Snapshot, project: str, name: str) -> _UpdateBasis:
    return _UpdateBasis(
        current=(await secret_queries.sealed(snapshot, project, [name])).get(name),
        newest_data_key=await secret_queries.newest_data_key(snapshot),
        version_floor=await counted_from(snapshot),
    )


def _already_exists_error(key: str) -> PistageError:
    what = f"the secret {name_of_value(key)!r}"
    if key.startswith(SECRET_OF_REGISTRY):
        what = f"a login for {key.removeprefix(SECRET_OF_REGISTRY)}"
    return PistageError(Code.CONFLICT, f"{what} already exists, and was not changed", hint="edit it instead")


def _lost_secret_error(name: str, fingerprint: str) -> PistageError:
    is_given = name.startswith(SECRET_GIVEN)  # such a name is derived from the value, so it is not displayed
    what = "a secret value of this run" if is_given else f"the secret {name_of_value(name)!r}"
    hint = "submit it again, with that value" if is_given else "set it again"
    return PistageError(Code.CONFLICT, f"{what} was lost with the cluster key {fingerprint}", hint=hint)
