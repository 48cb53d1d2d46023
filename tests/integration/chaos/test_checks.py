"""Tests of the consistency checks that run at the end of a chaos (fault injection) test.

Given a known-bad cluster state, the checks must detect and name the violation. A fencing token identifies one attempt
to execute a task.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from pistage.core import machine
from tests.support.chaos.checks import Findings, check_runs, executions_in, tables_hash
from tests.support.chaos.load import NAME
from tests.support.chaos.task_starts import starts_in, wrong_in
from tests.support.databases import open_database

_RUN = (
    "INSERT INTO run (id, project, name, number, owner, started_by, state, reason, priority, queue, concurrency_limit,"
    " notes, is_pinned, output_dropped_reason, created_at, plan, source)"
    " VALUES (?, '', ?, ?, '', '{}', ?, '', 0, '', 0, '[]', 0, '', 0, '', '')"
)
_ATTEMPT = (
    "INSERT INTO attempt (id, run_id, position, number, agent_id, fence, state, reason, runtime, assigned_at,"
    " started_at) VALUES (?, ?, 0, ?, 'a', ?, ?, '', 'host', 0, 0)"
)


class State:
    """A state database with two successful runs, r1 and r2, submitted with the idempotency keys k1 and k2."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.db = open_database(path)
        machine.create_tables(self.db)
        for n in (1, 2):
            self.db.execute(
                "INSERT INTO request VALUES (?, '', 0, ?)", (f"default/all/k{n}", json.dumps([[f"r{n}", n]]))
            )
            self.db.execute(_RUN, (f"r{n}", NAME, n, "succeeded"))
            self.db.execute(_ATTEMPT, (f"a{n}", f"r{n}", 1, n, "succeeded"))

    def violations(self, side: str = "k1 r1 1\nk2 r2 2\n", **acknowledged: str) -> list[str]:
        side_file = self.path.with_name("executions")
        side_file.write_text(side)
        findings = Findings()
        check_runs(self.path, {"k1": "r1", "k2": "r2"} | acknowledged, executions_in(side_file), findings)
        return findings.violations


@pytest.fixture
def state(tmp_path: Path) -> State:
    return State(tmp_path / "state.db")


def test_valid_state_has_no_violations(state: State) -> None:
    assert state.violations() == []


def test_lost_acknowledged_submission_is_detected(state: State) -> None:
    assert state.violations(k3="r3") == ["k3: acknowledged, and lost"]


def test_acknowledgement_with_the_wrong_run_is_detected(state: State) -> None:
    assert state.violations(k2="r9") == ["k2: acknowledged as r9, is r2"]


def test_duplicate_run_is_detected(state: State) -> None:
    state.db.execute(_RUN, ("r3", NAME, 3, "succeeded"))
    assert state.violations() == ["run r3: no submission made it"]


def test_step_executed_twice_is_detected(state: State) -> None:
    (said,) = state.violations("k1 r1 1\nk2 r2 2\nk2 r2 2\n")
    assert "an attempt of r2 was carried out twice" in said


def test_second_execution_after_a_lost_attempt_is_valid(state: State) -> None:
    state.db.execute(_ATTEMPT, ("a3", "r2", 2, 3, "lost"))
    assert state.violations("k1 r1 1\nk2 r2 2\nk2 r2 3\n") == []


def test_execution_with_an_unknown_fencing_token_is_detected(state: State) -> None:
    (said,) = state.violations("k1 r1 1\nk2 r2 2\nk2 r2 7\n")
    assert "that the state does not know" in said


def test_success_without_an_execution_is_detected(state: State) -> None:
    (said,) = state.violations("k1 r1 1\n")
    assert "was never carried out" in said


def test_failed_run_and_double_success_are_detected(state: State) -> None:
    state.db.execute("UPDATE run SET state = 'failed' WHERE id = 'r1'")
    state.db.execute(_ATTEMPT, ("a3", "r2", 2, 3, "succeeded"))
    first, second, *_ = state.violations("k1 r1 1\nk2 r2 2\nk2 r2 3\n")
    assert "is failed, not succeeded" in first
    assert "has 2 attempts that succeeded" in second


def test_tables_hash_detects_a_one_byte_difference(tmp_path: Path) -> None:
    one, other = State(tmp_path / "one.db"), State(tmp_path / "other.db")
    assert tables_hash(one.path) == tables_hash(other.path)
    other.db.execute("UPDATE attempt SET reason = 'x' WHERE id = 'a2'")
    assert tables_hash(one.path) != tables_hash(other.path)


@pytest.mark.parametrize(
    ("change", "side", "said"),
    [
        ("", "k1 r1 1 9\nk2 r2 2 8\n", []),
        ("", "k1 r1 1 9\n", ["was never carried out", "carried out under []"]),
        ("", "k1 r1 1 9\nk2 r2 2 8\nk2 r2 2 9\n", ["carried out twice", "carried out under [('r2', 2), ('r2', 2)]"]),
        ("DELETE FROM run WHERE id = 'r2'", "k1 r1 1 9\nk2 r2 2 8\n", ["and lost", "is None, not succeeded"]),
        ("UPDATE attempt SET state = 'running' WHERE id = 'a2'", "k1 r1 1 9\nk2 r2 2 8\n", ["left live", "0 attempts"]),
        (
            _ATTEMPT.replace("?", "{}").format("'a3'", "'r2'", 2, 3, "'lost'"),
            "k1 r1 1 9\nk2 r2 2 8\nk2 r2 3 9\n",
            ["attempts [(2, 'succeeded'), (3, 'lost')]"],
        ),
    ],
)
def test_mismatches_between_recorded_task_starts_and_the_state_are_detected(
    state: State, change: str, side: str, said: list[str]
) -> None:
    state.db.execute(change)
    side_file = state.path.with_name("starts")
    side_file.write_text(side)
    found = list(wrong_in(state.path, {"k1": "r1", "k2": "r2"}, starts_in(side_file)))
    assert len(found) == len(said)
    assert all(what in one for what, one in zip(said, found, strict=True)), found
