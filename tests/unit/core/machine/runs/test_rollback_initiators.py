"""Tests that finding who asked for a rollback does not become slower as the history grows."""

from contextlib import closing

from pistage.core import machine
from pistage.core.machine.runs import rollback_initiators
from tests.support.databases import open_database


def test_the_original_task_is_found_by_its_run() -> None:
    with closing(open_database()) as db:
        machine.create_tables(db)
        plan = db.execute(f"EXPLAIN QUERY PLAN {rollback_initiators._ROLLBACK}", ("", 0))
        (task_lookup,) = [step for *_, step in plan if " task " in step]
    assert "run_id=?" in task_lookup
