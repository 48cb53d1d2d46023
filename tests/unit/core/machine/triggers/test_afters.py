"""Tests of pipeline chaining (`after` rules) in the masters' state machine.

A rule starts a downstream run of one pipeline, exactly once, when a run of another pipeline finishes.
"""

from collections.abc import Iterator
from typing import Any, cast

import pytest

from pistage.core import commands as c
from pistage.core import limits, machine
from pistage.core.model import State
from pistage.core.plans.plan import Plan
from pistage.core.trigger_settings import After, AfterRule, Ending
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task

DEPLOY = a_plan(name="deploy")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.register()
    yield cluster
    cluster.db.close()


def put(cluster: Cluster, definition: str = "deploy", *pipelines: str, state: Ending = Ending.SUCCEEDED) -> Any:
    afters = tuple(After(pipeline=name, state=state) for name in pipelines or ("build",))
    return cluster.apply(
        c.PutAfter(
            at=cluster.now,
            id=f"id-{definition}",
            project="default",
            owner="o",
            definition=definition,
            source="text",
            rule=AfterRule(afters=afters),
        )
    )


def end(cluster: Cluster, run_id: str, name: str = "build", result: Any = DONE) -> None:
    cluster.submit(a_plan(name=name), run_id)
    cluster.run_to("main", result, run_id)


def due(cluster: Cluster) -> list[tuple[str, str]]:
    sql = "SELECT after_id, run_id FROM after_due WHERE outcome = '' ORDER BY after_id, run_id"
    return cluster.db.execute(sql).fetchall()


def fire(
    cluster: Cluster, *runs: str, definition: str = "deploy", plan: Plan | None = DEPLOY, **said: Any
) -> list[str]:
    row = cluster.db.execute("SELECT fence FROM after_rule WHERE definition = ?", (definition,)).fetchone()
    fires = tuple(c.AfterFire(after_run=run_id, run_id=f"{definition}-{run_id}") for run_id in runs)
    given = {"fence": row[0] if row else 0, "after_id": f"id-{definition}"} | said
    outcome = cluster.apply(c.FireAfters(at=cluster.now, fires=fires, plan=plan, **given))
    assert outcome.error is None
    return cast(list[str], outcome.value["verdicts"])


def history(cluster: Cluster) -> list[tuple[str, str, str | None, str]]:
    sql = "SELECT run_id, outcome, made_run_id, reason FROM after_due WHERE outcome <> '' ORDER BY run_id"
    return cluster.db.execute(sql).fetchall()


def test_finished_run_starts_one_downstream_run(cluster: Cluster) -> None:
    put(cluster)
    end(cluster, "r1")
    assert due(cluster) == [("id-deploy", "r1")]
    assert fire(cluster, "r1") == [""]
    assert fire(cluster, "r1") == ["it was decided before"]
    assert (due(cluster), history(cluster)) == ([], [("r1", "ran", "deploy-r1", "")])
    row = cluster.db.execute("SELECT started_by, owner, source FROM run WHERE id = 'deploy-r1'").fetchone()
    assert row == ('{"depth":1,"kind":"run","name":"build#1","nominal":null,"run_id":"r1"}', "o", "text")
    assert cluster.db.execute("SELECT COUNT(*) FROM run").fetchone() == (2,)


def test_leader_is_notified_when_a_downstream_run_is_due(cluster: Cluster) -> None:
    assert not put(cluster).has_due_afters
    cluster.submit(a_plan(name="build"))
    outcome = cluster.run_to("main", DONE)
    assert outcome.has_due_afters
    cluster.submit(a_plan(name="other"), "r2")
    assert not cluster.run_to("main", DONE, "r2").has_due_afters
    assert put(cluster).has_due_afters  # the leader's cached plan may be outdated


@pytest.mark.parametrize(
    ("wanted", "ends"),
    [(Ending.SUCCEEDED, {"done"}), (Ending.FAILED, {"failed"}), (Ending.ENDED, {"done", "failed", "cancelled"})],
)
def test_only_the_chosen_results_start_a_downstream_run(cluster: Cluster, wanted: Ending, ends: set[str]) -> None:
    put(cluster, state=wanted)
    end(cluster, "done")
    end(cluster, "failed", result=FAILED)
    end(cluster, "other", name="other")
    cluster.submit(a_plan(name="build"), "cancelled")
    cluster.apply(c.CancelRun(at=cluster.now, run_id="cancelled", owner="o", reason=""))
    assert {run_id for _, run_id in due(cluster)} == ends


