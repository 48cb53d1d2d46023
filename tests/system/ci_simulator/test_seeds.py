"""Simulation tests of commit statuses, deployments and cached task results (`reuse`) under random CI events.

The simulator compares runs with an independent reference interpreter. These seeds are fixed; `scripts/test --explore`
tries new ones.
"""

import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from pistage.core.repositories.settings import ForgeKind
from tests.support import nightly
from tests.support.ci_simulator import builds, runs
from tests.support.ci_simulator.forge import SimForge
from tests.support.core.reasons import scrambled_wording
from tests.support.git.server import ENVIRONMENT
from tests.support.paths import ROOT

SEEDS = nightly.seeds(4, 30)
#: The minimum count of each situation in 400 seeds, about half of the actual count. Seeds in which nothing happens
#: prove nothing.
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
DEPLOYING_SEEDS = nightly.seeds(2, 15)
#: The minimum counts for 32 seeds with deployments.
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
    "upgrade": 3,
    "late verdict": 65,
    "head deployed": 24,
    "rollback at rest": 10,
    "failure behind a gate": 3,
}
INCIDENT_SEEDS = nightly.seeds(1, 20)
#: The minimum counts for 50 seeds with incidents.
CORRECTED_BY_50 = {
    "deployment": 450,
    "fix after a later rollback": 30,
    "green without its deployment": 200,
    "leader died": 50,
    "newest deployed": 300,
    "rollback": 100,
    "rollback after a revert": 25,
    "test passed": 250,
}
REUSING_SEEDS = nightly.seeds(1, 10)
#: The minimum counts for 60 seeds with reuse.
REUSED_BY_60 = {
    "compared with a fresh run": 45_000,
    "hit": 2_400,
    "hit after a merge": 40,
    "hit at another position": 500,
    "hit behind a rebuild": 90,
    "hit behind an output": 750,
    "hit from main": 500,
    "hit in a manual": 100,
    "hit in a pull_request": 150,
    "hit in an untrusted run": 120,
    "hit kept by a retry": 70,
    "hit of a matrix job": 1_300,
    "hit with paths": 400,
    "decision after a cancel": 150,
    "miss by a failure": 8,
    "miss by a late decision": 70,
    "miss by a lost block": 3,
    "miss by a removed artifact": 30,
    "miss by a restore": 300,
    "miss by a shell": 45,
    "miss by an image": 200,
    "miss by cache rm": 50,
    "miss by expiry": 100,
    "miss by fresh": 150,
    "miss by its ref": 200,
    "miss by retention": 350,
    "miss by retry": 450,
    "miss by schedule": 200,
    "artifact expired": 250,
    "output kept": 750,
    "run removed": 20,
}
GENERATING_SEEDS = nightly.seeds(2, 30)
#: The minimum counts for 120 seeds with generated pipelines.
GENERATED_BY_120 = {
    "backfill": 35,
    "cache restored": 700,
    "date in a reusable task": 110,
    "deployment": 300,
    "environment compared": 180,
    "environment compared after a skip": 10,
    "green": 1_200,
    "hit": 700,
    "hit in a follower": 250,
    "inputs compared": 3_000,
    "past day": 45,
    "result ended by a failure": 100,
    "retry": 90,
    "rollback": 10,
    "run cancelled": 35,
    "run failed": 120,
    "run succeeded": 1_300,
    "scheduled run": 50,
    "skip": 350,
    "skip behind a supplier": 80,
}
RELEASING_SEEDS = nightly.seeds(1, 12)
#: The minimum counts for 24 seeds with generated pipelines that deploy.
RELEASED_BY_24 = {
    "deployment": 360,
    "failure before the first step": 7,
    "freeze": 45,
    "rollback": 55,
    "rollback in a frozen environment": 16,
    "rollback past the same release": 4,
    "let through": 25,
    "resumed": 25,
    "superseded": 65,
    "test before a promotion": 80,
    "test of its own deployment": 370,
}
SPLITTING_SEEDS = nightly.seeds(1, 10)
#: The minimum counts for 40 seeds with generated pipelines that split their tests.
SPLIT_BY_40 = {
    "attempt lost": 90,
    "report truncated": 115,
    "runner stopped early": 65,
    "split compared": 640,
    "split with hits and misses": 14,
}
#: The minimum counts for 4 seeds with generated pipelines that deploy previews.
PREVIEWED_BY_4 = {"closed": 4, "fork closed": 3, "merged": 4, "shown as retired": 2, "task retires": 5}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_no_commit_gets_a_green_status_unless_its_tasks_have_passed() -> None:
    report = runs.run(range(SEEDS))
    assert report.failures == []
    assert nightly.idle(report.reached, REACHED_BY_400, SEEDS / 400) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_deployments_never_go_backwards_or_overlap() -> None:
    report = runs.run(range(DEPLOYING_SEEDS), mode="deploys")
    assert report.failures == []
    assert nightly.idle(report.reached, DEPLOYED_BY_32, DEPLOYING_SEEDS / 32) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_after_corrections_the_newest_good_commit_is_deployed_and_every_status_ends() -> None:
    report = runs.run(range(INCIDENT_SEEDS), mode="incidents")
    assert report.failures == []
    assert nightly.idle(report.reached, CORRECTED_BY_50, INCIDENT_SEEDS / 50) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_a_run_with_reuse_equals_a_fresh_run() -> None:
    report = runs.run(range(REUSING_SEEDS), mode="reuse")
    assert report.failures == []
    assert nightly.idle(report.reached, REUSED_BY_60, REUSING_SEEDS / 60) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_generated_pipelines_agree_with_the_reference_interpreter() -> None:
    report = runs.run(range(GENERATING_SEEDS), mode="pipelines")
    assert report.failures == []
    assert nightly.idle(report.reached, GENERATED_BY_120, GENERATING_SEEDS / 120) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_only_tested_releases_are_promoted_and_rollbacks_stay() -> None:
    report = runs.run(range(RELEASING_SEEDS), mode="releases")
    assert report.failures == []
    assert nightly.idle(report.reached, RELEASED_BY_24, RELEASING_SEEDS / 24) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_a_split_task_has_the_verdict_and_report_of_an_unsplit_one() -> None:
    report = runs.run(range(SPLITTING_SEEDS), mode="splits")
    assert report.failures == []
    assert nightly.idle(report.reached, SPLIT_BY_40, SPLITTING_SEEDS / 40) == {}


