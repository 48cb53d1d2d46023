"""Mutation tests of the scheduler simulator: some random seed must detect ("kill") each mutant.

A mutant is a deliberate bug that is patched into the source.
"""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.raft_simulator import import_hook
from tests.support.scheduler_simulator import mutants


def fleet(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.scheduler_simulator", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=1_700,
        check=False,
    )
    assert done.returncode in (0, 1), done.stderr
    return done.stdout


@pytest.mark.parametrize("mutant", mutants.MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_still_applies_to_the_source(mutant: mutants.Mutant) -> None:
    for module in {module for module, _, _ in mutant.edits}:
        source = import_hook.source_of(module).read_text(encoding="utf-8")
        edits = [(old, new) for name, old, new in mutant.edits if name == module]
        compile(import_hook.mutated(source, edits), module, "exec")


def test_there_are_enough_mutants_with_unique_names() -> None:
    assert len(mutants.MUTANTS) >= 15
    assert len(mutants.BY_NAME) == len(mutants.MUTANTS)


@pytest.mark.nightly(__file__)
@pytest.mark.parametrize("name", mutants.BY_NAME)
def test_every_mutant_is_killed(name: str) -> None:
    found = fleet("--mutant", name)
    print(found)
    assert "\nseed " in found


def test_mutants_command_reports_a_killed_mutant() -> None:
    assert "1 of 1 killed" in fleet("mutants", "an-end-lets-nobody-begin")
