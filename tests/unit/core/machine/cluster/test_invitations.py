"""Tests of registering agents with join tokens, in the masters' replicated state machine.

An agent exchanges a join token ("invitation" in identifiers) for its own credential. Alternatively, it can use the
shared cluster token.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.commands import versions
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.db.close()


def invite(cluster: Cluster, digest: str = "i1", agents: int = 1) -> machine.Outcome:
    return cluster.apply(c.InviteAgents(at=cluster.now, digest=digest, owner="o", age_ms=1_000, agents_max=agents))


def admit(cluster: Cluster, digest: str, invitation: str = "i1") -> Code | None:
    error = cluster.apply(
        c.AdmitAgent(at=cluster.now, invitation=invitation, digest=digest, agent_id=f"of {digest}")
    ).error
    return None if error is None else error.code


def test_join_token_admits_at_most_its_number_of_agents(cluster: Cluster) -> None:
    assert invite(cluster, agents=2).value == {"ends_at": cluster.now + 1_000}
    assert [admit(cluster, digest) for digest in ("a", "a", "b", "a", "c")] == [None] * 4 + [Code.UNAUTHENTICATED]


def test_unknown_or_expired_join_token_is_rejected(cluster: Cluster) -> None:
    invite(cluster)
    assert admit(cluster, "a", "i9") is Code.UNAUTHENTICATED
    cluster.now += 1_000
    assert admit(cluster, "a") is Code.UNAUTHENTICATED


def test_rejection_keeps_the_wording_that_older_masters_compare(cluster: Cluster) -> None:
    error = cluster.apply(c.AdmitAgent(at=cluster.now, invitation="i1", digest="a", agent_id="a")).error
    assert error is not None and error.message == "this line of `pistage agent token` was used already, or is too old"


def test_revoked_agent_cannot_reuse_its_join_token(cluster: Cluster) -> None:
    invite(cluster, agents=3)
    assert admit(cluster, "a") is None
    assert admit(cluster, "b") is None
    revoke = c.RevokeAgent(at=1, agent_id="of a")
    assert [cluster.apply(revoke).value for _ in range(2)] == [{"is_revoked": True}, {"is_revoked": False}]
    assert [admit(cluster, digest) for digest in ("a", "of the same machine")] == [Code.UNAUTHENTICATED] * 2
    assert admit(cluster, "b") is None


def take(cluster: Cluster, digest: str, former: str | None, agent_id: str = "a1") -> Code | None:
    command = c.AdmitAgent(at=cluster.now, invitation="i1", digest=digest, agent_id=agent_id, former=former)
    error = cluster.apply(command).error
    return None if error is None else error.code


def test_agent_id_belongs_to_the_first_credential_until_revoked(cluster: Cluster) -> None:
    invite(cluster, agents=9)
    assert take(cluster, "first", "") is None
    assert [take(cluster, "other", former) for former in ("", "other", "another")] == [Code.CONFLICT] * 3
    assert take(cluster, "second", "first") is None
    assert take(cluster, "third", "first") is Code.CONFLICT
    cluster.apply(c.RevokeAgent(at=1, agent_id="a1"))
    invite(cluster, agents=9)
    assert take(cluster, "third", "") is None


def test_agent_id_used_with_the_cluster_token_is_free_after_the_agent_is_removed(cluster: Cluster) -> None:
    invite(cluster, agents=9)
    cluster.register()
    assert take(cluster, "other", "") is Code.CONFLICT
    assert take(cluster, "the same machine", None) is None
    cluster.register("a2")
    cluster.apply(c.RemoveAgent(at=1, agent_id="a2"))
    assert take(cluster, "other", "", "a2") is None


def test_credential_is_deleted_once_its_agent_and_join_token_are_gone(cluster: Cluster) -> None:
    invite(cluster, agents=9)
    cluster.register("of a")
    assert [admit(cluster, digest) for digest in ("a", "b")] == [None, None]
    refresh = c.RefreshCredentials(at=cluster.now + 500, known=("a", "b"), gone=("a", "b"))
    cluster.apply(refresh)
    credentials = "SELECT digest, at FROM agent_credential ORDER BY digest"
    assert cluster.db.execute(credentials).fetchall() == [("a", cluster.now + 500), ("b", cluster.now)]
    cluster.apply(replace(refresh, at=cluster.now + 1_000))
    assert cluster.db.execute(credentials).fetchall() == [("a", cluster.now + 1_000)]


def test_join_token_expires_with_the_login_that_created_it(cluster: Cluster) -> None:
    cluster.apply(c.LogIn(at=cluster.now, digest="login", owner="o", idle_ms=100, age_ms=100))
    cluster.apply(
        c.InviteAgents(at=cluster.now, digest="i1", owner="o", age_ms=1_000, agents_max=9, token="t", maker="login")
    )
    assert admit(cluster, "a") is None
    cluster.now += 100
    assert admit(cluster, "b") is Code.UNAUTHENTICATED


def test_join_token_stays_revoked_if_the_old_cluster_token_is_restored(cluster: Cluster) -> None:
    invite(cluster, agents=9)
    for token, digest, outcome in (
        ("t1", "a", None),
        ("t2", "b", Code.UNAUTHENTICATED),
        ("t1", "b", Code.UNAUTHENTICATED),
    ):
        cluster.apply(c.AdoptAdmissions(at=cluster.now, token=token))
        assert admit(cluster, digest) is outcome


def test_join_token_with_grants_requires_upgraded_masters() -> None:
    plain = c.InviteAgents(digest="i1", owner="o", age_ms=1, agents_max=1)
    granting = [
        replace(plain, **one) for one in ({"name": "n"}, {"labels": {"a": "b"}}, {"maker": "m"}, {"token": "t"})
    ]
    assert [versions.version_of(command) for command in (plain, *granting)] == [2, 4, 4, 4, 4]