@pytest.mark.timeout(nightly.seeds(900, 3_600))
def test_called_pipelines_agree_with_the_reference_interpreter() -> None:
    report = runs.run(range(nightly.seeds(1, 20)), mode="calls")
    assert report.failures == []
    expected = ["retry", "rollback", "run cancelled", "hit", "skip", "deployment", *nightly.only("backfill")]
    assert [one for one in expected if not report.reached[one]] == []


@pytest.mark.nightly("tests/integration/master/repositories/test_closed_pull_requests.py")
@pytest.mark.timeout(3_600)
def test_a_retired_preview_stays_removed_and_a_used_one_is_never_retired() -> None:
    report = runs.run(range(4), mode="previews")
    assert report.failures == []
    assert nightly.idle(report.reached, PREVIEWED_BY_4, 1) == {}


@pytest.mark.nightly("tests/integration/master/repositories/test_edited_pull_requests.py")
@pytest.mark.timeout(3_600)
def test_a_ready_pull_request_is_green_only_if_the_tasks_that_drafts_skip_have_passed() -> None:
    report = runs.run(range(12), mode="drafts")
    assert report.failures == []
    assert nightly.idle(report.reached, {"marked ready": 20, "relabeled": 20, "restore": 10}, 1) == {}


def test_the_reference_interpreter_imports_nothing_of_pistage() -> None:
    code = (
        "import sys, tests.support.ci_simulator.generated.reference; print([m for m in sys.modules if 'pistage' in m])"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_simulated_file_listing_matches_git(tmp_path: Path) -> None:
    forge = SimForge(tmp_path, ForgeKind.GITEA)
    *_, contents = builds.near_misses(builds.building_contents(Random(0)))
    command = ["git", "-C", str(tmp_path), "ls-tree", "-r", "-z", commit := forge.commit(contents)]
    assert forge.list_files(commit) == subprocess.run(command, env=ENVIRONMENT, capture_output=True, check=True).stdout


@pytest.mark.parametrize(
    "mode", ["", *nightly.only("deploys", "incidents", "reuse", "pipelines", "releases", "splits", "previews")]
)
def test_same_seed_produces_the_same_history(mode: str) -> None:
    assert runs.run([1], events=100, mode=mode) == runs.run([1], events=100, mode=mode)


@pytest.mark.parametrize("mode", ["deploys", *nightly.only("", "reuse", "releases")])
def test_verdicts_do_not_depend_on_the_wording_of_reasons(mode: str) -> None:
    plain = runs.run([1], events=120, mode=mode)
    with scrambled_wording():
        scrambled = runs.run([1], events=120, mode=mode)
    assert (scrambled.failures, scrambled.reached) == ([], plain.reached)
