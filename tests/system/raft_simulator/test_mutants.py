"""Mutation tests of the Raft simulator: it must detect ("kill") each mutant, a deliberate bug patched into the source.

The simulator must also replay a failing random seed, and shrink it to a shorter failing run.
"""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.raft_simulator import import_hook, mutants


def sim(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.raft_simulator", *arguments],
        cwd=ROOT,
        env=dict(os.environ),
        capture_output=True,
        text=True,
        timeout=600,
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
    assert len(mutants.MUTANTS) >= 25
    assert len(mutants.BY_NAME) == len(mutants.MUTANTS)


def test_mutation_fails_if_its_text_is_missing_or_its_module_is_already_imported() -> None:
    with pytest.raises(ValueError, match="stands there 0 times"):
        import_hook.mutated("x = 1", [("y", "z")])
    import pistage.raft.election  # noqa: F401 - like any test that uses the core

    with pytest.raises(RuntimeError, match="too late"):
        mutants.BY_NAME["vote-before-durable"].install()


# The second mutant's module also has former names.
@pytest.mark.parametrize("mutant", ["two-votes-a-term", "small-majority"])
def test_easily_found_mutant_is_detected_again_by_replaying_its_seed(mutant: str) -> None:
    found = sim("run", "0:20", "--mutant", mutant)
    seed = found.partition("seed ")[2].partition(":")[0]
    again = sim("replay", seed, "--mutant", mutant)
    assert found.splitlines()[-2:] == again.splitlines()[-2:]


def test_failing_seed_can_be_shrunk() -> None:
    found = sim("run", "0:40", "--events", "600", "--mutant", "leader-counts-unsynced")
    seed = found.partition("seed ")[2].partition(":")[0]
    shrunk = sim("shrink", seed, "--events", "600", "--mutant", "leader-counts-unsynced")
    assert "I7" in shrunk
    assert "least:" in shrunk


@pytest.mark.nightly(__file__)
@pytest.mark.parametrize("name", mutants.BY_NAME)
def test_every_mutant_is_killed_within_500_seeds(name: str) -> None:
    found = sim("run", "0:500", "--events", "5000", "--mutant", name)
    print(found)
    assert "\nseed " in found


def test_mutants_command_reports_a_killed_mutant() -> None:
    table = sim("mutants", "two-votes-a-term")
    assert "two-votes-a-term" in table and "ALIVE" not in table
