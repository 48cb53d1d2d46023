"""Tests of the restrictions on untrusted runs, such as those for pull requests from forks.

Their pipelines may name only the notification channels, queues and other resources that allow untrusted runs, and they
do not use up the limits of trusted runs. Every field of a plan (an expanded pipeline) must be classified as allowed or
forbidden.
"""

from collections.abc import Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.changes import QueueSettings, RunActivated
from pistage.core.commands import versions
from pistage.core.machine.runs.untrusted import (
    closed_action,
    confined,
    contributor_key,
    group_namespace,
    of_pull_request,
)
from pistage.core.notices import End, Notify, Receiver
from pistage.core.plans import untrusted
from pistage.core.plans.plan import Pin, Plan
from pistage.core.quotas import Quota
from pistage.core.trigger_settings import Webhook
from pistage.errors import PistageError
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

URL = "https://example.org/x"
ABOUT = {"project": "default", "owner": "o"}
NOTIFY = tuple(Notify(**to, on=tuple(End), body="x") for to in ({"to": "closed"}, {"to": "open"}, {"url": URL}))


@pytest.fixture
def older() -> Iterator[Cluster]:
    """Yield a cluster with a master that does not support allow-lists."""
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=versions.ALLOW_LISTS_SINCE - 1))
    yield cluster
    cluster.db.close()


@pytest.fixture
def cluster(older: Cluster) -> Cluster:
    older.apply(c.RaiseVersion(command_version=versions.ALLOW_LISTS_SINCE))
    return older


def column(cluster: Cluster, sql: str) -> list[Any]:
    return [row[0] for row in cluster.db.execute(sql)]


def furnish(cluster: Cluster) -> Plan:
    for name in ("closed", "open"):
        receiver = Receiver(url=URL, pipelines=(), allows_untrusted=name == "open")
        cluster.apply(c.PutReceiver(**ABOUT, name=name, receiver=receiver))
        cluster.apply(c.PutQueue(queue=QueueSettings(name=name), allows_untrusted=name == "open"))
    return replace(a_plan(), notify=NOTIFY, queue="closed")


def notified(cluster: Cluster) -> list[str | None]:
    cluster.apply(c.CancelRun(run_id="r1", owner="o", reason=""))
    return column(cluster, "SELECT receiver FROM delivery ORDER BY position")


def test_every_field_of_a_plan_is_classified() -> None:
    for kind, own in untrusted.OWN.items():
        assert sorted([*own.split(), *untrusted.GUARDED[kind]]) == sorted(kind.__struct_fields__)


def test_unclassified_field_is_forbidden_in_untrusted_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(untrusted._ALLOWED, Plan, untrusted._ALLOWED[Plan] - {"start_node"})
    plans = (a_plan(), replace(a_plan(), start_node="x"))
    refusals = [untrusted.confined(plan, receivers=(), is_queue_open=True)[0].refusal for plan in plans]
    assert refusals == ["", "an untrusted run may not set start_node"]


def test_untrusted_run_uses_only_allowed_channels_and_queues(cluster: Cluster) -> None:
    plan = furnish(cluster)
    cluster.submit(plan, is_untrusted=True)
    cluster.submit(replace(plan, queue="open"), "r2", is_untrusted=True)
    cluster.submit(plan, "r3")
    assert column(cluster, "SELECT queue FROM run ORDER BY id") == ["default", "open", "closed"]
    assert column(cluster, "SELECT json_array_length(notes) FROM run ORDER BY id") == [2, 1, 0]
    assert notified(cluster) == ["open"]


def test_pipeline_of_an_untrusted_webhook_is_not_restricted(cluster: Cluster) -> None:
    plan = furnish(cluster)
    put = cluster.apply(c.PutWebhook(**ABOUT, id="w", name="w", secret_if_new="s", webhook=Webhook(), source="x"))
    cluster.apply(c.DeliverWebhook(webhook_id="w", fence=put.index, keys=(), run_id="r1", plan=plan, is_untrusted=True))
    assert (column(cluster, "SELECT queue FROM run"), notified(cluster)) == (["closed"], ["closed", "open", None])


def test_upgrade_adds_existing_objects_to_the_allow_lists_for_untrusted_runs(older: Cluster) -> None:
    older.submit(furnish(older), is_untrusted=True)
    assert notified(older) == ["closed", "open", None]
    older.apply(c.PutAction(**ABOUT, name="Earlier", text="1", sha256="1"))
    older.apply(c.RaiseVersion(command_version=versions.ALLOW_LISTS_SINCE))
    for name in ("Earlier", "Later"):
        older.apply(c.PutAction(**ABOUT, name=name, text="2", sha256="2"))
    assert column(older, "SELECT name FROM action WHERE allows_untrusted") == ["Earlier", "Earlier"]
    older.submit(replace(a_plan(), queue="closed"), "r2", is_untrusted=True)
    assert column(older, "SELECT queue FROM run") == ["closed", "closed"]


