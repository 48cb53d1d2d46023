"""Tests of what suspends a branch, at times that only the test sets."""

import pytest

from pistage.core import commands as c
from pistage.core.repositories.pushes import UNTOLD, ForgeAccount, Push, RefSpan
from pistage.core.repositories.settings import Repository
from tests.support.core.machine.cluster import Cluster

MAIN, MINUTE = "refs/heads/main", 60_000


def begin(cluster: Cluster, version: int = 6) -> None:
    """Add a repository whose `main` is at the commit `a`."""
    cluster.apply(c.RaiseVersion(command_version=version))
    settings = Repository(url="http://git/a.git")
    cluster.apply(c.PutRepository(id="r", project="default", owner="o", name="a", repository=settings))
    heads = (c.HeadMove(ref=MAIN, before="", after="a"),)
    cluster.apply(c.BeginHeads(at=MINUTE, repository_id="r", fence=cluster.index, default_branch="main", heads=heads))


def hear(cluster: Cluster, *moves: tuple[str, str], at: int | None = None) -> None:
    pushes = tuple(
        Push(ref=MAIN, before=before, after=after, account=ForgeAccount(login="ada"), at=at) for before, after in moves
    )
    assert cluster.apply(c.NotePushes(at=3 * MINUTE, repository_id="r", pushes=pushes)).error is None


def suspensions(cluster: Cluster) -> list[str]:
    return [one for (one,) in cluster.db.execute("SELECT reason FROM branch_suspension WHERE renewed_at IS NULL")]


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("pushes", "is_explained"),
    [
        ([("a", "c")], True),
        ([("a", "b"), ("b", "c")], True),
        ([("b", "c")], False),
        ([("", "c")], False),
        ([(UNTOLD, "c")], False),
        ([("b", "c"), ("c", "b")], False),
    ],
)
def test_only_an_unbroken_chain_of_pushes_explains_a_move(
    cluster: Cluster, pushes: list[tuple[str, str]], is_explained: bool, is_late: bool
) -> None:
    begin(cluster)
    hear(cluster, *([] if is_late else pushes))
    cluster.apply(c.NoteMoves(at=2 * MINUTE, repository_id="r", moves=(RefSpan(ref=MAIN, before="a", after="c"),)))
    hear(cluster, *pushes)
    assert bool(suspensions(cluster)) is not is_explained


@pytest.mark.parametrize(
    ("version", "at", "is_suspended"), [(6, 2 * MINUTE, True), (6, MINUTE + 1, False), (5, 2 * MINUTE, False)]
)
def test_creation_of_a_branch_that_was_known_earlier_is_a_deletion(
    cluster: Cluster, version: int, at: int, is_suspended: bool
) -> None:
    begin(cluster, version)
    hear(cluster, ("", "a"), at=at)
    assert suspensions(cluster) == ["branch main was deleted or renamed"] * is_suspended


def test_renewal_survives_reading_the_same_history_again(cluster: Cluster) -> None:
    begin(cluster)
    hear(cluster, ("", "a"), at=2 * MINUTE)
    assert cluster.apply(c.RenewBranch(at=3 * MINUTE, repository_id="r", branch="main")).error is None
    hear(cluster, ("", "a"), at=2 * MINUTE)
    assert suspensions(cluster) == []
