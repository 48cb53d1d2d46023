"""Tests that roles granted through single sign-on (SSO) groups expire some days after the user's last login.

This applies only in strict projects, which are projects with safer defaults turned on.
"""

from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core.access import Account, Role
from pistage.core.commands import versions
from pistage.core.limits import GROUPS_AGE_MS
from pistage.core.machine.access.group_expiry import as_approver
from pistage.core.machine.access.rows import account_of
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

LOGIN_AT = 1_000
END = LOGIN_AT + GROUPS_AGE_MS
FAR = 100 * END


@pytest.fixture(params=[4, versions.LINKED_ACCOUNTS_SINCE], ids=["logged in before the upgrade", "after it"])
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yield a cluster in which a group makes ada an editor of two projects that are not strict yet."""
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=request.param))
    for name in ("shop", "lab"):
        cluster.apply(c.PutProject(name=name, owner="cluster"))
    log_in(cluster, LOGIN_AT)
    cluster.apply(c.RaiseVersion(command_version=versions.LINKED_ACCOUNTS_SINCE))
    yield cluster
    cluster.db.close()


def log_in(cluster: Cluster, at: int, *, is_operator: bool = False) -> None:
    roles = {"shop": Role.EDITOR, "lab": Role.EDITOR}
    cluster.apply(c.SyncSsoUser(at=at, subject="i 1", name="ada", groups=("g",), roles=roles, is_operator=is_operator))


def make_strict(cluster: Cluster) -> None:
    cluster.apply(c.PutProject(name="shop", is_strict=True, owner="cluster"))


def end_of_token(cluster: Cluster, project: str | None) -> object:
    token = c.CreateToken(id=str(project), digest=str(project), user="ada", project=project, ends_at=FAR, owner="ada")
    return cluster.apply(token).value["ends_at"]


def ada_at(cluster: Cluster, at: int) -> Account:
    cluster.apply(c.LapseGroups(at=at))
    account = account_of(cluster.db, "ada")
    assert account is not None
    return account


def test_role_expires_only_in_a_strict_project_until_the_next_login(cluster: Cluster) -> None:
    make_strict(cluster)
    assert set(ada_at(cluster, END - 1).roles) == {"shop", "lab"}
    assert set(ada_at(cluster, END).roles) == {"lab"}
    log_in(cluster, END)
    assert set(ada_at(cluster, END + 1).roles) == {"shop", "lab"}


def test_token_for_a_strict_project_expires_with_the_role(cluster: Cluster) -> None:
    make_strict(cluster)
    assert [end_of_token(cluster, project) for project in ("shop", None, "lab")] == [END, END, FAR]


@pytest.mark.parametrize("has_role_by_hand", [False, True])
def test_existing_token_is_deleted_with_the_last_role_in_its_project(
    cluster: Cluster, *, has_role_by_hand: bool
) -> None:
    assert [end_of_token(cluster, project) for project in ("shop", "lab")] == [FAR, FAR]
    if has_role_by_hand:
        cluster.apply(c.PutMember(project="shop", user="ada", role=Role.VIEWER, owner="cluster"))
    make_strict(cluster)
    assert ada_at(cluster, END).role_in("shop") is (Role.VIEWER if has_role_by_hand else None)
    left = {project for (project,) in cluster.db.execute("SELECT project FROM token")}
    assert left == ({"shop", "lab"} if has_role_by_hand else {"lab"})


def test_runs_of_the_user_are_cancelled_when_the_role_expires(cluster: Cluster) -> None:
    make_strict(cluster)
    for project in ("shop", "lab"):
        cluster.apply(c.SubmitRun(run_id=project, project=project, owner="ada", plan=a_plan(), source=""))
    ada_at(cluster, END)
    assert (cluster.run("shop")[0], cluster.run("lab")[0]) == ("cancelled", "queued")


def test_cluster_admin_role_from_a_group_expires_once_any_project_is_strict(cluster: Cluster) -> None:
    log_in(cluster, LOGIN_AT, is_operator=True)
    assert ada_at(cluster, END).is_operator
    make_strict(cluster)
    assert ada_at(cluster, END).role_in("shop") is None


def test_expired_groups_cannot_approve_in_a_strict_project(cluster: Cluster) -> None:
    account = account_of(cluster.db, "ada")
    asked = [(True, END - 1), (True, END), (False, END)]
    approvers = [as_approver(account, is_strict=is_strict, at=at) for is_strict, at in asked]
    assert [one and one.groups for one in approvers] == [("g",), (), ("g",)]
