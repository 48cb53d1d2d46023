"""Tests of fair sharing of cluster-wide limits, which stops one project from using up a limit.

A project's share is three quarters of what the other projects leave.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import count

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.commands import versions
from pistage.core.notices import End, Notify
from pistage.core.shares import FairShareSlots
from pistage.core.trigger_settings import Webhook
from pistage.errors import PistageError
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(limits, "WEBHOOKS_MAX", 16)
    cluster = Cluster()
    yield cluster
    cluster.db.close()


def add(cluster: Cluster, project: str, name: str) -> PistageError | None:
    about = {"id": f"{project}/{name}", "project": project, "owner": "o", "name": name}
    return cluster.apply(c.PutWebhook(**about, secret_if_new="s", webhook=Webhook(), source="x")).error


def fill(cluster: Cluster, project: str) -> int:
    return next(number for number in count() if add(cluster, project, f"w{number}"))


def test_project_can_use_at_most_three_quarters_of_the_remaining_capacity(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    assert [fill(cluster, project) for project in ("web", "api", "default")] == [12, 3, 1]
    assert add(cluster, "web", "w0") is None, "what it has can be changed"


def test_error_states_the_share_of_the_project(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    cluster.apply(c.PutProject(name="web", owner="o"))
    fill(cluster, "default")
    assert "project default has 12 webhooks; its share of the cluster's 16 is 12" in str(add(cluster, "default", "x"))


@pytest.mark.parametrize(("version", "project"), [(versions.NEWEST, "default"), (4, "web")])
def test_shares_do_not_apply_with_one_project_or_older_masters(cluster: Cluster, version: int, project: str) -> None:
    cluster.apply(c.RaiseVersion(command_version=version))
    assert fill(cluster, project) == 16


@pytest.mark.parametrize(
    ("version", "other", "most"),
    [
        (6, c.PutProject(name="default", owner="o", is_public=True), 16),
        (5, c.PutProject(name="default", owner="o", is_public=True), 12),
        (6, c.PutProject(name="api", owner="o"), 12),
        (6, c.SubmitRun(run_id="r", project="default", owner="o", plan=a_plan(), source=""), 12),
    ],
)
def test_added_project_gets_the_whole_limit_while_no_other_is_in_use(
    cluster: Cluster, version: int, other: c.Command, most: int
) -> None:
    for command in (c.RaiseVersion(command_version=version), c.PutProject(name="web", owner="o"), other):
        assert cluster.apply(command).error is None
    assert fill(cluster, "web") == most


def test_notifications_are_dropped_first_from_the_project_with_the_most_pending(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "NOTICES_WAITING_MAX", 3)
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    plan = replace(a_plan(), notify=(Notify(url="https://example.org/", on=tuple(End)),))
    for at, project in enumerate(("api", "web", "web", "web", "web")):
        cluster.apply(c.SubmitRun(at=at, run_id=f"r{at}", project=project, owner="o", plan=plan, source=""))
        cluster.apply(c.CancelRun(at=at, run_id=f"r{at}", owner="o", reason=""))
    waiting = cluster.db.execute("SELECT run_id FROM delivery WHERE state = 'waiting' ORDER BY run_id")
    assert [run_id for (run_id,) in waiting] == ["r0", "r3", "r4"]


def test_slots_are_shared_fairly_and_released() -> None:
    places = FairShareSlots("listeners")
    for _ in range(2):
        with ExitStack() as held:
            for _ in range(3):
                held.enter_context(places.taken("web", 4))
            with pytest.raises(PistageError, match="its share of listeners"):
                held.enter_context(places.taken("web", 4))
            held.enter_context(places.taken("api", 4))
