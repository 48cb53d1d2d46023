"""The store of secrets: seals values before they are proposed, and opens them for those who may use them.

The log, the state and its copies have sealed values alone. A data key seals them, and the cluster key seals that.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core import codec, limits
from pistage.core.commands import DeleteSecret, ForgetGiven, KeepGiven, PutSecret, SealAnew, versions
from pistage.core.plans.secrets import SECRET_GIVEN, DataKey, SealedSecret, SecretRule
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import ClusterKey, wrong_key
from pistage.master.secrets.encryption import KEY_BYTES, seal, unseal
from pistage.master.state.database import Snapshot
from pistage.master.state.queries import secret_queries
from pistage.master.state.queries.restore_queries import counted_from
from pistage.value import Frozen

#: The purposes for which keys are derived from the cluster key.
_WRAPS: Final = "data keys"
_NAMES: Final = "names of given values"
_NO_RULE: Final = codec.to_json(SecretRule, SecretRule())

#: Seals a value; also gives the data key, if it is a new one.
Seal = Callable[[bytes], tuple[SealedSecret, DataKey | None]]


class StoredSecret(Frozen, kw_only=False):
    """A secret with its value, and the rule that says who may use it."""

    value: bytes
    rule: SecretRule


class SecretStore:
    """The secrets of the cluster. `keys` are the cluster keys of this master, the current one first.

    What only the `lost` ones open, which are fingerprints, stays as it is until it is set again or removed.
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
        self._lost = sorted(set(lost) - self._keys.keys())
        self._others_have = others_have  # whether every other master is known to have the key with this fingerprint
        self._opened: dict[str, bytes] = {}  # data keys by id
        self._changing = asyncio.Lock()  # so that a value is sealed with the newest key, for the next version

    @property
    def has_key(self) -> bool:
        """Whether this master can seal and open secrets."""
        return bool(self._keys)

    @property
    def is_shared(self) -> bool:
        """Whether every master is known to open what this one seals."""
        is_known = self._replica.command_version > versions.FIRST
        return is_known and bool(self._keys) and self._others_have(next(iter(self._keys)))

    async def refuse_foreign_key(self) -> None:
        """PistageError `usage` if the keys of this master do not open the secrets in its state. Having none is fine."""
        if self._keys:
            async with self._replica.reader.single() as snapshot:
                for row in await secret_queries.data_keys(snapshot):
                    if row["wrapped_by"] not in self._lost:
                        self._open_key(row)

    async def put(
        self,
        project: str,
        name: str,
        value: bytes | None,
        rule: Callable[[SecretRule], SecretRule],
        owner: str,
        *,
        is_renewal: bool = False,
    ) -> None:
        """Set a secret, on the leader. Without a `value` it keeps its own; `rule` changes its present rule.

        PistageError `conflict` without a key, `not_found` if a new secret has no value.
        """
        self.refuse_unless_ready()
        keeps_value = value is None and self._replica.command_version >= versions.GUARDED_CODE_SINCE
        async with self._changing:
            async with self._replica.reader.snapshot() as snapshot:
                known = (await secret_queries.sealed(snapshot, project, [name])).get(name)
                newest = await secret_queries.newest_data_key(snapshot)
                floor = await counted_from(snapshot)
                if value is None:
                    if known is None:
                        raise PistageError(Code.NOT_FOUND, f"no secret {name!r}", hint="a new one needs a value")
                    value = await self._value(snapshot, known, project, name)
            new_rule = rule(SecretRule() if known is None else codec.from_json(SecretRule, known["rule"]))
            sealed, new_key = self._next(known, floor, newest, project, name)(value)
            is_renewal = is_renewal and self._replica.command_version >= versions.PUSHES_SINCE
            await self._replica.propose(
                PutSecret(
                    owner=owner,
                    secret=sealed,
                    rule=new_rule,
                    new_key=new_key,
                    is_renewal=is_renewal,
                    keeps_value=keeps_value,
                )
            )

    async def delete(self, project: str, name: str, check: Callable[[SecretRule | None], None]) -> None:
        """Delete a secret, on the leader, unless `check` raises for its rule; None is one that cannot be read.

        PistageError `not_found`.
        """
        async with self._changing:
            async with self._replica.reader.single() as snapshot:
                known = (await secret_queries.sealed(snapshot, project, [name])).get(name)
            if known is not None:
                check(codec.from_json_or_none(SecretRule, known["rule"]))
            await self._replica.propose(DeleteSecret(project=project, name=name))

    async def keep_given(self, project: str, values: Mapping[str, str], owner: str) -> None:
        """Keep `values` under names that follow from them, on the leader. PistageError `conflict` without a key."""
        self.refuse_unless_ready(since=versions.SINCE[KeepGiven])
        async with self._changing:
            async with self._replica.reader.single() as snapshot:
                newest = await secret_queries.newest_data_key(snapshot)
            key_id, new_key = self._newest_key(newest)
            sealed = tuple(
                self._sealed(key_id, value.encode(), project, name, version=1) for name, value in values.items()
            )
            await self._replica.propose(KeepGiven(owner=owner, secrets=sealed, new_key=new_key))

    async def forget_given(self, names: tuple[tuple[str, str], ...], since: int) -> None:
        """Forget values by project and name unless they were given after that time, and never while one is sealed."""
        async with self._changing:
            await self._replica.propose(ForgetGiven(names=names, since=since))

    def name_given(self, value: str) -> str:
        """What follows from a value and from the cluster key, so that it can name the value and reveals nothing."""
        if not self._keys:
            raise self.missing_key()
        key = next(iter(self._keys.values())).derive(_NAMES)
        return hmac.new(key, value.encode(), hashlib.sha256).hexdigest()[:32]

    @asynccontextmanager
    async def sealing(self, project: str, name: str) -> AsyncIterator[Seal | None]:
        """Seals the next value of a secret, which the block proposes; None unless every master can open it."""
        if not self.is_shared:
            yield None
            return
        async with self._changing:
            async with self._replica.reader.snapshot() as snapshot:
                known = (await secret_queries.sealed(snapshot, project, [name])).get(name)
                newest = await secret_queries.newest_data_key(snapshot)
                floor = await counted_from(snapshot)
            yield self._next(known, floor, newest, project, name)

    def _next(self, known: Row | None, floor: int, newest: Row | None, project: str, name: str) -> Seal:
        """Seals the value after the `known` one, and above `floor`, with the `newest` data key or a first one."""
        version = max(0 if known is None else known["version"], floor) + 1

        def seal_next(value: bytes) -> tuple[SealedSecret, DataKey | None]:
            key_id, new_key = self._newest_key(newest)
            return self._sealed(key_id, value, project, name, version), new_key

        return seal_next

    async def rotate_key(self) -> int:
        """Seal all secrets anew with a new data key and the current cluster key, on the leader; returns how many."""
        self.refuse_unless_ready()
        if not self.is_shared:
            raise PistageError(
                Code.UNAVAILABLE,
                "not every master is known to have the first key of cluster_key_file",
                hint="copy the file to all of them, restart them, and check `pistage cluster status`",
            )
        async with self._changing:
            key, count = self._made_key(), 0
            new_key: DataKey | None = key
            while anew := await self._sealed_anew(key.id):
                await self._replica.propose(SealAnew(secrets=anew, new_key=new_key))
                new_key, count = None, count + len(anew)
            return count

    async def _sealed_anew(self, key_id: str) -> tuple[SealedSecret, ...]:
        """The next secrets that another data key seals, sealed with this one."""
        async with self._replica.reader.snapshot() as snapshot:
            rows = await secret_queries.sealed_by_others(snapshot, key_id, self._lost, limits.SECRETS_SEALED_AT_ONCE)
            return tuple(
                [
                    self._sealed(
                        key_id,
                        await self._value(snapshot, row, row["project"], row["name"]),
                        row["project"],
                        row["name"],
                        row["version"],
                    )
                    for row in rows
                ]
            )

    async def read(self, snapshot: Snapshot, project: str, name: str) -> StoredSecret | None:
        """A secret, None if there is none. PistageError `conflict` without a key."""
        return (await self.read_all(snapshot, project, (name,))).get(name)

    async def read_all(self, snapshot: Snapshot, project: str, names: Iterable[str]) -> dict[str, StoredSecret]:
        """Those of these secrets that there are, by name: one query for all of them."""
        found = {}
        for name, row in (await secret_queries.sealed(snapshot, project, names)).items():
            value = await self._value(snapshot, row, project, name)
            rule = SecretRule() if row["rule"] == _NO_RULE else codec.from_json(SecretRule, row["rule"])
            found[name] = StoredSecret(value, rule)
        return found

    def refuse_unless_ready(self, since: int = versions.FIRST + 1) -> None:
        """PistageError unless this master has a key, and every master knows secrets."""
        if not self._keys:
            raise self.missing_key()
        if self._replica.command_version < since:
            raise PistageError(
                Code.UNAVAILABLE,
                "secrets can be stored once every master has been upgraded",
                hint="`pistage cluster status` shows the version of each",
            )

    def missing_key(self) -> PistageError:
        """The error of a master without a cluster key."""
        return PistageError(
            Code.CONFLICT,
            "this master has no cluster key, which encrypts and decrypts secrets",
            hint="write one with `pistage cluster key FILE`, copy it to every master, name it in their"
            " cluster_key_file, and start them again",
        )

    # --- keys ----------------------------------------------------------------------------------------------------

    def _made_key(self) -> DataKey:
        wrapping = next(iter(self._keys.values()))
        key_id, key = wire.new_id(), os.urandom(KEY_BYTES)
        self._opened[key_id] = key
        wrapped = seal(wrapping.derive(_WRAPS), key, "data key", key_id)
        return DataKey(id=key_id, wrapped=wrapped, wrapped_by=wrapping.fingerprint)

    def _newest_key(self, newest: Row | None) -> tuple[str, DataKey | None]:
        """The id of the data key that seals, opened; and the key itself if it is a new one."""
        if newest is None or newest["wrapped_by"] in self._lost:
            made = self._made_key()
            return made.id, made
        self._open_key(newest)
        return newest["id"], None

    def _open_key(self, row: Row) -> bytes:
        key_id = str(row["id"])
        if key_id not in self._opened:
            self._opened[key_id] = open_data_key(self._keys, key_id, row["wrapped"], row["wrapped_by"])
        return self._opened[key_id]

    def _sealed(self, key_id: str, value: bytes, project: str, name: str, version: int) -> SealedSecret:
        sealed = seal(self._opened[key_id], value, project, name, version)
        return SealedSecret(project=project, name=name, version=version, data_key=key_id, sealed=sealed)

    async def _value(self, snapshot: Snapshot, row: Row, project: str, name: str) -> bytes:
        if not self._keys:
            raise self.missing_key()
        if row["data_key"] not in self._opened:
            key = await secret_queries.data_key(snapshot, row["data_key"])
            if key["wrapped_by"] in self._lost:
                raise _lost_secret(name, key["wrapped_by"])
            self._open_key(key)
        return unseal(self._opened[row["data_key"]], row["sealed"], project, name, row["version"])


def open_data_key(keys: dict[str, ClusterKey], key_id: str, wrapped: str, wrapped_by: str) -> bytes:
    """A data key, opened by one of the cluster keys. PistageError `usage` names the fingerprint that is needed."""
    if wrapped_by not in keys:
        raise wrong_key("the secrets of this cluster are encrypted with", wrapped_by, keys)
    return unseal(keys[wrapped_by].derive(_WRAPS), wrapped, "data key", key_id)


def _lost_secret(name: str, fingerprint: str) -> PistageError:
    is_given = name.startswith(SECRET_GIVEN)  # such a name follows from the value, and is not shown
    what = "a secret value of this run" if is_given else f"the secret {name!r}"
    hint = "submit it again, with that value" if is_given else "set it again"
    return PistageError(Code.CONFLICT, f"{what} was lost with the cluster key {fingerprint}", hint=hint)
