"""Tests that an organization's repository outlasts the lapse of its owner's role, and tests of takeovers."""

from collections.abc import Iterator
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.core.cron.schedules import Schedule
from pistage.core.limits import GROUPS_AGE_MS
from pistage.core.machine.cluster import restores
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.commits import StoredCommit
from pistage.core.repositories.settings import Forge, ForgeKind, ForgeLogin, Repository
from pistage.errors import Code
from pistage.value import replace
from tests.support.core.machine import fires
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

URL, PATH, FILE = "https://git.example.org", "Shop/prices", ".pistage/ci.yaml"
LATE = 2 * GROUPS_AGE_MS
GIT = GitFacts(repository="prices", event=GitEvent.PUSH, commit="a", branch="main", file=FILE)
TAKEOVER = c.TakeOver(project="default", owner="cluster", owned_kind="repository", name="prices")


def a_forge(groups: dict[str, Role], name: str = "git", url: str = URL) -> c.PutForge:
    ids = {group.partition(":")[0]: "5" for group in groups}
    login = ForgeLogin(client_id="c", groups=groups, organization_ids=ids) if groups else None
    forge = Forge(kind=ForgeKind.GITEA, url=url, login=login)
    return c.PutForge(project="default", owner="cluster", name=name, forge=forge)


def a_login(*groups: str, at: int = 0, **roles: Role) -> c.SyncSsoUser:
    return c.SyncSsoUser(at=at, subject=f"{URL} 1", name="lead", groups=groups, roles=roles, is_operator=False)


def an_addition(path: str = PATH, forge: str = "git", **more: Any) -> c.PutRepository:
    settings = Repository(url=f"{URL}/{path}.git", forge=forge, path=path)
    given = {"owner": "lead", "forge_id": "9"} | more
    return c.PutRepository(id="r", project="default", name="prices", repository=settings, **given)


def a_role(role: Role, user: str = "lead", project: str = "default") -> c.PutMember:
    return c.PutMember(project=project, user=user, role=role, owner="cluster")


def done(cluster: Cluster, *commands: c.Command) -> None:
    for command in commands:
        assert cluster.apply(command).error is None


def fence(cluster: Cluster) -> int:
    return int(cluster.db.execute("SELECT fence FROM repository WHERE id = 'r'").fetchone()[0])


def identify(cluster: Cluster, **told: Any) -> None:
    done(cluster, c.IdentifyRepository(repository_id="r", fence=fence(cluster), **{"forge_id": "9"} | told))


def push(cluster: Cluster) -> str:
    """Push a commit, and return the id of its run."""
    ref, run_id = f"refs/heads/{cluster.index}", f"run-{cluster.index}"
    run = c.FileRun(run_id=run_id, plan=replace(a_plan(), git=replace(GIT, branch=str(cluster.index))), source="")
    move = c.HeadMove(ref=ref, before="", after="a", runs=(run,))
    done(cluster, c.MoveHeads(at=cluster.now, repository_id="r", fence=fence(cluster), cause="a test", moves=(move,)))
    return run_id


def fire(cluster: Cluster) -> str:
    """Let the file's schedule fire, and return the id of its run."""
    cluster.now += 60_000
    assert fires.fire(cluster, cluster.now, plan=replace(a_plan(), git=replace(GIT, event=GitEvent.SCHEDULE))) == ""
    return f"run-night-{cluster.now}"


def is_running(cluster: Cluster) -> bool:
    """Return whether a push and the schedule start runs, which must agree."""
    (state,) = {cluster.run(start(cluster))[0] for start in (push, fire)}
    return state != "failed"


def lapse(cluster: Cluster) -> None:
    cluster.now = LATE
    done(cluster, c.LapseGroups(at=LATE))


@pytest.fixture
def of_release() -> Iterator[Cluster]:
    """Yield a cluster of 0.6.0 in which lead, an admin by group, has added a repository with a schedule."""
    cluster = Cluster()
    done(cluster, c.RaiseVersion(command_version=7), c.PutProject(name="default", is_strict=True, owner="cluster"))
    done(cluster, a_forge({"shop:owners": Role.ADMIN}), a_login("Shop:owners", default=Role.ADMIN), an_addition())
    done(cluster, c.BeginHeads(repository_id="r", fence=fence(cluster), default_branch="main", heads=()))
    night = c.FileSchedule(id="id-night", name="night", file=FILE, key="", schedule=Schedule(cron="* * * * *"))
    commit = StoredCommit(git=GIT, files={FILE: ""})
    done(cluster, c.FollowSchedules(since=1, repository_id="r", commit=commit, schedules=(night,)))
    yield cluster
    cluster.db.close()


