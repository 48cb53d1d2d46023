"""Tests of offboarding a user who is removed or loses a role.

The runs, tokens and notification channels that depend on the role stop, or pass to a successor (another user).
"""

import re
from dataclasses import replace

import pytest

from pistage.core import codec, limits
from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.core.machine.access import owners
from pistage.core.notices import End, Notify, Receiver
from pistage.core.plans.secrets import DataKey, SealedSecret, SecretRule
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

NAMES_A_USER = re.compile(r"(^|_)(owner|maker|user|inviter|author|approver|starter|sender|pusher|by)s?$")
#: Columns that match `NAMES_A_USER` but do not hold a user name.
NO_NAMES = {"agent_invitation.maker", "data_key.wrapped_by", "run.started_by", "approval.approver"}
NO_NAMES |= {"approval.unknown_starter", "push.is_author"}
LOSSES = {
    "removed": c.RemoveUser(name="ada"),
    "no member": c.RemoveMember(project="default", user="ada"),
    "lowered": c.PutMember(project="default", user="ada", role=Role.RUNNER, owner="cluster"),
}


def done(cluster: Cluster, *commands: c.Command) -> None:
    for command in commands:
        assert cluster.apply(command).error is None


def add_user(cluster: Cluster, name: str, role: Role, kind: UserKind = UserKind.LOCAL) -> None:
    member = c.PutMember(project="default", user=name, role=role, owner="cluster")
    done(cluster, c.AddUser(name=name, user_kind=kind, owner="cluster"), member)


def a_token(token_id: str, owner: str, *known_by: str) -> c.CreateToken:
    return c.CreateToken(
        id=token_id, digest=token_id, user="ci", project="default", ends_at=10**9, owner=owner, known_by=known_by
    )


def a_run(run_id: str, owner: str, **fields: object) -> c.SubmitRun:
    return c.SubmitRun(run_id=run_id, project="default", owner=owner, plan=replace(a_plan(), **fields), source="")


def set_up(cluster: Cluster, version: int = 5) -> None:
    done(cluster, c.RaiseVersion(command_version=version))
    add_user(cluster, "ada", Role.ADMIN)
    add_user(cluster, "bob", Role.ADMIN)
    add_user(cluster, "ci", Role.EDITOR, UserKind.SERVICE)
    receiver = Receiver(url="https://example.org/", on=(End.CANCELLED,))
    done(cluster, c.PutReceiver(project="default", owner="ada", name="chat", receiver=receiver))
    done(cluster, a_token("of-ada", "ada"), a_token("made-with-it", "ci", "ada"), a_token("of-bob", "bob"))
    done(cluster, a_run("hers", "ada"), a_run("his", "bob"))


def column(cluster: Cluster, sql: str) -> list[object]:
    return [value for (value,) in cluster.db.execute(sql)]


def test_each_column_that_names_a_user_is_classified_once(cluster: Cluster) -> None:
    sql = """
    SELECT one.name, field.name FROM sqlite_master AS one, pragma_table_info(one.name) AS field WHERE one.type = 'table'
    """
    every = {f"{table}.{name}": name for table, name in cluster.db.execute(sql)}
    kinds = (owners.OF_ACCOUNT, owners.OF_DEPENDENT, owners.OF_CREDENTIAL, owners.OF_SETTING, owners.OF_HISTORY)
    classified = [one for kind in kinds for one in kind]
    assert len(classified) == len(set(classified)) and set(classified) <= every.keys()
    unknown = {one for one, name in every.items() if NAMES_A_USER.search(name)} - {*classified, *NO_NAMES}
    assert unknown == set(), "say in pistage/core/machine/access/owners.py what becomes of these when a user leaves"
    assert [one for one in owners.OF_DEPENDENT if f"FROM {one.partition('.')[0]} " not in owners.DEPENDENTS] == []


