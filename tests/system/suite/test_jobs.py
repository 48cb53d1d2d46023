"""The table of jobs, the jobs that a command line selects, and the workflows that run them."""

import json
import subprocess

import pytest
import yaml

from tests.support.paths import ROOT
from tests.support.suite.__main__ import parse
from tests.support.suite.jobs import JOBS, job_of
from tests.support.suite.needs import NEEDS, require
from tests.support.suite.quick_run import QUICK_JOB, QUICK_PATHS
from tests.support.suite.run_order import places_of

DAYTIME = [name for name, job in JOBS.items() if not job.is_nightly]


def load(file: str) -> dict:
    return yaml.safe_load((ROOT / file).read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("test_id", "needs", "by_day", "at_night"),
    [
        ("tests/integration/test_a.py", {"git_lfs"}, "rootless", "rootless"),
        ("tests/integration/test_a.py", {"root"}, "processes", "processes"),
        ("tests/system/test_a.py", {"engine", "cgroup_v1"}, "containers", "containers"),
        ("tests/system/test_a.py", {"engine", "kubernetes"}, "kubernetes", "kubernetes"),
        ("tests/system/e2e/test_recovery.py", {"engine"}, "containers", "chaos"),
        ("tests/system/test_a.py", {"wine"}, None, "neighbors"),
        ("tests/system/test_a.py", {"wine", "kubernetes"}, None, None),
        ("tests/unit/test_a.py", {"root"}, None, None),
        ("tests/elsewhere/test_a.py", set(), None, None),
    ],
)
def test_a_test_belongs_to_the_nearest_job_that_provides_its_needs(test_id, needs, by_day, at_night) -> None:
    assert job_of(test_id, needs, is_nightly=False) == JOBS.get(by_day)
    assert job_of(test_id, needs, is_nightly=True) == JOBS.get(at_night)


def test_jobs_name_existing_tests_and_provide_every_need() -> None:
    for file, _, name in (path.partition("::") for job in JOBS.values() for path in job.paths):
        assert (ROOT / file).exists()
        assert not name or f"def {name}" in (ROOT / file).read_text(encoding="utf-8")
    provided = {name for job in JOBS.values() for name in job.provides}
    assert provided == {name for name, need in NEEDS.items() if not need.is_property}
    assert all((ROOT / need.installer).is_file() for need in NEEDS.values() if need.installer)


def test_quick_run_has_integration_tests_of_each_part_of_the_product() -> None:
    assert [path for path in QUICK_PATHS if not (ROOT / path).exists()] == []
    assert all(
        any(path.startswith(quick) or quick.startswith(path) for path in QUICK_JOB.paths) for quick in QUICK_PATHS
    )
    integration = ROOT / "tests/integration"
    folders = {file.parent.relative_to(integration).parts[:2] for file in integration.rglob("test_*.py")}
    parts = {"/".join(folder) for folder in folders if ROOT.joinpath("pistage", *folder).is_dir()}
    assert len(parts) > 25
    assert {
        part for part in parts if not any(path.startswith(f"tests/integration/{part}") for path in QUICK_PATHS)
    } == set()


@pytest.mark.parametrize(
    ("line", "ci", "jobs", "is_nightly", "for_pytest"),
    [
        ("", "", ["lint", "rootless"], False, ""),
        ("", "true", DAYTIME, False, ""),
        ("--all -x", "", DAYTIME, False, "-x"),
        ("--nightly", "", list(JOBS), True, ""),
        ("console lint -k chaos", "true", ["lint", "console"], False, "-k chaos"),
        ("--nightly console", "", ["console"], True, ""),
        ("chaos", "", ["chaos"], True, ""),
    ],
)
def test_command_line_selects_jobs(monkeypatch, *, line, ci, jobs, is_nightly, for_pytest) -> None:
    monkeypatch.setenv("CI", ci)
    request, _ = parse(line.split())
    assert [job.name for job in request.jobs] == jobs
    assert (request.is_nightly, request.pytest_arguments) == (is_nightly, for_pytest.split())


def test_a_mistyped_job_is_rejected_with_the_list_of_jobs(capsys) -> None:
    with pytest.raises(SystemExit):
        parse(["docker"])
    assert "containers" in capsys.readouterr().err


def test_contributing_describes_every_job() -> None:
    rows = (f"| `{job.name}`{' (nightly)' * job.is_nightly} | {job.summary} |\n" for job in JOBS.values())
    assert "".join(rows) in (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")


def test_workflows_run_every_job_except_kubernetes() -> None:
    def jobs_in(file: str) -> set[str]:
        calls = load(f".github/workflows/{file}")["jobs"].values()
        return {name for call in calls for name in json.loads(call["with"]["jobs"])}

    assert jobs_in("ci.yml") == set(DAYTIME) - {"kubernetes"}
    assert jobs_in("nightly.yml") == JOBS.keys() - {"lint", "kubernetes"} | {"--explore=30"}
    assert load(".github/workflows/nightly.yml")["jobs"]["test"]["with"]["option"] == "--nightly"
    steps = load(".github/workflows/jobs.yml")["jobs"]["test"]["steps"]
    assert [step["with"]["fetch-depth"] for step in steps if "checkout" in step.get("uses", "")] == [0]


@pytest.mark.actionlint
@pytest.mark.shellcheck
def test_actionlint_accepts_the_workflows() -> None:
    command = [require("actionlint"), *ROOT.glob(".github/workflows/*.yml")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_own_pipeline_splits_exactly_the_files_of_the_rootless_job() -> None:
    patterns = load(".pistage/ci.yaml")["tasks"]["rootless"]["split"]["files"]
    paths = [ROOT / path.partition("::")[0] for path in JOBS["rootless"].paths]
    files = {file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])}
    assert {file for pattern in patterns for file in ROOT.glob(pattern)} == files


def test_order_interleaves_folders_with_largest_files_first() -> None:
    order = [
        "tests/system/e2e/test_large.py",
        "tests/integration/cli/test_large.py",
        "tests/system/console/test_alone.py",
        "tests/system/e2e/test_a_small_one.py",
        "tests/integration/cli/commands/test_a_small_one.py",
        "tests/unit/test_large.py",
    ]
    places = places_of({file: 9_000 if "large" in file else 100 for file in sorted(order)})
    assert sorted(places, key=places.__getitem__) == order
