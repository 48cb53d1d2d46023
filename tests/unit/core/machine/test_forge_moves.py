"""A Git provider's accounts follow it to a new URL only if it is the same server."""

import pytest

from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.repositories.settings import Forge, ForgeKind, ForgeLogin
from tests.support.core.machine.cluster import Cluster

OLD = "https://git.example.org"
NEW = "https://code.example.org"
OTHER = "https://git.example.org.example"


def put_forge(cluster: Cluster, url: str, *, is_move: bool = False) -> None:
    forge = Forge(kind=ForgeKind.GITEA, url=url, login=ForgeLogin(client_id="ours", groups={"shop": Role.EDITOR}))
    cluster.apply(c.PutForge(project="default", owner="admin", name="git", forge=forge, is_move=is_move))


@pytest.mark.parametrize(("is_move", "url", "members"), [(True, NEW, ["ada", "bob", "eve"]), (False, OLD, ["eve"])])
def test_logins_links_and_roles_follow_a_move(cluster: Cluster, is_move: bool, url: str, members: list[str]) -> None:
    put_forge(cluster, OLD)
    for name, subject in (("ada", f"{OLD} 1"), ("bob", f"{OLD}/ 2"), ("eve", f"{OTHER} 1")):
        roles = {"default": Role.EDITOR}
        cluster.apply(c.SyncSsoUser(subject=subject, name=name, groups=("shop",), roles=roles, is_operator=False))
    for provider in (OLD, OTHER):
        cluster.apply(c.LinkAccount(user="eve", provider=provider, account_id="7"))
    put_forge(cluster, NEW, is_move=is_move)

    def column(sql: str) -> list[str]:
        return [value for (value,) in cluster.db.execute(sql)]

    assert column("SELECT subject FROM user ORDER BY name") == [f"{url} 1", f"{url}/ 2", f"{OTHER} 1"]
    assert set(column("SELECT provider FROM linked_account")) == {url, OTHER}
    assert column("SELECT user FROM member ORDER BY user") == members


def places(cluster: Cluster) -> tuple[str, set[str]]:
    (subject,) = cluster.db.execute("SELECT subject FROM user").fetchone()
    return subject.partition(" ")[0], {url for (url,) in cluster.db.execute("SELECT provider FROM linked_account")}


def log_in(cluster: Cluster) -> None:
    cluster.apply(c.SyncSsoUser(subject=f"{OLD} 1", name="ada", groups=(), roles={}, is_operator=False, logins=("a",)))


def put_without_login(cluster: Cluster, url: str, *, keeps_logins: bool = False) -> None:
    forge = Forge(kind=ForgeKind.GITEA, url=url)
    cluster.apply(
        c.PutForge(project="default", owner="admin", name="b", forge=forge, is_move=True, keeps_logins=keeps_logins)
    )


@pytest.mark.parametrize("is_login_first", [False, True])
def test_the_former_url_keeps_what_another_provider_needs(cluster: Cluster, is_login_first: bool) -> None:
    put_forge(cluster, OLD)
    put_without_login(cluster, OLD)
    log_in(cluster)
    moves = [lambda: put_without_login(cluster, NEW), lambda: put_forge(cluster, NEW, is_move=True)]
    moves.pop(is_login_first)()
    assert places(cluster) == (NEW if is_login_first else OLD, {OLD, NEW})
    moves.pop()()
    assert places(cluster) == (NEW, {NEW})


@pytest.mark.parametrize(("keeps_logins", "expected"), [(True, (OLD, {OLD, NEW})), (False, (NEW, {NEW}))])
def test_logins_through_the_sso_setting_follow_unless_it_names_the_former_url(
    cluster: Cluster, keeps_logins: bool, expected: tuple[str, set[str]]
) -> None:
    put_without_login(cluster, OLD)
    log_in(cluster)
    put_without_login(cluster, NEW, keeps_logins=keeps_logins)
    assert places(cluster) == expected


def test_links_survive_a_change_of_case(cluster: Cluster) -> None:
    put_forge(cluster, OLD)
    log_in(cluster)
    put_forge(cluster, OLD.replace("git", "Git"), is_move=True)
    assert places(cluster) == (OLD.replace("git", "Git"), {OLD})