@pytest.mark.parametrize("state", list(State))
def test_after_conditions_match_only_the_corresponding_terminal_states(state: State) -> None:
    met = {wanted for wanted in Ending if After(pipeline="x", state=wanted).is_met_by(state)}
    assert (Ending.ENDED in met) is state.is_terminal
    assert (Ending.FAILED in met) is (state in {State.FAILED, State.LOST})
    assert (Ending.SUCCEEDED in met) is (state is State.SUCCEEDED)


def test_a_run_that_ends_at_submission_also_starts_others(cluster: Cluster) -> None:
    put(cluster, state=Ending.ENDED)
    cluster.submit(a_plan(a_task(skip_reason="nothing to do"), name="build"))
    assert cluster.run()[0] == "succeeded"
    assert due(cluster) == [("id-deploy", "r1")]


def test_runs_of_other_projects_start_nothing(cluster: Cluster) -> None:
    put(cluster)
    plan = a_plan(name="build")
    cluster.apply(c.SubmitRun(at=1, run_id="r1", project="other", owner="o", plan=plan, source=""))
    cluster.run_to("main", DONE)
    assert due(cluster) == []


def test_finished_run_triggers_every_rule_that_names_its_pipeline(cluster: Cluster) -> None:
    put(cluster)
    put(cluster, "report", "build", "test")
    end(cluster, "r1")
    end(cluster, "r2", name="test")
    assert due(cluster) == [("id-deploy", "r1"), ("id-report", "r1"), ("id-report", "r2")]


def test_each_due_downstream_run_starts_once_or_fails_with_a_reason(cluster: Cluster) -> None:
    put(cluster)
    for run_id in ("r1", "r2", "r3"):
        end(cluster, run_id)
    fire(cluster, "r2")
    assert fire(cluster, "r1", "r2", "r9", plan=None, reason="no action 'x'") == [
        "",
        "it was decided before",
        "it was decided before",
    ]
    assert history(cluster) == [("r1", "failed", None, "no action 'x'"), ("r2", "ran", "deploy-r2", "")]
    assert due(cluster) == [("id-deploy", "r3")]


def test_leader_with_an_outdated_rule_starts_no_downstream_run(cluster: Cluster) -> None:
    put(cluster)
    end(cluster, "r1")
    (old,) = cluster.db.execute("SELECT fence FROM after_rule").fetchone()
    put(cluster, "deploy", "another")
    assert fire(cluster, "r1", fence=old) == ["the definition has changed"]
    assert due(cluster) == [("id-deploy", "r1")]
    end(cluster, "r2")
    assert due(cluster) == [("id-deploy", "r1")]  # the rule follows a different pipeline
    assert fire(cluster, "r1") == [""]


def test_a_removed_rule_makes_no_more_runs_and_keeps_the_old_ones(cluster: Cluster) -> None:
    put(cluster)
    end(cluster, "r1")
    fire(cluster, "r1")
    end(cluster, "r2")
    delete = c.DeleteAfter(at=1, project="default", definition="deploy")
    assert cluster.apply(delete).error is None
    end(cluster, "r3")
    assert (due(cluster), history(cluster)) == ([], [])
    assert fire(cluster, "r2") == ["it was decided before"]
    assert cluster.db.execute("SELECT COUNT(*) FROM run WHERE name = 'deploy'").fetchone() == (1,)
    gone = cluster.apply(delete).error
    assert gone is not None
    assert gone.code is Code.NOT_FOUND


