"""Mutation tests of the access control simulator: it must detect ("kill") each deliberate bug in the source."""

import subprocess
import sys

import pytest

from tests.support.access_simulator import mutants
from tests.support.paths import ROOT
from tests.support.raft_simulator import import_hook


@pytest.mark.parametrize("mutant", mutants.MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_still_applies_to_the_source(mutant: mutants.Mutant) -> None:
    for module, old, new in mutant.edits:
        compile(
            import_hook.mutated(import_hook.source_of(module).read_text(encoding="utf-8"), [(old, new)]), module, "exec"
        )


@pytest.mark.by_day(mutants.OF_RELEASE_0_3[0])
@pytest.mark.parametrize("name", mutants.BY_NAME)
def test_every_mutant_is_killed(name: str) -> None:
    command = [sys.executable, "-m", "tests.support.access_simulator", "--mutant", name]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1_700, check=False)
    assert (done.returncode, "\nseed " in done.stdout) == (1, True), done.stdout + done.stderr
