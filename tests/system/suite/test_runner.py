"""Runs the real runner and its pytest plugins in a small repository with made-up tests and set-up scripts."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.executable import directory_for_programs
from tests.support.paths import ROOT
from tests.support.waiting import until

RUNNER = [sys.executable, "-m", "tests.support.suite"]
CONFTEST = """
pytest_plugins = ["tests.support.suite.selection", "tests.support.suite.seeds"]

def pytest_runtest_call(item):
    with open("trace", "a") as trace:
        print(item.name, file=trace)
"""


class Repository:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.environ = {"PATH": os.environ["PATH"], "TMPDIR": str(root)}
        shutil.copytree(ROOT / "tests/support/suite", root / "tests/support/suite")
        for name in ("__init__", "changed_tests", "nightly", "paths", "program"):
            shutil.copy(ROOT / f"tests/support/{name}.py", root / "tests/support")
        shutil.copy(ROOT / "pyproject.toml", root)
        for name, text in {"__init__.py": "", "failing-seeds.txt": "", "conftest.py": CONFTEST}.items():
            self.write(f"tests/{name}", text)
        self.script("lint")
        self.write("scripts/services/apt", "#!/bin/sh\n")

    def write(self, name: str, text: str) -> None:
        (file := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755)

    def script(self, name: str, text: str = "") -> None:
        self.write(f"scripts/{name}", f"#!/bin/sh\necho {Path(name).name}${{1:+-$1}} >>trace\n{text}\n")

    def tests(self, folder: str, *lines: str) -> None:
        self.write(f"tests/{folder}/test_{folder}.py", "\n".join(["import os, time, pytest", *lines]))

    def run(self, *words: str, **variables: str) -> tuple[int, list[str]]:
        """Return the exit code, and the scripts and tests that ran."""
        self.write("trace", "")
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run([*RUNNER, *words], cwd=self.root, env=self.environ | variables, check=False, **pipes)
        print(output := done.stdout)
        self.output = output
        return done.returncode, self.trace()

    def trace(self) -> list[str]:
        return (self.root / "trace").read_text().split()


@pytest.fixture
def repository():
    with directory_for_programs() as directory:
        yield Repository(directory)


def test_a_lint_failure_is_shown_and_stops_everything(repository) -> None:
    repository.script("lint", "echo unused import; exit 1")
    repository.tests("system", "@pytest.mark.engine", "def test_a(): ...")
    assert repository.run(CI="true") == (1, ["lint"])
    assert "unused import" in repository.output


def test_a_failed_job_fails_the_run_and_can_be_repeated_alone(repository) -> None:
    repository.tests("unit", "def test_a(): assert False")
    repository.tests("system", "def test_b(): ...")
    assert repository.run(CI="true") == (1, ["lint", "test_a", "test_b"])
    assert "`.ci/run rootless`" in repository.output
    assert repository.run("rootless", CI="true") == (1, ["test_a"])
    assert repository.run("tests/system") == (0, ["lint", "test_b"])
    assert repository.run("rootless", "tests/system") == (1, [])


def test_default_run_takes_the_quick_tests_and_changed_adds_the_nearest(repository) -> None:
    repository.tests("unit", "def test_unit(): ...")
    repository.tests("integration", "def test_other(): ...")
    repository.tests("system", "def test_system(): ...")
    repository.write("tests/integration/test_config.py", "def test_quick(): ...")
    journeys = "def test_dev_demo(): ...\ndef test_of_another_job(): ..."
    repository.write("tests/system/cli/local/test_embedded.py", journeys)
    for words in (["init"], ["add", "tests"], ["-c", "user.name=a", "-c", "user.email=a@b.c", "commit", "-m", "a"]):
        subprocess.run(["git", *words], cwd=repository.root, check=True, capture_output=True)

    def ran(*words: str) -> set[str]:
        code, trace = repository.run(*words)
        assert code == 0 and len(trace) == len(set(trace))
        return set(trace)

    quick = {"lint", "test_unit", "test_quick", "test_dev_demo"}
    assert ran() == quick
    assert "left to CI: the other integration tests, and the jobs simulators," in repository.output.splitlines()[-3]
    repository.tests("integration", "def test_other(): pass")
    repository.tests("system", "def test_system(): pass")
    assert ran("--changed", "HEAD") == quick | {"test_other", "test_system"}
    assert "left to CI" in repository.output
    assert ran("rootless", "--changed", "HEAD") == {"test_other"}
    assert ran("--all") == quick | {"test_other", "test_system", "test_of_another_job"}
    assert "left to CI" not in repository.output


def test_a_test_without_a_job_is_an_error_even_if_it_is_nightly(repository) -> None:
    repository.tests("unit", "def test_a(): ...")
    repository.tests("stray", "@pytest.mark.nightly(__file__)", "def test_b(): ...")
    assert repository.run(CI="true")[0] == 1
    assert "test_stray.py::test_b belongs to no job" in repository.output


def test_ci_installs_a_need_or_fails_and_other_runs_leave_its_tests_out(repository) -> None:
    marks = "pytestmark = [pytest.mark.wine, pytest.mark.nightly(__file__)]"
    repository.tests("system", marks, "def test_a(): assert os.environ['PISTAGE_TEST_WINE'] == '/bin/true'")
    repository.script("services/wine", "echo /bin/true")
    assert repository.run("neighbors", CI="true") == (0, ["wine-install", "test_a"])
    for variables in ({}, {"CI": "true", "PISTAGE_TEST_WINE": "none"}):
        assert repository.run("neighbors", **variables) == (0, [])
        assert "LEFT OUT the tests that need wine" in repository.output
    repository.script("services/wine", "echo no mirror >&2; exit 1")
    assert repository.run("neighbors", CI="true") == (1, ["wine-install"])
    assert "no mirror" in repository.output


def test_ci_allows_a_skip_only_for_a_property_that_the_machine_lacks(repository) -> None:
    repository.write("tests/support/engine.py", "def cgroup_version(): return '2'")
    repository.tests("unit", "@pytest.mark.cgroup_v1", "def test_a(): ...", "def test_b(): pytest.skip('lazy')")
    assert repository.run("rootless", CI="true") == (1, ["test_b"])
    assert "1 failed, 1 skipped" in repository.output


def test_cases_that_by_day_omits_run_only_at_night(repository) -> None:
    cases = "@pytest.mark.parametrize('on', ['host', 'oci'])"
    some = ("@pytest.mark.by_day('host')", cases, "def test_a(on): ...")
    repository.tests("unit", *some, "@pytest.mark.by_day('mistyped')", cases, "def test_b(on): ...")
    assert repository.run("rootless") == (0, ["test_a[host]", "test_b[host]", "test_b[oci]"])
    assert repository.run("rootless", "--nightly", "-mnightly") == (0, ["test_a[oci]"])


def test_a_seed_that_fails_in_an_exploration_becomes_a_test(repository) -> None:
    seeded = ("@pytest.mark.parametrize('on', 'xy')", "@pytest.mark.parametrize('seed', [])")
    fixed = ("@pytest.mark.parametrize('seed', [1])", "def test_b(seed): ...", "def test_c(): ...")
    repository.tests("unit", *seeded, "def test_a(seed, on): assert on == 'x'", *fixed)
    assert repository.run("rootless", CI="true") == (0, ["test_b[1]", "test_c"])
    code, explored = repository.run("--explore", "10")
    seed, test_id = (repository.root / "tests/failing-seeds.txt").read_text().split()
    assert (code, explored[-1]) == (1, f"test_a[{seed}-y]") and all(seed in case for case in explored)
    assert f"{seed} {test_id}" in repository.output
    assert repository.run("rootless") == (1, [f"test_a[{seed}-y]", "test_b[1]", "test_c"])
    repository.tests("unit", *fixed)
    assert repository.run("rootless") == (1, [])
    assert f"names {test_id}, which does not exist" in repository.output
    code, explored = repository.run("--explore", "0.001")
    assert code == 0 and explored[0].startswith("test_b[")


@pytest.mark.root
async def test_servers_stop_when_the_run_is_interrupted(repository) -> None:
    repository.script("engine", "echo export DOCKER_HOST=unix://$PWD/trace")
    repository.script("services/kubernetes")
    repository.tests("system", "@pytest.mark.kubernetes", "def test_a(): time.sleep(600)")
    repository.write("trace", "")
    process = await asyncio.create_subprocess_exec(*RUNNER, "kubernetes", cwd=repository.root, env=repository.environ)
    try:
        await until(lambda: "test_a" in repository.trace())
    finally:
        process.send_signal(signal.SIGTERM)
    assert await process.wait() == 130
    assert repository.trace()[-4:] == ["test_a", "kubernetes-stop", "engine-stop", "engine-remove"]
    assert not list(repository.root.glob("pistage-test.*"))
