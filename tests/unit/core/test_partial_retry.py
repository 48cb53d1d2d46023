"""Tests of choosing which tasks run again when only part of a run is retried.

Failed tasks are rerun; a succeeded task is retained unless it depends on a retried task. A retry "from" a task also
reruns that task and those after it.
"""

import random
from dataclasses import replace

import pytest

from pistage.core.model import State
from pistage.core.partial_retry import RetryCandidate, also_repeated, kept_when_retrying_failed, kept_when_retrying_from
from pistage.errors import Code, PistageError


def ended(
    name: str, state: str = "succeeded", *needs: str, gang: str | None = None, planned: bool = False
) -> RetryCandidate:
    return RetryCandidate(name=name, state=State(state), needs=needs, gang=gang, is_skip_planned=planned)


DIAMOND = (
    ended("fetch"),
    ended("build", "succeeded", "fetch"),
    ended("lint", "failed", "fetch"),
    ended("ship", "skipped", "build", "lint"),
)


def test_failed_tasks_are_retried_and_succeeded_ones_are_not() -> None:
    assert kept_when_retrying_failed(DIAMOND) == ("fetch", "build")


@pytest.mark.parametrize("state", ["failed", "lost", "cancelled"])
def test_lost_and_cancelled_tasks_are_retried_like_failed_ones(state: str) -> None:
    assert kept_when_retrying_failed((ended("a"), ended("b", state))) == ("a",)


def test_indirect_dependents_of_a_retried_task_are_retried() -> None:
    tasks = (ended("a", "failed"), ended("b", "skipped", "a"), ended("always", "succeeded", "b"), ended("c"))
    assert kept_when_retrying_failed(tasks) == ("c",)


def test_tasks_that_share_a_volume_with_a_retried_one_are_retried() -> None:
    tasks = (
        ended("write", gang="g1"),
        ended("read", "failed", "write", gang="g1"),
        ended("report", "succeeded", "write"),
        ended("other", gang="g2"),
        ended("another", gang="g2"),
    )
    assert kept_when_retrying_failed(tasks) == ("other", "another")


def test_a_skipped_task_causes_no_retries_of_others() -> None:
    tasks = (
        ended("a"),
        ended("on failure", "skipped", "a"),
        ended("tell", "succeeded", "on failure"),
        ended("x", "failed"),
    )
    assert kept_when_retrying_failed(tasks) == ("a", "tell")


def test_tasks_skipped_by_the_plan_cause_no_retries() -> None:
    tasks = (ended("a", "failed"), ended("b", "skipped", "a", planned=True), ended("c", "succeeded", "b"))
    assert kept_when_retrying_failed(tasks) == ("c",)


def test_a_partial_retry_without_a_failed_task_is_refused() -> None:
    with pytest.raises(PistageError, match="no task of the run has failed") as caught:
        kept_when_retrying_failed((ended("a"), ended("b", "skipped", "a")))
    assert caught.value.code is Code.CONFLICT and "--from" in str(caught.value.hint)


def test_a_retry_from_a_task_includes_later_and_failed_tasks() -> None:
    assert kept_when_retrying_from(DIAMOND, "build") == ("fetch",)
    assert kept_when_retrying_from(DIAMOND, "ship") == ("fetch", "build")
    assert kept_when_retrying_from(DIAMOND, "fetch") == ()
    assert kept_when_retrying_from((ended("a"), ended("b", "succeeded", "a"), ended("c")), "b") == ("a", "c")


def test_retry_from_an_unknown_task_lists_the_known_tasks() -> None:
    with pytest.raises(PistageError, match="no task 'biuld'") as caught:
        kept_when_retrying_from(DIAMOND, "biuld")
    assert caught.value.code is Code.NOT_FOUND and "fetch, build, lint, ship" in str(caught.value.hint)


def test_a_retry_from_a_task_that_the_plan_skips_is_refused() -> None:
    with pytest.raises(PistageError, match="skipped by the plan"):
        kept_when_retrying_from((ended("a", "skipped", planned=True), ended("b")), "a")


def test_no_retained_task_needs_a_retried_one_in_random_graphs() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        tasks = [
            ended(
                f"t{n}",
                rng.choice(["succeeded", "succeeded", "succeeded", "failed"]),
                *rng.sample([f"t{m}" for m in range(n)], rng.randint(0, min(n, 2))),
                gang=rng.choice([None, None, "g1", "g2"]),
            )
            for n in range(rng.randint(1, 12))
        ]
        if all(task.state is State.SUCCEEDED for task in tasks):
            continue
        kept = set(kept_when_retrying_failed(tasks))
        gangs_again = {task.gang for task in tasks if task.name not in kept} - {None}
        for task in tasks:
            if task.name in kept:
                assert task.state is State.SUCCEEDED, seed
                assert set(task.needs) <= kept, seed
                assert task.gang not in gangs_again, seed


LEGS = (
    ended("list"),
    ended("load", "failed", "list"),
    ended("sum", "succeeded", "load"),
    replace(ended("load:a", "succeeded", "list"), leg_of="load"),
    replace(ended("load:b", "failed", "list"), leg_of="load"),
)


def test_only_failed_matrix_jobs_and_dependents_are_retried() -> None:
    assert kept_when_retrying_failed(LEGS) == ("list", "load:a")


def test_retry_from_a_matrix_reruns_all_its_jobs() -> None:
    assert kept_when_retrying_from(LEGS, "load") == ("list",)
    assert kept_when_retrying_from(LEGS, "load:a") == ("list",)
    assert kept_when_retrying_from(LEGS, "list") == ()


def test_only_the_tasks_that_were_not_asked_for_count_as_also_repeated() -> None:
    tasks = [
        RetryCandidate(name="make", state=State.SUCCEEDED, gang="g"),
        RetryCandidate(name="lint", state=State.SUCCEEDED),
        RetryCandidate(name="send", state=State.FAILED, gang="g"),
        RetryCandidate(name="send:1", state=State.SUCCEEDED, gang="g", leg_of="send"),
        RetryCandidate(name="send:2", state=State.FAILED, gang="g", leg_of="send"),
        RetryCandidate(name="clean", state=State.SUCCEEDED, needs=("send",)),
    ]
    assert also_repeated(tasks, kept_when_retrying_failed(tasks), None) == ["make", "send:1"]
    assert also_repeated(tasks, kept_when_retrying_from(tasks, "send"), "send") == ["make"]
