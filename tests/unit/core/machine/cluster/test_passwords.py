"""Tests of user passwords in the masters' state machine.

They cover who can have a password, and which sessions end when it is set. An invitation link lets a user set a
password.
"""

from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import UserKind
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster

LASTS = {"idle_ms": 1000, "age_ms": 1000}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Yield a cluster with two users, each with two sessions and an invitation link."""
    cluster = Cluster()
    for name in ("ada", "bob"):
        cluster.apply(c.AddUser(at=1, name=name, owner="cluster"))
        cluster.apply(c.MakeLoginLink(at=1, digest=f"{name} link", owner=name, age_ms=1000))
        for place in ("home", "work"):
            cluster.apply(c.LogIn(at=1, digest=f"{name} {place}", owner=name, **LASTS))
    yield cluster
    cluster.db.close()


def left(cluster: Cluster) -> set[str]:
    return {digest for (digest,) in cluster.db.execute("SELECT digest FROM login UNION SELECT digest FROM login_link")}


def refusal_of(cluster: Cluster, command: c.Command) -> Code | None:
    error = cluster.apply(command).error
    return error and error.code


@pytest.mark.parametrize(("by", "kept"), [("ada home", {"ada home"}), ("ada link", set()), ("", set())])
def test_new_password_ends_other_sessions_and_invitation_links(cluster: Cluster, by: str, kept: set[str]) -> None:
    outcome = cluster.apply(c.SetPassword(at=2, user="ada", password="hash", by=by))
    assert left(cluster) == {"bob home", "bob work", "bob link"} | kept
    ended = {change.key for change in outcome.access if change.kind == "session" and change.value is None}
    assert ended == {"ada home", "ada work"} - kept


def test_setting_a_password_needs_a_valid_session_or_link_of_the_user(cluster: Cluster) -> None:
    cluster.apply(c.SetPassword(at=2, user="ada", password="first", by="ada home"))
    for at, by in ((2, "ada work"), (2, "ada link"), (2, "bob home"), (2, "bob link"), (5000, "ada home")):
        assert refusal_of(cluster, c.SetPassword(at=at, user="ada", password="second", by=by)) is Code.UNAUTHENTICATED
    assert cluster.db.execute("SELECT password FROM user WHERE name = 'ada'").fetchone()[0] == "first"


def test_only_local_users_have_passwords_and_services_cannot_log_in(cluster: Cluster) -> None:
    for kind in (UserKind.SERVICE, UserKind.SSO):
        cluster.apply(c.AddUser(at=1, name=kind.value, user_kind=kind, owner="cluster"))
        assert refusal_of(cluster, c.SetPassword(at=2, user=kind.value, password="hash")) is Code.CONFLICT
        assert refusal_of(cluster, c.MakeLoginLink(at=2, digest="new", owner=kind.value, age_ms=9)) is Code.CONFLICT
    assert refusal_of(cluster, c.LogIn(at=2, digest="new", owner="service", **LASTS)) is Code.FORBIDDEN
    assert refusal_of(cluster, c.LogIn(at=2, digest="new", owner="sso", **LASTS)) is None


def test_a_new_user_inherits_no_session_or_invitation_of_a_removed_one(cluster: Cluster) -> None:
    cluster.apply(c.RemoveUser(at=2, name="ada"))
    cluster.apply(c.LogIn(at=2, digest="late", owner="ada", **LASTS))
    cluster.apply(c.MakeLoginLink(at=2, digest="late link", owner="ada", age_ms=1000))
    cluster.apply(c.AddUser(at=3, name="ada", owner="cluster"))
    assert left(cluster) == {"bob home", "bob work", "bob link"}


def test_repeated_logins_evict_only_the_sessions_of_that_user(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LOGINS_MAX", 5)
    monkeypatch.setattr(limits, "USER_LOGINS_MAX", 3)
    for at in range(2, 10):
        cluster.apply(c.LogIn(at=at, digest=f"ada {at}", owner="ada", **LASTS))
    assert left(cluster) == {"ada 7", "ada 8", "ada 9", "ada link", "bob home", "bob work", "bob link"}
