"""Tests of storing encrypted secrets in the masters' replicated state machine: versions, limits and encryption keys.

A data key encrypts secrets, and exists exactly while a secret uses it.
"""

from collections.abc import Iterator
from random import Random

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.plans.secrets import DataKey, SealedSecret, SecretRule
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.db.close()


def key(name: str) -> DataKey:
    return DataKey(id=name, wrapped="…", wrapped_by="f")


def sealed(name: str, version: int, by: str) -> SealedSecret:
    return SealedSecret(project="default", name=name, version=version, data_key=by, sealed=f"{name}{version}{by}")


def put(name: str, version: int, by: str, new_key: DataKey | None = None) -> c.PutSecret:
    return c.PutSecret(owner="ada", secret=sealed(name, version, by), rule=SecretRule(), new_key=new_key)


def test_secret_update_must_be_based_on_the_current_version(cluster: Cluster) -> None:
    assert cluster.apply(put("a", 1, "k1", key("k1"))).error is None
    assert cluster.apply(put("a", 2, "k1")).error is None
    for stale in (put("a", 2, "k1"), put("a", 4, "k1"), put("b", 2, "k1")):
        refusal = cluster.apply(stale).error
        assert refusal is not None
        assert refusal.code is Code.CONFLICT


def test_secret_encrypted_with_an_unknown_key_is_rejected(cluster: Cluster) -> None:
    assert cluster.apply(put("a", 1, "k1", key("k1"))).error is None
    refusal = cluster.apply(put("b", 1, "k2")).error
    assert refusal is not None
    assert refusal.code is Code.CONFLICT


def test_reencryption_does_not_restore_an_old_value(cluster: Cluster) -> None:
    cluster.apply(put("a", 1, "k1", key("k1")))
    cluster.apply(put("a", 2, "k1"))
    cluster.apply(c.SealAnew(secrets=(sealed("a", 1, "k2"),), new_key=key("k2")))
    assert cluster.db.execute("SELECT version, data_key, sealed FROM secret").fetchall() == [(2, "k1", "a2k1")]


def test_the_number_of_secrets_is_limited(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SECRETS_MAX", 1)
    assert cluster.apply(put("a", 1, "k1", key("k1"))).error is None
    assert cluster.apply(put("a", 2, "k1")).error is None
    assert cluster.apply(put("b", 1, "k1")).error is not None


@pytest.mark.parametrize("seed", range(20))
def test_data_key_exists_exactly_while_a_secret_uses_it(cluster: Cluster, seed: int) -> None:
    rng, made = Random(seed), 0
    for _ in range(200):
        versions = dict(cluster.db.execute("SELECT name, version FROM secret ORDER BY name").fetchall())
        keys = [one for (one,) in cluster.db.execute("SELECT id FROM data_key ORDER BY id")]
        name = rng.choice("abcdefgh")
        fresh = None
        if not keys or rng.random() < 0.2:
            made += 1
            fresh = key(f"k{made:03}")
        by = fresh.id if fresh else rng.choice(keys)
        match rng.randrange(3):
            case 0:
                cluster.apply(put(name, versions.get(name, 0) + rng.choice([1, 1, 1, 0]), by, fresh))
            case 1:
                cluster.apply(c.DeleteSecret(project="default", name=name))
            case _:
                some = rng.sample(sorted(versions), k=rng.randint(0, len(versions)))
                anew = tuple(sealed(one, versions[one], by) for one in some)
                cluster.apply(c.SealAnew(secrets=anew, new_key=fresh))
        there = {one for (one,) in cluster.db.execute("SELECT id FROM data_key")}
        assert there == {one for (one,) in cluster.db.execute("SELECT data_key FROM secret")}
