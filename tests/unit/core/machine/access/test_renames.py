"""Tests of renaming a user: what moves to the new name, and who may take the old name."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.approvals import ApprovalTerms, Approver, satisfies_approved_by
from pistage.core.machine.access.rows import account_of
from pistage.core.notices import End, Receiver
from pistage.core.plans.approvals import Approval
from pistage.core.plans.secrets import DataKey, SealedSecret, SecretRule
from pistage.errors import Code
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan, a_task

RENAME = c.RenameUser(name="ada", new_name="lovelace")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=5))
    for name in ("ada", "bob"):
        cluster.apply(c.AddUser(name=name, owner="cluster"))
        cluster.apply(c.PutMember(project="default", user=name, role=Role.ADMIN, owner="cluster"))
    yield cluster
    cluster.db.close()


def refusal_of(cluster: Cluster, command: c.Command) -> Code | None:
    error = cluster.apply(command).error
    return error and error.code


def resolve(cluster: Cluster) -> None:
    due = cluster.db.execute("SELECT run_id, position FROM task WHERE late_state = 'due' AND state = 'pending'")
    cluster.apply(c.ResolveTasks(resolutions=tuple(c.Resolution(run_id=one, position=at) for one, at in due)))


def ask(cluster: Cluster, owner: str, *by: str) -> None:
    plan = a_plan(replace(a_task("deploy"), approval=Approval(by=by)))
    cluster.apply(c.SubmitRun(run_id="r1", project="default", owner=owner, plan=plan, source=""))
    resolve(cluster)


def approve(cluster: Cluster, owner: str, run_id: str = "r1") -> Code | None:
    decision = c.DecideApproval(run_id=run_id, task="deploy", owner=owner, role_max=Role.ADMIN, is_approved=True)
    return refusal_of(cluster, decision)


def put_secret(cluster: Cluster, *approved_by: str) -> None:
    key = DataKey(id="k", wrapped_by="w", wrapped="x")
    secret = SealedSecret(project="default", name="prod", version=1, data_key="k", sealed="s")
    command = c.PutSecret(owner="bob", secret=secret, rule=SecretRule(approved_by=approved_by), new_key=key)
    assert refusal_of(cluster, command) is None


def value(cluster: Cluster, sql: str) -> str:
    return str(cluster.db.execute(sql).fetchone()[0])


def test_roles_channels_and_unfinished_runs_move_to_the_new_name(cluster: Cluster) -> None:
    receiver = Receiver(url="https://example.org/", on=(End.CANCELLED,))
    cluster.apply(c.PutReceiver(project="default", owner="ada", name="chat", receiver=receiver))
    ask(cluster, "ada")
    assert [refusal_of(cluster, RENAME) for _ in range(2)] == [None, None]  # repeated, as after a lost response
    account = account_of(cluster.db, "lovelace")
    assert account is not None
    assert (account.roles, account_of(cluster.db, "ada")) == ({"default": Role.ADMIN}, None)
    assert {value(cluster, f"SELECT owner FROM {table}") for table in ("receiver", "run")} == {"lovelace"}


def test_rename_does_not_allow_self_approval(cluster: Cluster) -> None:
    ask(cluster, "ada")
    cluster.apply(RENAME)
    cluster.apply(c.RenameUser(name="lovelace", new_name="countess"))
    assert approve(cluster, "countess") is Code.FORBIDDEN
    assert approve(cluster, "bob") is None


def test_renamed_starter_cannot_approve_a_retry_of_their_run(cluster: Cluster) -> None:
    ask(cluster, "ada")
    cluster.apply(c.CancelRun(run_id="r1", owner="bob", reason="not now"))
    cluster.apply(RENAME)
    assert refusal_of(cluster, c.RetryRun(run_id="r2", retry_of="r1", owner="bob")) is None
    resolve(cluster)
    assert approve(cluster, "lovelace", "r2") is Code.FORBIDDEN


def test_old_name_in_a_pipeline_still_refers_to_the_user(cluster: Cluster) -> None:
    cluster.apply(RENAME)
    ask(cluster, "cluster", "ada")
    assert [approve(cluster, name) for name in ("bob", "ada", "lovelace")] == [Code.FORBIDDEN, Code.FORBIDDEN, None]


def test_earlier_approval_still_satisfies_a_secret_rule(cluster: Cluster) -> None:
    put_secret(cluster, "ada", "group:ada")
    ask(cluster, "bob")
    assert approve(cluster, "ada") is None
    assert "former_names" not in value(cluster, "SELECT approver FROM approval")  # as masters of version 4 store it
    cluster.apply(RENAME)
    rule = codec.from_json(SecretRule, value(cluster, "SELECT rule FROM secret"))
    who = codec.from_json(Approver, value(cluster, "SELECT approver FROM approval"))
    assert rule.approved_by == ("lovelace", "group:ada")
    assert satisfies_approved_by(who, ApprovalTerms(), rule.approved_by)
    assert not satisfies_approved_by(who, ApprovalTerms(starters=("ada",)), rule.approved_by)


def test_old_name_is_reserved_for_its_user(cluster: Cluster) -> None:
    cluster.apply(RENAME)
    sso = c.SyncSsoUser(subject="i 1", name="ada", groups=(), roles={}, is_operator=True)
    takers = [c.AddUser(name="ada", owner="cluster"), c.RenameUser(name="bob", new_name="ada"), sso]
    assert {refusal_of(cluster, one) for one in takers} == {Code.CONFLICT}
    assert refusal_of(cluster, c.RenameUser(name="lovelace", new_name="ada")) is None
    assert refusal_of(cluster, RENAME) is None
    cluster.apply(c.RemoveUser(name="lovelace"))
    assert {refusal_of(cluster, one) for one in takers} == {Code.CONFLICT}


def test_taking_the_name_of_a_removed_user_inherits_nothing(cluster: Cluster) -> None:
    put_secret(cluster, "ada")
    assert refusal_of(cluster, c.RenameUser(name="bob", new_name="ada")) is Code.CONFLICT
    cluster.apply(c.RemoveUser(name="ada"))
    assert refusal_of(cluster, c.RenameUser(name="bob", new_name="ada")) is None
    assert "ada" not in codec.from_json(SecretRule, value(cluster, "SELECT rule FROM secret")).approved_by