@pytest.fixture
def cluster(of_release: Cluster) -> Cluster:
    done(of_release, c.RaiseVersion(command_version=8))
    identify(of_release, organization_id="5")
    return of_release


def test_the_lapse_spares_the_runs_of_the_repository_but_not_those_of_the_user(cluster: Cluster) -> None:
    runs = [push(cluster), fire(cluster), "own"]
    done(cluster, c.SubmitRun(run_id="own", project="default", owner="lead", plan=a_plan(), source=""))
    lapse(cluster)
    assert [cluster.run(one)[0] for one in runs] == ["queued", "queued", "cancelled"]
    done(cluster, c.CancelRun(run_id=runs[1], owner="cluster", reason="the next run would overlap"))
    assert is_running(cluster)


@pytest.mark.parametrize(
    "loss",
    [
        c.RemoveUser(name="lead"),
        a_login(at=LATE),
        a_login("shop:readers", at=LATE, default=Role.VIEWER),
        a_role(Role.RUNNER),
        c.SetOperator(name="lead", is_operator=False),
        c.UnlinkAccount(user="lead", provider=URL),
    ],
    ids=["removed", "login without groups", "login as a viewer", "lowered", "no administrator", "unlinked"],
)
def test_a_removal_or_demotion_after_the_lapse_stops_it_and_cancels_its_runs(cluster: Cluster, loss: c.Command) -> None:
    lapse(cluster)
    waiting = push(cluster)
    done(cluster, loss)
    assert cluster.run(waiting)[0] == "cancelled"
    assert not is_running(cluster)


def test_the_next_login_ends_a_demotion(cluster: Cluster) -> None:
    done(cluster, a_role(Role.EDITOR))
    lapse(cluster)
    done(cluster, c.RemoveMember(project="default", user="lead"))
    assert cluster.run(push(cluster))[0] == "failed"
    done(cluster, a_login("shop:owners", default=Role.ADMIN))
    lapse(cluster)
    assert is_running(cluster)


def test_other_changes_of_the_user_and_the_repository_do_not_stop_it(cluster: Cluster) -> None:
    done(cluster, a_role(Role.VIEWER))  # the role from the group is higher
    lapse(cluster)
    done(cluster, a_role(Role.VIEWER, project="lab"), c.RenameUser(name="lead", new_name="ada"))
    done(cluster, a_forge({"shop:owners": Role.EDITOR, "shop": Role.VIEWER}))
    identify(cluster, path="shop/rates")
    identify(cluster, forge_id="")  # an outage of the provider, during which secrets wait
    assert is_running(cluster)


@pytest.mark.parametrize(
    "groups", [{}, {"lab": Role.ADMIN}, {"shop:owners": Role.RUNNER}, {"shop:developers": Role.EDITOR}], ids=str
)
def test_it_stops_unless_the_login_still_makes_its_owner_an_editor(cluster: Cluster, groups: dict[str, Role]) -> None:
    lapse(cluster)
    done(cluster, a_forge(groups))
    assert not is_running(cluster)


@pytest.mark.parametrize(
    "told", [{"organization_id": "6"}, {"organization_id": ""}, {"path": "lead/prices"}, {"forge_id": "10"}], ids=str
)
def test_it_stops_once_it_is_not_the_organizations(cluster: Cluster, told: dict[str, str]) -> None:
    lapse(cluster)
    identify(cluster, **told)
    assert not is_running(cluster)


@pytest.mark.parametrize(
    ("path", "url", "is_kept"),
    [("shop/rates", URL, True), ("store/prices", URL, False), ("shop/rates", "https://other.example.org", False)],
    ids=["second connection", "renamed organization", "same ID at another server"],
)
def test_a_moved_repository_needs_the_name_the_id_and_the_server(
    cluster: Cluster, path: str, url: str, is_kept: bool
) -> None:
    done(cluster, a_forge({}, "second", url), an_addition(path, "second", is_move=True))
    lapse(cluster)
    assert cluster.run(push(cluster))[0] == "failed"  # until the provider has answered
    identify(cluster, organization_id="5")
    assert is_running(cluster) is is_kept


