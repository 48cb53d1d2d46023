"""Tests of browser login sessions in the masters' state machine: expiry, single-use login links, and limits."""

from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core import limits, machine
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster

HOUR = 3_600_000
LASTS = {"idle_ms": 12 * HOUR, "age_ms": 7 * 24 * HOUR}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.db.close()


def log_in(cluster: Cluster, at: int, digest: str = "browser") -> machine.Outcome:
    return cluster.apply(c.LogIn(at=at, digest=digest, owner="cluster", **LASTS))


def refresh(cluster: Cluster, at: int, *used: str) -> None:
    assert cluster.apply(c.RefreshLogins(at=at, used=used, **LASTS)).error is None


def logins(cluster: Cluster) -> dict[str, int]:
    """Return the hour at which each login expires, keyed by digest."""
    return {digest: ends_at // HOUR for digest, ends_at in cluster.db.execute("SELECT digest, ends_at FROM login")}


def test_login_expires_after_12_idle_hours_or_one_week(cluster: Cluster) -> None:
    assert log_in(cluster, 0).value == {"owner": "cluster", "ends_at": 12 * HOUR}
    for hour in range(10, 7 * 24, 10):
        refresh(cluster, hour * HOUR, "browser")
        assert logins(cluster) == {"browser": min(hour + 12, 7 * 24)}
    refresh(cluster, 7 * 24 * HOUR, "browser")
    assert logins(cluster) == {}


def test_use_does_not_revive_an_expired_login(cluster: Cluster) -> None:
    log_in(cluster, 0)
    refresh(cluster, 12 * HOUR, "browser")
    assert logins(cluster) == {}


def test_logging_out_ends_one_login_and_no_other(cluster: Cluster) -> None:
    log_in(cluster, 0, "a")
    log_in(cluster, 0, "b")
    for _ in range(2):
        assert cluster.apply(c.LogOut(digest="a")).error is None
        assert logins(cluster) == {"b": 12}


def test_login_link_works_once_and_only_before_it_expires(cluster: Cluster) -> None:
    def use(at: int, link: str) -> machine.Outcome:
        return cluster.apply(c.UseLoginLink(at=at, link=link, digest=f"by {link} at {at}", **LASTS))

    for link in ("first", "second"):
        cluster.apply(c.MakeLoginLink(at=0, digest=link, owner="cluster", age_ms=600_000))
    assert use(599_999, "first").value["owner"] == "cluster"
    for at, link in ((599_999, "first"), (600_000, "second"), (0, "unknown")):
        refusal = use(at, link).error
        assert refusal is not None
        assert (refusal.code, "pistage open" in str(refusal.hint)) == (Code.UNAUTHENTICATED, True)
    assert list(logins(cluster)) == ["by first at 599999"]


def test_stalest_login_and_oldest_link_are_evicted_at_the_limit(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LOGINS_MAX", 3)
    monkeypatch.setattr(limits, "LOGIN_LINKS_MAX", 3)
    for at, name in enumerate("abc"):
        log_in(cluster, at, name)
    refresh(cluster, 5, "a")
    log_in(cluster, 6, "d")
    assert set(logins(cluster)) == {"a", "c", "d"}
    for at, name in enumerate("abcd"):
        cluster.apply(c.MakeLoginLink(at=at, digest=name, owner="cluster", age_ms=HOUR))
    assert {name for (name,) in cluster.db.execute("SELECT digest FROM login_link")} == {"b", "c", "d"}


def test_logins_end_in_time_after_a_clock_was_ahead(cluster: Cluster) -> None:
    log_in(cluster, 100 * HOUR)
    cluster.apply(c.MakeLoginLink(at=100 * HOUR, digest="link", owner="cluster", age_ms=HOUR))
    assert cluster.apply(c.TurnBack(at=HOUR, was=100 * HOUR)).error is None
    assert logins(cluster) == {"browser": 13}
    assert cluster.db.execute("SELECT ends_at FROM login_link").fetchall() == [(2 * HOUR,)]
