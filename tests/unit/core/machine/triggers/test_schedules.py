"""Tests of cron schedules in the masters' state machine: starting runs, editing, pausing and removing schedules.

An occurrence is one scheduled time; it starts a run, is skipped or is missed. The overlap policy applies if the
previous run is still active.
"""

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits, machine
from pistage.core.access import Role
from pistage.core.cron import Overlap, Schedule
from pistage.core.notices import Receiver
from pistage.core.plans.plan import Concurrency, Plan
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, Cluster
from tests.support.core.machine.fires import decided_until, fence, fire, history
from tests.support.core.plans import a_plan

HOUR = 3_600_000


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.db.close()


def put(cluster: Cluster, *names: str, definition: str = "night", source: str = "text", **said: Any) -> machine.Outcome:
    schedule = Schedule(cron="0 * * * *", **said)
    new = tuple(c.NewSchedule(id=f"id-{name}", name=name, schedule=schedule) for name in names or ("night",))
    return cluster.apply(
        c.PutSchedules(
            at=cluster.now,
            since=cluster.now,
            project="default",
            owner="o",
            definition=definition,
            schedules=new,
            source=source,
        )
    )


def runs(cluster: Cluster) -> list[tuple[str, int, str]]:
    return cluster.db.execute("SELECT schedule_id, nominal, state FROM run ORDER BY nominal, id").fetchall()


def test_occurrence_creates_exactly_one_run(cluster: Cluster) -> None:
    put(cluster)
    assert fire(cluster, 2 * HOUR) == ""
    assert fire(cluster, 2 * HOUR, run_id="another") == "another leader decided meanwhile"
    assert runs(cluster) == [("id-night", 2 * HOUR, "queued")]
    row = cluster.db.execute("SELECT started_by, owner, source, name, number FROM run").fetchone()
    assert row == (
        f'{{"depth":0,"kind":"schedule","name":"night","nominal":{2 * HOUR},"run_id":""}}',
        "o",
        "text",
        "night",
        1,
    )
    assert history(cluster) == [(2 * HOUR, "ran", "")]


def test_occurrences_are_processed_in_order(cluster: Cluster) -> None:
    put(cluster)
    fire(cluster, 3 * HOUR)
    assert fire(cluster, 2 * HOUR) == "another leader decided meanwhile"


def test_leader_with_outdated_progress_cannot_skip_occurrences(cluster: Cluster) -> None:
    put(cluster)
    before = decided_until(cluster)
    fire(cluster, 2 * HOUR)
    assert fire(cluster, 4 * HOUR, after=before) == "another leader decided meanwhile"
    assert history(cluster) == [(2 * HOUR, "ran", "")]


def test_leader_with_an_outdated_schedule_cannot_process_occurrences(cluster: Cluster) -> None:
    put(cluster)
    old = fence(cluster)
    put(cluster, source="another text")
    assert fire(cluster, 2 * HOUR, fence=old) == "the schedule has changed"
    assert fire(cluster, 2 * HOUR, name="night", schedule_id="gone") == "the schedule has changed"
    assert runs(cluster) == []


def test_unchanged_schedules_continue_and_omitted_ones_are_deleted(cluster: Cluster) -> None:
    put(cluster, "night", "day")
    fire(cluster, 2 * HOUR)
    before = fence(cluster)
    put(cluster, "night")
    assert fence(cluster) == before
    assert [name for (name,) in cluster.db.execute("SELECT name FROM schedule")] == ["night"]
    assert fire(cluster, 2 * HOUR) == "another leader decided meanwhile"


def test_schedule_serialized_by_another_version_counts_as_unchanged(cluster: Cluster) -> None:
    put(cluster)
    known = fence(cluster)
    spec = json.loads(cluster.db.execute("SELECT spec FROM schedule").fetchone()[0])
    del spec["written"]  # which the first release did not know
    cluster.db.execute("UPDATE schedule SET spec = ?", (json.dumps(spec),))
    put(cluster)
    assert fence(cluster) == known


def test_changed_schedule_does_not_repeat_processed_occurrences(cluster: Cluster) -> None:
    put(cluster)
    fire(cluster, 5 * HOUR)
    put(cluster, jitter_ms=1)
    assert fire(cluster, 5 * HOUR) == "another leader decided meanwhile"
    assert fire(cluster, 6 * HOUR) == ""