LOWERINGS = [a_role(Role.VIEWER), c.RemoveMember(project="default", user="lead")]


def upgrade(cluster: Cluster) -> None:
    done(cluster, c.RaiseVersion(command_version=8))
    identify(cluster, organization_id="5")


@pytest.mark.parametrize("lowering", LOWERINGS, ids=["lowered", "removed"])
def test_a_demotion_before_the_upgrade_stays(of_release: Cluster, lowering: c.Command) -> None:
    done(of_release, a_role(Role.EDITOR))
    lapse(of_release)
    done(of_release, lowering)
    upgrade(of_release)
    assert not is_running(of_release)


@pytest.mark.parametrize("lowering", LOWERINGS, ids=["lowered", "removed"])
def test_a_demotion_while_the_organization_is_unknown_stays(cluster: Cluster, lowering: c.Command) -> None:
    done(cluster, a_role(Role.EDITOR), an_addition(is_move=True))
    lapse(cluster)
    done(cluster, lowering)
    identify(cluster, organization_id="5")
    assert not is_running(cluster)


def test_a_demotion_in_another_project_does_not_stop_it(cluster: Cluster) -> None:
    tools = Repository(url=f"{URL}/lead/tools.git")
    done(cluster, c.PutProject(name="lab", owner="cluster"), a_role(Role.ADMIN, project="lab"))
    done(cluster, c.PutRepository(id="s", project="lab", name="tools", owner="lead", repository=tools))
    lapse(cluster)
    done(cluster, a_role(Role.VIEWER, project="lab"))
    assert is_running(cluster)


def test_a_repository_that_ran_at_the_upgrade_outlasts_a_later_lapse(of_release: Cluster) -> None:
    upgrade(of_release)
    lapse(of_release)
    done(of_release, c.RaiseVersion(command_version=8))
    assert is_running(of_release)


def test_a_repository_that_had_stopped_at_the_upgrade_waits_for_a_takeover(of_release: Cluster) -> None:
    lapse(of_release)
    upgrade(of_release)
    assert not is_running(of_release)
    done(of_release, replace(TAKEOVER, at=of_release.now))
    assert is_running(of_release)


@pytest.mark.parametrize(
    ("changes", "runs"),
    [([], True), ([a_role(Role.VIEWER)], False), ([a_role(Role.VIEWER), replace(TAKEOVER, at=LATE)], True)],
    ids=["kept", "demoted", "taken over"],
)
def test_a_restore_neither_stops_nor_resumes_it(cluster: Cluster, changes: list[c.Command], runs: bool) -> None:
    lapse(cluster)
    done(cluster, *changes)
    with cluster.db:
        restores.mark_restored(cluster.db, restores.RestoreMark(at=LATE, state_at=LATE), skipped=10)
        restores.avoid_repeats(cluster.db, LATE)
    done(cluster, c.ConfirmRestore())
    assert (cluster.run(push(cluster))[0] != "failed") is runs


def test_a_takeover_resumes_the_schedule_and_depends_on_the_creator_of_the_token(cluster: Cluster) -> None:
    for name in ("ada", "robot"):
        done(cluster, c.AddUser(name=name, user_kind=UserKind.LOCAL, owner="cluster"), a_role(Role.ADMIN, name))
    done(cluster, c.RemoveUser(name="lead"))
    assert not is_running(cluster)
    takeover = c.TakeOver(at=cluster.now, project="default", owner="robot", owned_kind="repository", name="prices")
    refused = [replace(takeover, owner="lead"), replace(takeover, name="none")]
    refused += [replace(takeover, owned_kind="schedule", name="night")]
    assert [cluster.apply(one).error.code for one in refused] == [Code.FORBIDDEN, Code.NOT_FOUND, Code.CONFLICT]
    done(cluster, takeover, replace(takeover, known_by=("ada",)))
    assert is_running(cluster)
    done(cluster, c.RemoveUser(name="ada"))
    assert not is_running(cluster)