@pytest.mark.parametrize("loss", LOSSES)
def test_runs_tokens_and_channels_stop_when_their_owner_loses_the_role(cluster: Cluster, loss: str) -> None:
    set_up(cluster)
    done(cluster, a_run("earlier", "bob"), c.CancelRun(run_id="earlier", owner="bob", reason="to cause a notice"))
    assert column(cluster, "SELECT state FROM delivery") == ["waiting"]
    done(cluster, LOSSES[loss])
    assert (cluster.run("hers")[0], cluster.run("his")[0]) == ("cancelled", "queued")
    assert column(cluster, "SELECT id FROM token") == ["of-bob"]
    done(cluster, c.CancelRun(run_id="his", owner="bob", reason="to cause a notice"))
    assert column(cluster, "SELECT state FROM delivery") == ["given_up"] * 3
    (reason,) = column(cluster, "SELECT reason FROM delivery WHERE run_id = 'his'")
    assert "pistage notice add chat URL" in str(reason)


def test_demotion_stops_only_objects_that_need_the_lost_role(cluster: Cluster) -> None:
    set_up(cluster)
    done(cluster, c.PutMember(project="default", user="ada", role=Role.EDITOR, owner="cluster"))
    assert (cluster.run("hers")[0], column(cluster, "SELECT id FROM token")) == ("queued", ["of-bob"])
    add_user(cluster, "eve", Role.RUNNER)
    done(cluster, a_run("of-runner", "eve"), c.PutMember(project="other", user="eve", role=Role.VIEWER, owner="bob"))
    assert cluster.run("of-runner")[0] == "queued"


def test_losing_an_sso_group_cancels_the_runs_of_the_user(cluster: Cluster) -> None:
    set_up(cluster)
    done(
        cluster,
        c.SyncSsoUser(subject="s", name="eve", groups=("dev",), roles={"default": Role.EDITOR}, is_operator=False),
    )
    done(
        cluster, a_run("of-eve", "eve"), c.SyncSsoUser(subject="s", name="eve", groups=(), roles={}, is_operator=False)
    )
    assert cluster.run("of-eve") == ("cancelled", "eve has lost their role")


def test_expired_group_role_cancels_the_runs_of_the_user(cluster: Cluster) -> None:
    set_up(cluster)
    login = c.SyncSsoUser(subject="s", name="eve", groups=("dev",), roles={"default": Role.EDITOR}, is_operator=False)
    done(cluster, c.PutProject(name="default", is_strict=True, owner="cluster"), login, a_run("of-eve", "eve"))
    done(cluster, c.LapseGroups(at=limits.GROUPS_AGE_MS), c.LapseGroups(at=limits.GROUPS_AGE_MS))
    assert cluster.run("of-eve")[0] == "cancelled"
    ((*named, details),) = cluster.db.execute("SELECT action, project, target, details FROM audit")
    assert named == ["members.lapse", "default", "eve"] and '"editor"' in details and "run default" in details


def test_transfer_does_not_notify_the_url_of_the_removed_user(cluster: Cluster) -> None:
    set_up(cluster)
    done(cluster, c.RemoveUser(name="ada", heir="bob"), c.CancelRun(run_id="his", owner="bob", reason="for a notice"))
    assert set(column(cluster, "SELECT state FROM delivery")) == {"given_up"}


@pytest.mark.parametrize("loss", LOSSES)
def test_upgrade_revokes_tokens_created_by_users_who_left_earlier(cluster: Cluster, loss: str) -> None:
    set_up(cluster, version=4)
    done(cluster, a_token("of-cluster", "cluster"), LOSSES[loss], c.RaiseVersion(command_version=5))
    assert column(cluster, "SELECT id FROM token ORDER BY id") == ["made-with-it", "of-bob", "of-cluster"]
    assert column(cluster, "SELECT action || ' ' || target FROM audit") == ["tokens.remove of-ada"]


def test_notify_url_in_a_run_of_a_removed_user_is_not_called(cluster: Cluster) -> None:
    set_up(cluster)
    notify = Notify(url="https://example.org/ada", on=(End.CANCELLED,))
    done(cluster, a_run("telling", "ada", notify=(notify,)), LOSSES["removed"])
    assert column(cluster, "SELECT state FROM delivery WHERE receiver IS NULL") == ["given_up"]