@pytest.mark.parametrize(
    "limit",
    [
        c.PutQueue(queue=QueueSettings(name="default", limit=1)),
        c.PutProject(name="default", quota=Quota(runs=1), owner="o"),
    ],
)
@pytest.mark.parametrize(("version", "begun"), [(4, [("r1", False)]), (5, [("r1", True), ("r3", False)])])
def test_untrusted_run_does_not_take_the_slot_of_a_trusted_run(
    older: Cluster, limit: c.Command, version: int, begun: list[tuple[str, bool]]
) -> None:
    older.apply(c.RaiseVersion(command_version=version))
    older.apply(limit)
    older.register()
    changes = []
    for run_id in ("r1", "r2", "r3", "r4"):
        older.submit(run_id=run_id, is_untrusted=run_id < "r3")
        changes += older.assign(attempt_id=run_id, run_id=run_id).changes
    assert [(one.run_id, one.is_apart) for one in changes if isinstance(one, RunActivated)] == begun


def retry(cluster: Cluster, old: str, new: str) -> PistageError | None:
    cluster.apply(c.CancelRun(run_id=old, owner="o", reason=""))
    return cluster.apply(c.RetryRun(run_id=new, retry_of=old, owner="o")).error


@pytest.mark.parametrize(("version", "queue", "receivers"), [(5, "open", ["open"]), (6, "default", [])])
def test_retry_of_a_submitted_run_loses_the_queue_and_channel_that_were_closed(
    cluster: Cluster, version: int, queue: str, receivers: list[str]
) -> None:
    cluster.apply(c.RaiseVersion(command_version=version))
    cluster.submit(replace(furnish(cluster), queue="open"), "r0", is_untrusted=True)
    cluster.apply(c.PutReceiver(**ABOUT, name="open", receiver=Receiver(url=URL, pipelines=())))
    cluster.apply(c.PutQueue(queue=QueueSettings(name="open"), allows_untrusted=False))
    assert retry(cluster, "r0", "r1") is retry(cluster, "r1", "r2") is None
    assert column(cluster, "SELECT queue FROM run ORDER BY id") == ["open", queue, queue]
    assert column(cluster, "SELECT receiver FROM delivery WHERE run_id = 'r1'") == receivers


def test_retries_of_an_untrusted_webhook_run_are_not_restricted(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    plan = furnish(cluster)
    put = cluster.apply(c.PutWebhook(**ABOUT, id="w", name="w", secret_if_new="s", webhook=Webhook(), source="x"))
    cluster.apply(c.DeliverWebhook(webhook_id="w", fence=put.index, keys=(), run_id="r1", plan=plan, is_untrusted=True))
    assert retry(cluster, "r1", "r2") is retry(cluster, "r2", "r3") is None
    assert column(cluster, "SELECT queue FROM run WHERE is_untrusted") == ["closed"] * 3


def test_untrusted_run_of_a_registered_action_may_call_a_closed_action(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    for name in ("Outer", "Inner"):
        cluster.apply(c.PutAction(**ABOUT, name=name, text=name, sha256=name))
    plan = replace(a_plan(), pins=(Pin(name="Inner", version=1, sha256="Inner"),))
    for run_id, source in (("r1", "Outer"), ("r2", "a submitted file")):
        cluster.apply(c.SubmitRun(**ABOUT, run_id=run_id, plan=plan, source=source, is_untrusted=True))
    assert column(cluster, "SELECT sentence(reason) FROM run ORDER BY id") == [
        "",
        "an untrusted run may not use the action 'Inner'",
    ]
    assert retry(cluster, "r1", "r3") is None


def test_open_channel_of_another_project_opens_nothing(cluster: Cluster) -> None:
    plan = furnish(cluster)
    assert [len(confined(cluster.db, project, plan)[0].notify) for project in ("default", "other")] == [1, 0]


def test_only_the_projects_own_closed_action_is_refused(cluster: Cluster) -> None:
    def closed(*names: str, version: int = 1, submitted: str | None = None) -> str | None:
        pins = tuple(Pin(name=name, version=version, sha256="") for name in names)
        return closed_action(cluster.db, "default", replace(a_plan(), pins=pins), submitted)

    cluster.apply(c.PutAction(**ABOUT, name="open", text="foreign", sha256="0"))
    cluster.db.execute("UPDATE action SET project = 'other'")
    for name in ("closed", "open"):
        cluster.apply(c.PutAction(**ABOUT, name=name, text=name, sha256=name, allows_untrusted=name == "open"))
    assert closed("closed") is None  # older masters must reach the same result
    cluster.apply(c.RaiseVersion(command_version=versions.ENVIRONMENT_RULES_SINCE))
    assert closed("open", "closed") == closed("closed", submitted="foreign") == "closed"
    assert closed("closed", version=0) is None  # a predefined action of the same name


def test_contributors_are_isolated_once_all_masters_support_it() -> None:
    cluster = Cluster()

    def keys(*, is_untrusted: bool) -> list[str | None]:
        tx, known = SimpleNamespace(db=cluster.db), (of_pull_request("hook", number) for number in (7, None))
        return [contributor_key(tx, is_untrusted=is_untrusted, known=one, run_id="r1") for one in known]

    assert keys(is_untrusted=True) == [None, None]
    cluster.apply(c.RaiseVersion(command_version=versions.CONTRIBUTOR_ISOLATION_SINCE))
    assert keys(is_untrusted=True) == ["pull request 7 of hook", "run r1"]
    assert keys(is_untrusted=False) == [None, None]


def test_each_contributor_and_repository_has_its_own_concurrency_groups() -> None:
    owners = [(None, None), (None, "shop"), ("ann/fork", "shop")]
    assert [group_namespace("web", *one) for one in owners] == ["web", "web:repository shop", "web:ann%2Ffork"]
