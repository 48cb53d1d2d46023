"""Tests of linked accounts: which Pistage users may correspond to an account at a Git provider."""

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role, UserKind
from pistage.core.machine.access.linked_accounts import users_of
from pistage.core.machine.access.rows import account_of
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster

FORGE = "https://git.example.org"


def add(cluster: Cluster, *names: str, kind: UserKind = UserKind.LOCAL) -> None:
    for name in names:
        assert refusal_of(cluster, c.AddUser(name=name, user_kind=kind, owner="cluster")) is None


def refusal_of(cluster: Cluster, command: c.Command) -> Code | None:
    error = cluster.apply(command).error
    return error and error.code


def behind(cluster: Cluster, account_id: str = "", login: str = "", url: str = FORGE) -> frozenset[str]:
    return users_of(cluster.db, forge_url=url, account_id=account_id, login=login)


def login_of(subject: str, *logins: str) -> c.SyncSsoUser:
    roles = {"default": Role.RUNNER}
    return c.SyncSsoUser(subject=subject, name="ada", groups=("shop",), roles=roles, is_operator=True, logins=logins)


def test_login_matches_user_names_and_emails_ignoring_case(cluster: Cluster) -> None:
    add(cluster, "ada", "ada@example.org", "adam", "ada-2", "nada@example.org")
    add(cluster, "ada-3", "ada-b-3", kind=UserKind.SSO)
    assert behind(cluster, "7", "Ada") == {"ada", "ada@example.org", "ada-3"}
    assert behind(cluster) == behind(cluster, "7", "ad_") == set()


def test_renamed_user_stays_linked_to_the_account(cluster: Cluster) -> None:
    add(cluster, "dev-2", kind=UserKind.SSO)
    cluster.apply(c.LinkAccount(user="dev-2", provider=FORGE, account_id="7"))
    cluster.apply(c.RenameUser(name="dev-2", new_name="grace"))
    assert behind(cluster, "7") == behind(cluster, login="dev") == behind(cluster, login="dev-2") == {"grace"}
    cluster.apply(c.RemoveUser(name="grace"))
    add(cluster, "grace")
    assert behind(cluster, "7", "dev-2") == set()


def test_link_by_id_ignores_the_login_but_not_the_provider(cluster: Cluster) -> None:
    add(cluster, "ada", "bob")
    cluster.apply(c.LinkAccount(user="ada", provider="https://Git.example.org/", account_id="7"))
    assert behind(cluster, "7", "renamed") == behind(cluster, "7", url="http://git.example.org") == {"ada"}
    assert behind(cluster, "7", "bob") == {"ada", "bob"}
    assert behind(cluster, "7", url="https://other.example.org") == behind(cluster, "70") == behind(cluster) == set()


@pytest.mark.parametrize("issuer", [FORGE, FORGE + "/"])
def test_sso_login_through_the_git_provider_links_the_id(cluster: Cluster, issuer: str) -> None:
    cluster.apply(login_of(f"{issuer} 7"))
    assert (behind(cluster, "7", "renamed"), behind(cluster, "8", "renamed")) == ({"ada"}, set())


def test_every_login_reported_by_sso_stays_linked(cluster: Cluster) -> None:
    cluster.apply(login_of("https://sso.example.org 7", "Ada_L"))
    for number in range(1, limits.USER_LINKS_MAX):
        cluster.apply(login_of("https://sso.example.org 7", f"other{number}"))
    assert refusal_of(cluster, login_of("https://sso.example.org 7", "one more")) is Code.CONFLICT
    assert (behind(cluster, "1", "ada_l"), behind(cluster, "7", "stranger")) == ({"ada"}, set())


def test_links_are_removed_individually_or_with_their_user(cluster: Cluster) -> None:
    add(cluster, "ada")
    for account_id in ("7", "8"):
        cluster.apply(c.LinkAccount(user="ada", provider=FORGE, account_id=account_id))
    unlink = c.UnlinkAccount(user="ada", provider=FORGE, account_id="7")
    assert [refusal_of(cluster, unlink) for _ in range(2)] == [None, Code.NOT_FOUND]
    assert (behind(cluster, "7"), behind(cluster, "8")) == (set(), {"ada"})
    cluster.apply(c.RemoveUser(name="ada"))
    add(cluster, "ada")
    assert behind(cluster, "8") == set()


def test_sso_subject_belongs_to_one_user_until_unlinked(cluster: Cluster) -> None:
    add(cluster, "grace", "bob")
    add(cluster, "ci", kind=UserKind.SERVICE)
    links = [c.LinkAccount(user=name, provider=FORGE, account_id="7", is_sso=True) for name in ("ci", "grace", "bob")]
    assert [refusal_of(cluster, link) for link in links] == [Code.CONFLICT, None, Code.CONFLICT]
    assert cluster.apply(login_of(f"{FORGE} 7")).value == {"name": "grace"}
    cluster.apply(c.UnlinkAccount(user="grace", provider=FORGE))
    left = account_of(cluster.db, "grace")
    assert left is not None
    assert (left.is_operator, left.roles, left.groups, behind(cluster, "7")) == (False, {}, (), set())