def test_offboarding_stops_nothing_while_a_master_is_older(cluster: Cluster) -> None:
    set_up(cluster, version=4)
    done(cluster, LOSSES["removed"], c.CancelRun(run_id="his", owner="bob", reason="to cause a notice"))
    assert (cluster.run("hers")[0], len(column(cluster, "SELECT id FROM token"))) == ("queued", 3)
    assert column(cluster, "SELECT state FROM delivery") == ["waiting"]


def test_a_later_user_of_the_same_name_inherits_nothing(cluster: Cluster) -> None:
    set_up(cluster, version=4)
    secret = SealedSecret(project="default", name="prod", version=1, data_key="k", sealed="x")
    key, rule = DataKey(id="k", wrapped="w", wrapped_by="f"), SecretRule(approved_by=("ada", "bob"))
    done(cluster, c.PutSecret(owner="ada", secret=secret, rule=rule, new_key=key))
    done(cluster, LOSSES["removed"], c.RaiseVersion(command_version=5))
    add_user(cluster, "ada", Role.ADMIN)
    done(cluster, c.CancelRun(run_id="his", owner="bob", reason="to cause a notice"))
    assert column(cluster, "SELECT state FROM delivery") == ["given_up"]
    assert column(cluster, "SELECT id FROM token") == ["of-bob"]
    owner, text = cluster.db.execute("SELECT owner, rule FROM secret").fetchone()
    assert (owner, codec.from_json(SecretRule, text).approved_by) == ("ada (former)", ("ada (former)", "bob"))


@pytest.mark.parametrize(("heir", "code"), [("ada", Code.INVALID), ("nobody", Code.NOT_FOUND), ("ci", Code.CONFLICT)])
def test_removal_with_an_invalid_successor_changes_nothing(cluster: Cluster, heir: str, code: Code) -> None:
    set_up(cluster)
    before = list(cluster.db.execute("SELECT * FROM user, token, receiver, run"))
    error = cluster.apply(c.RemoveUser(name="ada", heir=heir)).error
    assert error is not None and error.code is code
    assert list(cluster.db.execute("SELECT * FROM user, token, receiver, run")) == before


@pytest.mark.parametrize("loss", ["removed", "no member"])
def test_in_flight_request_of_an_offboarded_user_is_rejected(cluster: Cluster, loss: str) -> None:
    set_up(cluster)
    done(cluster, LOSSES[loss])
    retry = c.RetryRun(run_id="again", retry_of="hers", owner="ada")
    invitation = c.MakeLoginLink(digest="d", owner="bob", age_ms=1, inviter="ada")
    for late in (a_run("late", "ada"), a_token("late", "ada"), retry, invitation):
        error = cluster.apply(late).error
        assert error is not None and error.code is Code.FORBIDDEN


def test_renamed_user_is_not_treated_as_removed(cluster: Cluster) -> None:
    set_up(cluster)
    add_user(cluster, "eve", Role.RUNNER)
    done(cluster, c.CancelRun(run_id="hers", owner="ada", reason="to end it"), c.RenameUser(name="ada", new_name="ida"))
    done(cluster, c.RetryRun(run_id="again", retry_of="hers", owner="eve"), c.RemoveUser(name="ida"))
    assert column(cluster, "SELECT id FROM token") == ["of-bob"]


def test_only_an_editor_can_retry_a_run_of_a_removed_user(cluster: Cluster) -> None:
    set_up(cluster)
    add_user(cluster, "eve", Role.RUNNER)
    done(cluster, LOSSES["removed"])
    error = cluster.apply(c.RetryRun(run_id="again", retry_of="hers", owner="eve")).error
    assert error is not None and "only an editor" in error.message
    done(cluster, c.RetryRun(run_id="again", retry_of="hers", owner="bob"))