def test_occurrences_before_a_schedule_was_set_or_resumed_are_skipped(cluster: Cluster) -> None:
    cluster.now = 3 * HOUR
    put(cluster)
    assert fire(cluster, 2 * HOUR) == "another leader decided meanwhile"
    cluster.apply(
        c.EnableSchedule(at=cluster.now, since=cluster.now, project="default", name="night", is_enabled=False)
    )
    assert fire(cluster, 4 * HOUR) == "the schedule has changed"
    cluster.now = 5 * HOUR
    cluster.apply(c.EnableSchedule(at=cluster.now, since=cluster.now, project="default", name="night", is_enabled=True))
    assert (fire(cluster, 5 * HOUR), fire(cluster, 6 * HOUR)) == ("another leader decided meanwhile", "")


def test_due_occurrences_survive_a_schedule_edit_unless_it_changes_the_times(
    cluster: Cluster,
) -> None:
    put(cluster)
    cluster.now = 9 * HOUR
    put(cluster, jitter_ms=1, source="another text")
    assert fire(cluster, 2 * HOUR) == ""
    put(cluster, timezone="Asia/Shanghai")
    assert fire(cluster, 3 * HOUR) == "another leader decided meanwhile"


def test_a_finished_one_time_schedule_paused_by_a_user_stays_paused(cluster: Cluster) -> None:
    put(cluster, is_once=True)
    fire(cluster, HOUR)
    cluster.apply(c.EnableSchedule(at=1, since=1, project="default", name="night", is_enabled=False))
    put(cluster, is_once=True)
    assert cluster.db.execute("SELECT is_enabled, paused_reason FROM schedule").fetchone() == (0, "somebody paused it")


def test_a_schedule_paused_by_a_user_stays_paused_when_it_is_set_again(cluster: Cluster) -> None:
    put(cluster)
    cluster.apply(c.EnableSchedule(at=1, since=1, project="default", name="night", is_enabled=False))
    put(cluster, source="another text")
    paused = cluster.db.execute("SELECT is_enabled, paused_reason FROM schedule").fetchone()
    assert paused == (0, "somebody paused it")


def test_one_time_schedule_pauses_after_its_run_until_set_again(cluster: Cluster) -> None:
    put(cluster, is_once=True)
    fire(cluster, HOUR)
    assert cluster.db.execute("SELECT is_enabled, paused_reason FROM schedule").fetchone() == (
        0,
        "it was to run once, and did",
    )
    assert fire(cluster, 2 * HOUR) == "the schedule has changed"
    put(cluster, is_once=True)
    assert fire(cluster, 2 * HOUR) == ""


def test_a_one_time_schedule_is_not_used_up_by_a_missed_time(cluster: Cluster) -> None:
    put(cluster, is_once=True)
    fire(cluster, HOUR, plan=None, reason="no leader")
    assert fire(cluster, 2 * HOUR) == ""


# --- overlap ---


def test_overlapping_occurrence_is_skipped_with_a_reason(cluster: Cluster) -> None:
    cluster.register()
    put(cluster)
    fire(cluster, HOUR)
    fire(cluster, 2 * HOUR)
    ((_, ran, _), (_, skipped, reason)) = history(cluster)
    assert (ran, skipped) == ("ran", "skipped")
    assert reason.startswith("overlap: ") and "night#1 is not over" in reason
    cluster.run_to("main", DONE, f"run-night-{HOUR}")
    fire(cluster, 3 * HOUR)
    assert [nominal for _, nominal, _ in runs(cluster)] == [HOUR, 3 * HOUR]


def test_a_run_started_by_hand_does_not_count_as_overlap(cluster: Cluster) -> None:
    put(cluster)
    cluster.submit(a_plan(name="night"))
    fire(cluster, HOUR)
    assert history(cluster) == [(HOUR, "ran", "")]


