"""Background loops and read routes cost no more on a history that is ten times as long."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from pistage.core import machine
from tests.support.growth.aging import growing_tables
from tests.support.growth.mutants import MUTANTS, GrowthMutant
from tests.support.paths import ROOT
from tests.support.raft_simulator import import_hook


def oracle(command: str) -> subprocess.CompletedProcess[str]:
    arguments = [sys.executable, "-m", "tests.support.growth", command]
    return subprocess.run(arguments, cwd=ROOT, capture_output=True, text=True, check=False)


def test_no_loop_or_read_route_grows_with_the_history() -> None:
    done = oracle("run")
    assert done.returncode == 0, done.stdout + done.stderr
    # One loop of every master, of the leader and of the agent.
    assert {"BlockSweeper.serve", "FailureDetector.serve", "OrphanSweeper.serve"} <= set(done.stdout.split())


@pytest.mark.nightly("tests/system/master/test_growth.py")
def test_oracle_names_every_mutant() -> None:
    done = oracle("mutants")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_still_applies_to_the_source(mutant: GrowthMutant) -> None:
    for module, old, new in mutant.edits:
        source = import_hook.source_of(module).read_text(encoding="utf-8")
        compile(import_hook.mutated(source, [(old, new)]), module, "exec")


def test_new_table_is_aged_or_must_be_classified() -> None:
    with closing(sqlite3.connect(":memory:")) as db:
        machine.create_tables(db)
        db.execute("CREATE TABLE note (run_id TEXT, text TEXT)")
        assert "note" in growing_tables(db)
        db.execute("CREATE TABLE remark (text TEXT)")
        with pytest.raises(AssertionError, match="does the table remark grow with runs"):
            growing_tables(db)
