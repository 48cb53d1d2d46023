"""Tests of how the state machine lets a task wait during an outage of its Git provider."""

import pytest

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from pistage.core.reason_sentences import cause_of
from pistage.errors import PistageError
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

MINUTE = 60_000
DOWN = Result(state=State.FAILED, failure=FailureClass.PULL, reason="the server answered 503")


def a_cluster(**task: object) -> Cluster:
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    cluster.register()
    cluster.submit(a_plan(a_task(**task)))
    return cluster


def column(cluster: Cluster, name: str) -> object:
    return cluster.db.execute(f"SELECT {name} FROM task").fetchone()[0]


def begin(cluster: Cluster) -> dict[str, object]:
    cluster.now = max(cluster.now, column(cluster, "ready_at"))
    attempt_id = f"t{cluster.index}"
    key = {"at": cluster.now, "attempt_id": attempt_id, "fence": cluster.assign(attempt_id=attempt_id).value["fence"]}
    cluster.report(c.Accepted(**key))
    return key


def outage(cluster: Cluster, minutes: int) -> None:
    """Fail every attempt that is due within this time."""
    end = cluster.now + minutes * MINUTE
    while column(cluster, "state") == "queued" and column(cluster, "ready_at") < end:
        cluster.report(c.Finished(**begin(cluster), result=DOWN, provider_wait_ms=30 * MINUTE))


@pytest.mark.parametrize("gang", [None, "g"])
def test_outage_of_twenty_minutes_spends_no_retry(gang: str | None) -> None:
    outage(cluster := a_cluster(gang=gang), 20)
    cause = cause_of(column(cluster, "reason"))
    assert (cause["code"], cause["until"]) == ("waits_for_provider", "1970-01-01T00:30:01Z")
    assert (cause["cause"]["message"], column(cluster, "failures")) == (DOWN.reason, "{}")
    assert 10 < column(cluster, "attempts") < 20
    cluster.report(c.Finished(**begin(cluster), result=DONE))
    assert cluster.run()[0] == "succeeded"


def test_task_fails_at_the_limit_although_it_has_retries() -> None:
    outage(cluster := a_cluster(retry=retrying(pull=3)), 60)
    assert cluster.now == 1_000 + 30 * MINUTE
    said = "the Git provider was unavailable for longer than the provider_wait of 1800 s: the server answered 503"
    assert cluster.run() == ("failed", f"task 'main': {said}")


def test_second_outage_gets_the_whole_wait_again() -> None:
    outage(cluster := a_cluster(retry=retrying(failure=1)), 20)
    cluster.report(c.Finished(**begin(cluster), result=FAILED))
    outage(cluster, 20)
    assert cluster.states() == {"main": "queued"}


@pytest.mark.parametrize("case", ["step", "cancelled", "failure"])
def test_task_waits_only_if_the_outage_alone_kept_it_from_starting(case: str) -> None:
    key = begin(cluster := a_cluster())
    if case == "step":
        cluster.report(c.StepStarted(**key, step="1"))
    if case == "cancelled":
        cluster.apply(c.CancelRun(run_id="r1", owner="ada", reason="no"))
    cluster.report(c.Finished(**key, result=FAILED if case == "failure" else DOWN, provider_wait_ms=MINUTE))
    assert State(cluster.run()[0]).is_terminal
    assert cause_of(column(cluster, "reason"))["code"] == "attempt_ended"


def test_wait_that_no_date_could_express_is_rejected_before_it_reaches_the_log() -> None:
    sent = codec.to_plain(c.Finished, c.Finished(at=1, attempt_id="t", fence=1, result=DOWN, provider_wait_ms=1))
    assert codec.from_plain(c.Finished, sent).provider_wait_ms == 1
    with pytest.raises(PistageError):
        codec.from_plain(c.Finished, sent | {"provider_wait_ms": 2**52})
