"""Tests that run the pipelines from `pistage init` and `pistage import` on small projects, with real toolchains.

Each pipeline must pass, and must fail when the project's code is broken. The tests change only the image names and the
call of Corepack in the pipeline files. Steps fetch their packages over the network.
"""

import os
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.cli.local.init_templates import STARTERS
from pistage.cli.root import execute
from tests.support.agent.conda_channel import put_micromamba_on_path
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.cli.projects import PROJECTS, Project
from tests.support.cli.toolchains import TOOLCHAINS
from tests.support.engine import REAL, REAL_TOOLS, require_engine
from tests.support.git.server import WorkingTree
from tests.support.importers.imports import workflow

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.nightly("tests/integration/cli/local/test_init_templates.py"),
]

ENGINE = os.environ.get("DOCKER_HOST", "")  # read at import, because a fixture clears it for each test
Call = Callable[..., tuple[int, str]]
#: The official images that the generated files must name, with the local test image that replaces each.
IMAGES = {
    "python:3.13": "python",
    "node:22": "node",
    "golang:1.19": "go",
    "gcc:14": "gcc",
    "buildpack-deps:noble": "buildpack",
    "postgres:15": "postgres",
}


@pytest.fixture(params=["docker", "oci"])
def runtime(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("DOCKER_HOST", ENGINE)
    require_engine(*REAL)
    if request.param == "oci":
        settings = oci_settings(*REAL)
        monkeypatch.setenv("PISTAGE_IMAGES_DIR", settings["images_dir"])
        monkeypatch.setenv("PISTAGE_IMAGE_ARCHIVES", ",".join(settings["image_archives"]))
    monkeypatch.chdir(WorkingTree(tmp_path / "tree").directory)
    return str(request.param)


@pytest.fixture
def call(capfd: pytest.CaptureFixture[str]) -> Call:
    return lambda *words: (execute(words), "".join(capfd.readouterr()))


def write_pipeline(verb: str, project: Project, call: Call, image: str = "") -> None:
    WorkingTree(Path.cwd()).commit(project.files)
    for name, text in project.files.items():
        Path(name).chmod(0o755 if text.startswith("#!") else 0o644)
    code, printed = call(verb)
    assert code == 0, printed
    file = Path(".pistage/ci.yaml")
    text = re.sub(r"(?m)(?<=image: ).*", lambda found: image or f"pistage-real-{IMAGES[found[0]]}:1", file.read_text())
    # Corepack needs signatures, which mirrors of npm may lack. The image has pnpm and Yarn instead.
    file.write_text(text.replace("corepack enable", "true"))


def run(project: Project, call: Call, runtime: str, *, is_broken: bool) -> str:
    """Run the pipeline, assert that it has the expected result and reason, and return its output."""
    source = project.files[project.source]
    Path(project.source).write_text(source.replace("a + b", "a - b") if is_broken else source)
    code, printed = call("run", "--plain", "--runtime", runtime)
    assert code == int(is_broken), printed
    assert re.search(project.failed if is_broken else project.passed, printed), printed
    assert not is_broken or re.search(r"(?m)^run .* failed .*step \d \(test\)", printed), printed
    return printed


@pytest.mark.parametrize("name", ["python", "node", "go", "c"])
def test_init_pipeline_reports_a_broken_test_and_stores_its_cache(name: str, runtime: str, call: Call) -> None:
    write_pipeline("init", PROJECTS[name], call)
    run_red_and_green(PROJECTS[name], call, runtime)


@pytest.mark.parametrize("runtime", ["docker"], indirect=True)
@pytest.mark.parametrize("marker", TOOLCHAINS)
def test_other_init_templates_pass_with_working_code_and_fail_with_broken_code(
    marker: str, runtime: str, call: Call
) -> None:
    assert {one.marker for one in STARTERS} - TOOLCHAINS.keys() == {"package.json", "go.mod", "poetry.lock"}
    require_engine(REAL_TOOLS)
    write_pipeline("init", TOOLCHAINS[marker], call, REAL_TOOLS)
    run_red_and_green(TOOLCHAINS[marker], call, runtime)


ENTRY_POINTS = {
    "tox": {**PROJECTS["python"].files, "tox.ini": "[testenv]\nextras = test\ncommands = pytest\n"},
    "make": {**PROJECTS["node"].files, **PROJECTS["python"].files, "Makefile": "test:\n\tnpm test && pytest\n"},
    "django": {
        "requirements.txt": "Django>=4.2,<6\n",
        "manage.py": "import django.conf, django.core.management as m\n"
        "django.conf.settings.configure(); m.execute_from_command_line()\n",
        "src/sums.py": PROJECTS["python"].files["src/sums.py"],
        "tests.py": "import django.test, src.sums\nclass Sums(django.test.SimpleTestCase):\n"
        "    def test_adds(self): assert src.sums.add(2, 3) == 5\n",
    },
}


@pytest.mark.micromamba
@pytest.mark.parametrize("runtime", ["docker"], indirect=True)
@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_init_runs_the_entry_point_of_the_project(
    name: str, runtime: str, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_micromamba_on_path(monkeypatch)
    project = replace(PROJECTS["python"], files=ENTRY_POINTS[name], passed="2 passed|Ran 1 test", failed="FAIL.*adds")
    write_pipeline("init", project, call)
    for is_broken in (False, True):
        run(project, call, runtime, is_broken=is_broken)


def run_red_and_green(project: Project, call: Call, runtime: str) -> None:
    # The failing run is first, so that the second run's cache hit proves that failed runs store their cache.
    for is_broken, cache, tests in ((True, "miss", "1 passed, 1 failed"), (False, "hit", "2 passed")):
        printed = run(project, call, runtime, is_broken=is_broken)
        assert not project.has_cache or set(re.findall(r"cache \w+-\w+: (hit|miss)", printed)) == {cache}, printed
        code, shown = call("show", "CI")
        assert code == 0 and (re.search(f"tests +{tests}", shown) or not project.has_report), shown


@pytest.mark.micromamba
@pytest.mark.parametrize("runtime", ["docker"], indirect=True)
@pytest.mark.parametrize("name", PROJECTS)
def test_an_imported_workflow_passes_until_the_code_is_broken(
    name: str, runtime: str, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    require_engine("pistage-real-buildpack:1")  # it has no toolchain, so each must come from the imported file
    put_micromamba_on_path(monkeypatch)
    write_pipeline("import", PROJECTS[name], call)
    for is_broken in (False, True):
        run(PROJECTS[name], call, runtime, is_broken=is_broken)


@pytest.mark.micromamba
@pytest.mark.parametrize("runtime", ["docker"], indirect=True)
def test_an_imported_job_has_the_programs_of_a_runner_beside_its_toolchains(
    runtime: str, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_micromamba_on_path(monkeypatch)
    steps = """{uses: actions/checkout@v4},
      {uses: actions/setup-node@v4, with: {node-version: 22}},
      {uses: actions/setup-java@v4, with: {java-version: 21, distribution: temurin}},
      {run: 'yarn -v && npm install -g yarn && node -v | grep ^v22'}, {run: ./gradlew bundle}, {run: make smoke}"""
    files = {
        ".github/workflows/ci.yml": workflow(steps),
        "gradlew": "#!/bin/sh\njavac -version | grep -F ' 21.'",
        "Makefile": "smoke:\n\tpython -m http.server -b 127.0.0.1 9000 >/dev/null 2>&1 &\n\n"
        "\ttimeout 60 sh -c 'until nc -z 127.0.0.1 9000; do sleep 1; done'\n",
    }
    write_pipeline("import", replace(PROJECTS["c"], files=files), call)
    code, printed = call("run", "--plain", "--runtime", runtime)
    assert code == 0, printed
