"""Tests of tracking the commit statuses that are posted to Git providers, during a rolling upgrade of the masters.

Masters of release 0.3.0 apply the same Raft log, so the old rules (command version 4) stay in force until all masters
are upgraded (version 5).
"""

from dataclasses import replace

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.plans.fingerprints import Fingerprint
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.settings import Forge, ForgeKind, Repository
from pistage.core.retention import Drop
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

ABOUT = {"project": "default", "owner": "cluster"}
GIT = GitFacts(repository="a", event=GitEvent.PUSH, commit="c" * 40, default_branch="main", file=".pistage/ci.yaml")
PLAN = replace(a_plan(), git=GIT)


def a_cluster() -> Cluster:
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=4))
    cluster.apply(c.PutForge(**ABOUT, name="git", forge=Forge(kind=ForgeKind.GITEA, url="http://git")))
    for name in "ab":
        settings = Repository(url="http://git/shop/a.git", forge="git", path="shop/a")
        cluster.apply(c.PutRepository(**ABOUT, id=name, name=name, repository=settings))
    return cluster


def claims_after(cluster: Cluster, *branches: str) -> list[str]:
    for branch in branches:
        cluster.submit(replace(a_plan(), git=replace(GIT, branch=branch)), run_id=f"{branch}-{cluster.index}")
    return [
        ref.removeprefix("refs/heads/") for (ref,) in cluster.db.execute("SELECT ref FROM commit_status ORDER BY 1")
    ]


def test_status_is_tracked_per_ref_only_after_the_upgrade() -> None:
    cluster = a_cluster()
    assert claims_after(cluster, "x", "y") == ["y"]
    assert claims_after(cluster, "main", "x") == ["main"]
    cluster.apply(c.CancelRun(run_id=(hidden := f"x-{cluster.index - 1}"), owner="o", reason="r"))
    assert cluster.apply(c.RemoveRuns(removals=(Drop(run_id=hidden, reason="r"),), owner="o")).value["refused"] == {}
    cluster.apply(c.RaiseVersion(command_version=5))
    assert claims_after(cluster, "x", "y", "x") == ["main", "x", "y"]


def test_upgrade_gives_a_second_repository_at_the_same_url_its_own_status_names() -> None:
    cluster, scopes = a_cluster(), "SELECT status_scope FROM repository ORDER BY id"
    assert cluster.db.execute(scopes).fetchall() == [("",), ("",)]
    cluster.apply(c.RaiseVersion(command_version=5))
    assert cluster.db.execute(scopes).fetchall() == [("",), ("default",)]


def test_fields_unknown_to_version_4_require_version_5() -> None:
    def move(plan: object = PLAN, **more: object) -> c.MoveHeads:
        run = c.FileRun(run_id="r", plan=plan, source="")
        one = c.HeadMove(ref="refs/heads/x", before="", after=GIT.commit, runs=(run,), **more)
        return c.MoveHeads(repository_id="a", fence=1, cause="", moves=(one,))

    put = c.PutRepository(**ABOUT, id="a", name="a", repository=Repository(url="http://git"))
    old = (move(), put, c.NoteRepository(repository_id="a", problem="p"))
    new = (
        move(skips=()),
        move(replace(a_plan(), git=GIT, fingerprints=(Fingerprint(task="", definitions=()),))),
        move(replace(a_plan(), git=replace(GIT, queue_branch="q"))),
        replace(put, is_move=True),
        c.NoteRepository(repository_id="a", is_lost=False),
        c.NoteRepository(repository_id="a", has_caught_up=True),
    )
    assert ({*map(versions.version_of, old)}, {*map(versions.version_of, new)}) == ({4}, {5})


def test_repositories_keep_their_status_names_when_moved_in_any_order() -> None:
    cluster, there = a_cluster(), Repository(url="http://git/shop/new.git", forge="git", path="shop/new")
    cluster.apply(c.RaiseVersion(command_version=5))
    for name in "ba":
        cluster.apply(c.PutRepository(**ABOUT, id="", name=name, repository=there, is_move=True))
    assert cluster.db.execute("SELECT status_scope FROM repository ORDER BY id").fetchall() == [("",), ("default",)]
