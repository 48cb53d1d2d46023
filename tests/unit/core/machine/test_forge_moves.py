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