@pytest.mark.parametrize(
    ("there", "new", "told"),
    [
        ([], ("a", "a"), "a → a"),
        ([("b", "a")], ("a", "b"), "a → b → a"),
        ([("b", "a"), ("c", "b"), ("d", "b")], ("a", "x", "c"), "a → b → c → a"),
    ],
)
def test_cycle_of_pipelines_is_rejected_with_their_names(
    cluster: Cluster, there: list[tuple[str, ...]], new: tuple[str, ...], told: str
) -> None:
    for definition, *pipelines in there:
        assert put(cluster, definition, *pipelines).error is None
    error = put(cluster, new[0], *new[1:], state=Ending.FAILED).error
    assert error is not None
    assert error.code is Code.CONFLICT
    assert error.message.endswith(told)
    assert cluster.db.execute("SELECT COUNT(*) FROM after_rule").fetchone() == (len(there),)


def test_rules_are_accepted_whenever_they_form_no_cycle(cluster: Cluster) -> None:
    for definition, *pipelines in (("b", "a"), ("c", "a", "b"), ("d", "c", "b")):
        assert put(cluster, definition, *pipelines).error is None
    assert put(cluster, "b", "d").error is not None
    assert put(cluster, "b", "a").error is None  # set again as it was
    for definition in ("c", "d"):
        cluster.apply(c.DeleteAfter(at=1, project="default", definition=definition))
    assert put(cluster, "a", "c").error is None


def test_an_endless_chain_of_runs_is_stopped(cluster: Cluster) -> None:
    """This cycle is not detected when the rule is set, because the rule's runs only later get a name that it
    follows.
    """
    put(cluster, "deploy", "build", "loop")
    end(cluster, "r0")
    last = "r0"
    for _ in range(limits.AFTER_DEPTH_MAX):
        assert due(cluster) == [("id-deploy", last)]
        assert fire(cluster, last, plan=a_plan(name="loop")) == [""]
        last = f"deploy-{last}"
        cluster.run_to("main", DONE, last)
    assert due(cluster) == []
    (row,) = [one for one in history(cluster) if one[1] == "skipped"]
    assert row == (last, "skipped", None, "it would be number 21 of runs that came after each other; at most 20 do")


def test_retry_keeps_the_depth_of_its_run_in_a_chain_of_downstream_runs(cluster: Cluster) -> None:
    put(cluster)
    put(cluster, "check", "deploy")
    end(cluster, "r1")
    fire(cluster, "r1")
    cluster.run_to("main", FAILED, "deploy-r1")
    cluster.apply(c.RetryRun(at=1, run_id="again", retry_of="deploy-r1", owner="o"))
    cluster.run_to("main", DONE, "again")
    assert cluster.db.execute("SELECT depth FROM after_due WHERE run_id = 'again'").fetchone() == (2,)


def test_rule_history_is_limited_but_retains_due_runs(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FIRES_KEPT", 3)
    put(cluster)
    for number in range(8):
        cluster.now += 1
        end(cluster, f"r{number}")
        if number < 6:
            fire(cluster, f"r{number}")
    assert [run_id for run_id, *_ in history(cluster)] == ["r3", "r4", "r5"]
    assert due(cluster) == [("id-deploy", "r6"), ("id-deploy", "r7")]


def test_the_number_of_rules_is_limited(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "AFTERS_OF_PIPELINE_MAX", 2)
    monkeypatch.setattr(limits, "AFTERS_MAX", 3)
    outcomes: list[machine.Outcome] = [put(cluster, "a"), put(cluster, "b"), put(cluster, "b"), put(cluster, "c")]
    assert [outcome.error is None for outcome in outcomes] == [True, True, True, False]
    assert put(cluster, "c", "x").error is None
    assert put(cluster, "d", "y").error is not None


@pytest.mark.parametrize(
    "poison",
    [
        "UPDATE after_rule SET spec = '{' WHERE definition = 'deploy'",
        "UPDATE run SET started_by = '{' WHERE id = 'r1'",
    ],
)
def test_a_damaged_rule_does_not_keep_a_run_from_ending(cluster: Cluster, poison: str) -> None:
    put(cluster)
    cluster.submit(a_plan(name="build"), "r1")
    cluster.db.execute(poison)
    assert cluster.run_to("main", DONE, "r1").error is None
    assert cluster.db.execute("SELECT state FROM run WHERE id = 'r1'").fetchone() == ("succeeded",)
    assert (due(cluster), history(cluster)) == (
        [],
        [("r1", "failed", None, "what the state says of it cannot be read")],
    )