def test_overlapping_runs_are_queued_up_to_a_limit(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCHEDULE_QUEUED_MAX", 2)
    cluster.register()
    put(cluster, overlap=Overlap.QUEUE)
    for hour in (1, 2, 3):
        fire(cluster, hour * HOUR)
    assert [what for _, what, _ in history(cluster)] == ["ran", "ran", "skipped"]
    assert cluster.assign("main", "t1", f"run-night-{HOUR}").error is None
    assert cluster.assign("main", "t2", f"run-night-{2 * HOUR}").error is not None


def test_an_overlapping_run_can_replace_the_old_one(cluster: Cluster) -> None:
    put(cluster, overlap=Overlap.CANCEL_OLD)
    fire(cluster, HOUR)
    fire(cluster, 2 * HOUR)
    assert [state for *_, state in runs(cluster)] == ["cancelled", "queued"]


def test_concurrency_group_of_the_pipeline_overrides_the_overlap_policy(cluster: Cluster) -> None:
    put(cluster, "night", "day")
    plan = replace(a_plan(name="night"), concurrency=Concurrency(group="deploy"))
    fire(cluster, HOUR, plan=plan)
    fire(cluster, HOUR, "day", plan=plan)
    fire(cluster, 2 * HOUR, plan=plan)
    assert [what for _, what, _ in history(cluster)] == ["ran", "ran"]
    assert {row[0] for row in cluster.db.execute("SELECT concurrency FROM run")} == {"default/deploy"}


# --- missed and failed occurrences ---


def test_missed_times_are_recorded_in_one_row_and_do_not_fire(cluster: Cluster) -> None:
    put(cluster)
    fire(cluster, HOUR, plan=None, until=5 * HOUR, count=5, reason="no leader, catch_up none")
    row = cluster.db.execute("SELECT nominal, until, count, outcome, reason FROM fire").fetchone()
    assert row == (HOUR, 5 * HOUR, 5, "missed", "no leader, catch_up none")
    assert (fire(cluster, 5 * HOUR), fire(cluster, 6 * HOUR)) == ("another leader decided meanwhile", "")


def test_pipeline_that_cannot_be_planned_creates_a_failed_run(cluster: Cluster) -> None:
    put(cluster)
    fire(cluster, HOUR)  # still unfinished, but a failed run never counts as overlapping
    refused = Plan(name="night", dialect="pistages", tasks=(), refusal="no action 'x'")
    assert fire(cluster, 2 * HOUR, plan=refused, outcome="failed") == ""
    assert history(cluster) == [(HOUR, "ran", ""), (2 * HOUR, "failed", "no action 'x'")]
    row = cluster.db.execute(
        "SELECT id, state, sentence(reason), started_at, number FROM run WHERE nominal = ?", (2 * HOUR,)
    )
    assert row.fetchone() == (f"run-night-{2 * HOUR}", "failed", "no action 'x'", None, 2)
    again = c.RetryRun(at=cluster.now, run_id="again", retry_of=f"run-night-{2 * HOUR}", owner="o")
    refusal = cluster.apply(again).error
    assert refusal is not None and refusal.message == "night#2 has nothing to try again: no action 'x'"


def test_occurrence_without_a_plan_fails_and_the_next_one_runs(cluster: Cluster) -> None:
    put(cluster)
    fire(cluster, HOUR, plan=None, outcome="failed", reason="no action 'x'")
    fire(cluster, 2 * HOUR)
    assert history(cluster) == [(HOUR, "failed", "no action 'x'"), (2 * HOUR, "ran", "")]


def test_the_history_of_a_schedule_is_limited(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FIRES_KEPT", 3)
    put(cluster)
    for hour in range(1, 8):
        fire(cluster, hour * HOUR, plan=None)
    assert [nominal for nominal, *_ in history(cluster)] == [5 * HOUR, 6 * HOUR, 7 * HOUR]


def test_occurrences_in_one_command_are_checked_individually(cluster: Cluster) -> None:
    names = [f"s{n}" for n in range(4)]
    put(cluster, *names)
    after = decided_until(cluster, "s1")
    fire(cluster, HOUR, "s1")
    fires = tuple(
        c.Fire(schedule_id=f"id-{name}", fence=fence(cluster, name), after=after, nominal=HOUR, plan=0, run_id=name)
        for name in names
    )
    command = c.FireSchedules(at=cluster.now, plans=(c.FirePlan(plan=a_plan(name="night")),), fires=fires)
    outcome = cluster.apply(command)
    assert outcome.value["verdicts"] == ["", "another leader decided meanwhile", "", ""]
    assert set(outcome.schedules) == {f"id-{name}" for name in names}
    numbers = [number for (number,) in cluster.db.execute("SELECT number FROM run ORDER BY number")]
    assert numbers == [1, 2, 3, 4]


# --- rejections ---


def test_schedule_name_belongs_to_one_pipeline(cluster: Cluster) -> None:
    put(cluster)
    refused = put(cluster, definition="other").error
    assert refused is not None and refused.code is Code.CONFLICT and "'night'" in refused.message


def test_two_schedules_with_one_name_are_refused(cluster: Cluster) -> None:
    refused = put(cluster, "night", "night")
    assert refused.error is not None and refused.error.code is Code.INVALID


def test_a_damaged_schedule_is_replaced_when_it_is_set_again(cluster: Cluster) -> None:
    put(cluster)
    since = decided_until(cluster)
    cluster.db.execute("UPDATE schedule SET spec = '{'")
    cluster.now += 1
    assert put(cluster).error is None
    assert decided_until(cluster) == since + 1
    assert fire(cluster, 3_600_000) == ""


def test_the_number_of_schedules_is_limited(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCHEDULES_MAX", 2)
    assert put(cluster, "a", "b").error is None
    assert put(cluster, "b", "c").error is None  # replaces "a"
    assert put(cluster, "d", definition="more").error is not None


@pytest.mark.parametrize(
    "command",
    [
        c.DeleteSchedule(at=1, project="default", name="x"),
        c.EnableSchedule(at=1, since=1, project="default", name="x", is_enabled=True),
    ],
)
def test_commands_about_unknown_schedules_are_refused(cluster: Cluster, command: c.Command) -> None:
    refused = cluster.apply(command).error
    assert refused is not None and refused.code is Code.NOT_FOUND


def test_removing_a_schedule_keeps_only_its_runs(cluster: Cluster) -> None:
    put(cluster)
    fire(cluster, HOUR)
    cluster.apply(c.DeleteSchedule(at=1, project="default", name="night"))
    assert cluster.db.execute("SELECT COUNT(*) FROM fire").fetchone() == (0,)
    assert runs(cluster) == [("id-night", HOUR, "queued")]


def test_retry_keeps_the_scheduled_time_but_not_the_schedule_id(cluster: Cluster) -> None:
    cluster.register()
    put(cluster)
    fire(cluster, HOUR)
    cluster.run_to("main", DONE, f"run-night-{HOUR}")
    retried = c.RetryRun(at=cluster.now, run_id="again", retry_of=f"run-night-{HOUR}", owner="o")
    assert cluster.apply(retried).error is None
    row = cluster.db.execute("SELECT nominal, schedule_id, concurrency FROM run WHERE id = 'again'").fetchone()
    assert row == (HOUR, None, "default/schedule night")


def test_schedule_fails_once_and_pauses_when_its_owner_loses_the_role(cluster: Cluster) -> None:
    cluster.apply(
        c.PutReceiver(project="default", owner="o", name="team", receiver=Receiver(url="https://chat.example"))
    )
    cluster.apply(c.AddUser(name="o", owner="cluster"))
    cluster.apply(c.PutMember(project="default", user="o", role=Role.EDITOR, owner="cluster"))
    put(cluster)
    fire(cluster, 2 * HOUR)
    cluster.apply(c.RemoveMember(project="default", user="o"))
    fire(cluster, 3 * HOUR)
    assert runs(cluster) == [("id-night", 2 * HOUR, "queued"), ("id-night", 3 * HOUR, "failed")]
    assert cluster.db.execute("SELECT receiver FROM delivery").fetchall() == [("team",)]
    assert fire(cluster, 4 * HOUR) == "the schedule has changed"
    assert "o, who is no editor" in cluster.db.execute("SELECT paused_reason FROM schedule").fetchone()[0]


def test_setting_the_same_schedule_again_transfers_ownership(cluster: Cluster) -> None:
    cluster.apply(c.AddUser(name="o", owner="cluster"))
    put(cluster)
    cluster.db.execute("UPDATE schedule SET owner = 'another'")
    put(cluster)
    assert cluster.db.execute("SELECT owner FROM schedule").fetchall() == [("o",)]


def test_upgrade_derives_results_from_runs_retries_and_history(cluster: Cluster) -> None:
    def retry(run_id: str, source: str) -> None:
        assert cluster.apply(c.RetryRun(at=cluster.now, run_id=run_id, retry_of=source, owner="o")).error is None

    put(cluster)
    for hour in (1, 2, 3):
        fire(cluster, hour * HOUR, run_id=f"r{hour}")
        cluster.apply(c.CancelRun(at=cluster.now, run_id=f"r{hour}", owner="o", reason="why"))
    cluster.db.execute("DELETE FROM run WHERE id = 'r1'")
    retry("r4", "r2")
    results = "SELECT run_id, state FROM time_result ORDER BY nominal"
    assert cluster.db.execute(results).fetchall() == []
    cluster.apply(c.RaiseVersion(at=cluster.now, command_version=5))
    assert cluster.db.execute(results).fetchall() == [("r1", "removed"), ("r4", "running"), ("r3", "cancelled")]
    retry("r5", "r3")
    cluster.register()
    cluster.run_to("main", DONE, "r5")
    assert cluster.db.execute(results).fetchall()[2] == ("r5", "succeeded")
