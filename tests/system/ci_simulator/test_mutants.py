"""Mutation tests of the CI simulator: it must detect ("kill") each deliberate bug in the source."""

import subprocess
import sys

import pytest

from tests.support.ci_simulator import mutants
from tests.support.paths import ROOT
from tests.support.raft_simulator import import_hook

#: Bugs of release 0.4.0 that appear only when two pipeline keys are combined, with the invariant that each violates.
WHERE_KEYS_MEET = {
    "a-supplier-never-changes": "skip",
    "reuse-hides-the-date": "inputs",
    "a-failure-ends-one-key": "failure",
}
#: The three ways in which release 0.3.0 let broken commits be merged.
OF_THE_RELEASE = ("a-skip-is-a-pass", "the-newest-ref-wins", "a-shell-passes")


@pytest.mark.parametrize("mutant", mutants.MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_still_applies_to_the_source(mutant: mutants.Mutant) -> None:
    for module, old, new in mutant.edits:
        source = import_hook.source_of(module).read_text(encoding="utf-8")
        compile(import_hook.mutated(source, [(old, new)]), module, "exec")


@pytest.mark.by_day("a-skip-is-a-pass")
@pytest.mark.parametrize("name", mutants.BY_NAME)
def test_every_mutant_is_killed(name: str) -> None:
    command = [sys.executable, "-m", "tests.support.ci_simulator", "--mutant", name]
    command += ["--invariant", "green"] if name in OF_THE_RELEASE else []
    command += ["--invariant", WHERE_KEYS_MEET[name]] if name in WHERE_KEYS_MEET else []
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1_700, check=False)
    assert (done.returncode, "\nseed " in done.stdout) == (1, True), done.stdout + done.stderr
