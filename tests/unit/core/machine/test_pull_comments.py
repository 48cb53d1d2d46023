"""Tracking which comments on pull requests still have to be posted."""

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine.cluster import restores
from pistage.core.plans.git import PullRequest
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
from tests.support.core.machine.cluster import Cluster

ABOUT = {"project": "default", "owner": "cluster"}
PULL = PullRequest(number=1, branch="topic", base="main")
FORGE = c.PutForge(**ABOUT, name="git", forge=Forge(kind=ForgeKind.GITEA, url="http://git"))


def a_cluster(*, has_comments: bool = True) -> Cluster:
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    cluster.apply(FORGE)
    settings = Repository(url="http://git/shop/a.git", forge="git", path="shop/a", has_comments=has_comments)
    cluster.apply(c.PutRepository(**ABOUT, id="a", name="a", repository=settings))
    cluster.apply(c.BeginHeads(repository_id="a", fence=fence_of(cluster, "repository"), default_branch="", heads=()))
    move(cluster, "", "1")
    return cluster


def fence_of(cluster: Cluster, table: str = "pull_comment") -> int:
    return int(cluster.db.execute(f"SELECT fence FROM {table}").fetchone()[0])


def move(cluster: Cluster, before: str, after: str) -> None:
    moves = (c.HeadMove(ref=PULL.ref, before=before, after=after, pull_request=PULL if after else None),)
    cluster.apply(c.MoveHeads(repository_id="a", fence=fence_of(cluster, "repository"), cause="", moves=moves))


def finish(cluster: Cluster, fence: int = 0, problem: str = "") -> None:
    fence = fence or fence_of(cluster)
    cluster.apply(c.RecordComment(repository_id="a", ref=PULL.ref, fence=fence, problem=problem, is_final=True))


def comments(cluster: Cluster) -> list[tuple[str, int]]:
    return [tuple(row) for row in cluster.db.execute("SELECT commit_id, is_final FROM pull_comment")]


def test_nothing_is_tracked_without_the_setting() -> None:
    assert comments(a_cluster(has_comments=False)) == []


def test_posting_an_older_head_does_not_finish_the_comment() -> None:
    older = fence_of(cluster := a_cluster())
    move(cluster, "1", "2")
    finish(cluster, older)
    assert comments(cluster) == [("2", 0)]
    finish(cluster)
    assert comments(cluster) == [("2", 1)]
    move(cluster, "2", "")
    assert comments(cluster) == []


def test_new_credentials_resume_an_abandoned_comment() -> None:
    finish(cluster := a_cluster(), problem="refused")
    assert comments(cluster) == [("1", 1)]
    cluster.apply(FORGE)
    assert comments(cluster) == [("1", 0)]


def test_a_restore_posts_comments_again() -> None:
    finish(cluster := a_cluster())
    restores.avoid_repeats(cluster.db, 1)
    assert comments(cluster) == [("1", 0)]
