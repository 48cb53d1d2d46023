"""Tests of each condition for an environment's secret, with two repositories that both have a `production`."""

from typing import Any

import pytest

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.access import UserKind
from pistage.core.approvals import ApprovalTerms, Approver
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.environments import SHARED, EnvironmentRule
from pistage.errors import PistageError
from pistage.master.secrets import environment_grants as grants
from pistage.value import replace
from tests.support.core.definition.documents import plan_of
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.machine.suspended_runs import a_run, suspend

RULE = EnvironmentRule(repositories=("shop",), repository_ids=("shop",), branches=("main",))
TARGET = grants.DeploymentTarget(name="production", scope="shop", identity="shop/production", rule=RULE, has_lock=True)
SECRET = SecretRule(environments=(TARGET.name,), environment_ids=(TARGET.identity,))
KNOWN = [
    {"scope": scope, "name": name, "identity": f"{scope}/{name}", "rule": codec.to_json(EnvironmentRule, rule)}
    for scope, name, rule in [
        ("shop", "production", RULE),
        ("blog", "production", RULE),
        (SHARED, "staging", RULE),
        ("shop", "open", EnvironmentRule()),
    ]
]


def bound(name: str, *repositories: str) -> SecretRule:
    return grants.bound_to(SecretRule(repositories=repositories), [name], KNOWN)


def test_repositories_select_among_environments_of_one_name() -> None:
    assert bound("production", "blog").environment_ids == ("blog/production",)
    assert bound("production", "shop", "blog").environment_ids == ("shop/production", "blog/production")
    assert bound("staging").environment_ids == bound("staging", "blog").environment_ids == ("/staging",)


@pytest.mark.parametrize(
    ("name", "hint"), [("production", "select one"), ("open", "--repo shop"), ("missing", "--repo REPOSITORY")]
)
def test_secret_is_not_bound_to_an_ambiguous_unprotected_or_missing_environment(name: str, hint: str) -> None:
    with pytest.raises(PistageError) as refusal:
        bound(name)
    assert hint in refusal.value.hint


def test_secret_is_not_taken_from_another_environment() -> None:
    removed = replace(SECRET, environment_ids=("removed",))
    for old in (SECRET, removed):
        grants.refuse_to_overwrite("key", old, SECRET, KNOWN)
    for old, new in ((SECRET, bound("production", "blog")), (removed, bound("staging"))):
        with pytest.raises(PistageError, match="another environment"):
            grants.refuse_to_overwrite("key", old, new, KNOWN)


@pytest.mark.parametrize(
    ("target", "run", "reason"),
    [
        (None, {}, "this task does not"),
        (replace(TARGET, name="staging"), {}, "deploys to staging"),
        (replace(TARGET, identity="blog/production"), {}, "another production"),
        (replace(TARGET, rule=EnvironmentRule()), {}, "has no rule"),
        (replace(TARGET, has_lock=False), {}, "does not hold its lock"),
        (replace(TARGET, rule=replace(RULE, approved_by=("ann",))), {}, "requires approval by ann"),
        (TARGET, {"has_repository": False}, "no current repository"),
        (TARGET, {"repository": "blog", "repository_id": "blog"}, "run is for branch main of blog"),
        (TARGET, {"ref": "refs/heads/topic"}, "run is for branch topic"),
    ],
)
async def test_each_condition_alone_denies_the_secret(
    target: grants.DeploymentTarget | None, run: dict[str, Any], reason: str
) -> None:
    task = a_run(replica := LocalReplica())
    await grants.refuse_unless_owned(replica.state, task, TARGET, "key", SECRET)
    with pytest.raises(PistageError, match=reason):
        await grants.refuse_unless_owned(replica.state, task | run, target, "key", SECRET)


async def test_suspension_closes_only_an_environment_with_a_rule() -> None:
    suspend(replica := LocalReplica(), "")
    await grants.refuse_if_branch_suspended(replica.state, a_run(replica), replace(TARGET, rule=EnvironmentRule()))
    with pytest.raises(PistageError, match="is suspended"):
        await grants.refuse_unless_owned(replica.state, a_run(replica), TARGET, "key", SECRET)


async def test_only_a_running_deployment_has_the_lock() -> None:
    replica = LocalReplica()
    assert await grants.load_target(replica.state, a_run(replica)) is None
    replica.apply(c.PutEnvironment(project="default", name="production", rule=EnvironmentRule()))
    task = a_run(replica, plan=plan_of("name: CD\nimage: busybox\ntasks: {ship: {run: x, deploys: production}}"))
    for state in ("queued", "running"):
        replica.db.execute("UPDATE deployment SET state = ?", (state,))
        assert (await grants.load_target(replica.state, task)).has_lock is (state == "running")


def test_approval_must_come_from_a_listed_approver_if_there_are_any() -> None:
    ann = Approver(name="ann", kind=UserKind.LOCAL)
    approval = {"approver": codec.to_json(Approver, ann), "terms": codec.to_json(ApprovalTerms, ApprovalTerms())}
    assert not grants.is_approved(None, ())
    for approvers in ((), ("bob", "ann")):
        grants.refuse_unless_approved(approval, approvers, "", "")
    with pytest.raises(PistageError, match="ann gave it"):
        grants.refuse_unless_approved(approval, ("bob",), "", "")


def test_subject_names_the_repository_unless_the_environment_is_shared() -> None:
    assert TARGET.subject("web") == "project:web:repository:shop:environment:production"
    assert replace(TARGET, scope=SHARED, name="a:%").subject("web") == "project:web:environment:a%3A%25"
