"""Tests of what suspends a branch, at times that only the test sets."""

import pytest

from pistage.core import commands as c
from pistage.core.repositories.pushes import UNTOLD, ForgeAccount, Push, RefSpan
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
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


@pytest.mark.parametrize(
    ("default_branch", "pushes", "is_suspended"),
    [("main", [], False), ("main", [("b", "c")], False), ("main", [("", "b"), ("b", "c")], True), ("trunk", [], True)],
)
def test_branch_that_stays_the_default_is_suspended_only_if_it_was_created_again(
    cluster: Cluster, default_branch: str, pushes: list[tuple[str, str]], is_suspended: bool
) -> None:
    begin(cluster)
    hear(cluster, *pushes)
    moves = (RefSpan(ref=MAIN, before="a", after="c"),)
    cluster.apply(c.NoteMoves(at=2 * MINUTE, repository_id="r", moves=moves, default_branch=default_branch))
    assert bool(suspensions(cluster)) is is_suspended


def test_late_report_of_the_first_creation_is_no_deletion(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(command_version=6))
    forge = Forge(kind=ForgeKind.GITLAB, url="http://git")
    cluster.apply(c.PutForge(project="default", owner="o", name="git", forge=forge))
    settings = Repository(url="http://git/a.git", forge="git", path="a")
    cluster.apply(c.PutRepository(id="r", project="default", owner="o", name="a", repository=settings))
    about = {"at": MINUTE, "repository_id": "r", "fence": cluster.index}
    cluster.apply(c.BeginHeads(**about, default_branch="main", heads=()))
    created = c.MoveHeads(**about, cause="a poll", moves=(c.HeadMove(ref=MAIN, before="", after="a"),))
    assert cluster.apply(created).error is None
    hear(cluster, ("", "a"), at=2 * MINUTE)
    assert suspensions(cluster) == []


def test_wait_for_the_history_starts_again_after_an_outage(cluster: Cluster) -> None:
    begin(cluster)
    about = {"repository_id": "r", "fence": cluster.index - 1}
    cluster.apply(c.NoteMoves(at=2 * MINUTE, repository_id="r", moves=(RefSpan(ref=MAIN, before="a", after="c"),)))
    cluster.apply(c.IdentifyRepository(at=2 * MINUTE, **about, forge_id=""))
    assert cluster.apply(c.IdentifyRepository(at=9 * MINUTE, **about, forge_id="7")).error is None
    assert [at for (at,) in cluster.db.execute("SELECT at FROM branch_suspension")] == [9 * MINUTE]


@pytest.mark.parametrize(
    ("by", "at", "is_suspended"),
    [("1", MINUTE, False), ("1", 2 * MINUTE, False), ("1", 20 * MINUTE, True), ("2", MINUTE, True), ("2", 1, False)],
)
def test_second_creation_at_the_same_commit_is_a_deletion(
    cluster: Cluster, by: str, at: int, is_suspended: bool
) -> None:
    begin(cluster)
    for account_id, created_at, heard_at in (("1", None, MINUTE), (by, at, 30 * MINUTE)):
        push = Push(ref=MAIN, before="", after="a", account=ForgeAccount(login="x", id=account_id), at=created_at)
        assert cluster.apply(c.NotePushes(at=heard_at, repository_id="r", pushes=(push,))).error is None
    assert bool(suspensions(cluster)) is is_suspended
