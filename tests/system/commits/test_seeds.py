"""The simulator of commits: some seeds in every run of the tests, 100,000 events by night, and its mutants."""

import subprocess
import sys

import pytest

from tests.support import nightly
from tests.support.commits import mutants, runs
from tests.support.paths import ROOT
from tests.support.sim import mutating

pytestmark = pytest.mark.usefixtures("in_background")

SEEDS = nightly.seeds(9, 400)
#: What 400 seeds must reach, about half of what they do: seeds in which nothing happens prove nothing.
REACHED_BY_400 = {
    "failure fought": 500,
    "green": 14_000,
    "final failure": 4_500,
    "final cancelled": 1_200,
    "shown succeeded": 9_000,
    "documentation skips": 220,
    "fork in the queue": 150,
    "leader died": 500,
    "restore": 60,
    "retry": 1_200,
    "shell": 300,
}
DEPLOYING_SEEDS = nightly.seeds(3, 32)
#: The same for 32 seeds with deployments.
DEPLOYED_BY_32 = {
    "deployed": 400,
    "deployed after a newer run": 8,
    "deployed again by its run": 75,
    "deployed by a rollback": 60,
    "deployed by manual": 70,
    "deployed by tag": 25,
    "deployed sideways": 70,
    "superseded": 230,
    "refused": 55,
    "approved": 200,
    "rejected": 4,
    "approved after a restore": 30,
    "rejected after a restore": 9,
    "restore without the environment": 4,
    "whole retry": 45,
    "partial retry": 30,
    "cancelled while queued": 9,
    "deployment stopped": 8,
    "deployment lost": 13,
    "leader died": 45,
    "late verdict": 65,
    "head deployed": 24,
    "rollback at rest": 10,
    "failure behind a gate": 3,
}
#: The three ways in which release 0.3.0 let broken commits be merged.
OF_THE_RELEASE = ("a-skip-is-a-pass", "the-newest-ref-wins", "a-shell-passes")


@pytest.mark.timeout(nightly.seeds(900, 14_400))
def test_no_commit_is_green_without_proof() -> None:
    report = runs.run(range(SEEDS))
    assert report.failures == []
    assert nightly.idle(report.reached, REACHED_BY_400, SEEDS / 400) == {}


@pytest.mark.timeout(nightly.seeds(900, 14_400))
def test_no_environment_goes_backwards_and_no_deployments_overlap() -> None:
    report = runs.run(range(DEPLOYING_SEEDS), deploys=True)
    assert report.failures == []
    assert nightly.idle(report.reached, DEPLOYED_BY_32, DEPLOYING_SEEDS / 32) == {}


@pytest.mark.parametrize("deploys", [False, *nightly.only(True)])
def test_a_seed_plays_the_same_history_twice(deploys: bool) -> None:
    assert runs.run([1], events=100, deploys=deploys) == runs.run([1], events=100, deploys=deploys)


@pytest.mark.parametrize("mutant", mutants.MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_still_stands_in_the_source(mutant: mutants.Mutant) -> None:
    ((module, old, new),) = mutant.edits
    compile(mutating.mutated(mutating.source_of(module).read_text(encoding="utf-8"), [(old, new)]), module, "exec")


@pytest.mark.parametrize("name", mutants.BY_NAME if nightly.IS_NIGHTLY else OF_THE_RELEASE)
def test_every_mutant_is_killed(name: str) -> None:
    command = [sys.executable, "-m", "tests.support.commits", "--mutant", name]
    command += ["--invariant", "green"] if name in OF_THE_RELEASE else []
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1_700, check=False)
    assert (done.returncode, "\nseed " in done.stdout) == (1, True), done.stdout + done.stderr
