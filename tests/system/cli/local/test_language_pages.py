"""Tests that run the pipeline of each language's page in the manual on a small project, with a real toolchain.

The tests change only the image name in the pipeline file. Steps fetch their packages over the network.
"""

import os
import re
from pathlib import Path

import pytest

from pistage.cli.root import execute
from tests.support.cli.projects import PROJECTS
from tests.support.cli.toolchains import TOOLCHAINS
from tests.support.engine import REAL_TOOLS, require_engine
from tests.support.git.server import WorkingTree
from tests.support.manual_examples import examples_of

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.nightly("tests/system/test_manual_examples.py"),
]

ENGINE = os.environ.get("DOCKER_HOST", "")  # read at import, because a fixture clears it for each test
#: For each page: the project, the official image that the page names, and the local test image that replaces it.
PAGES = {
    "python": (PROJECTS["python"], "python:3.13", "pistage-real-python:1"),
    "node": (TOOLCHAINS["package-lock.json"], "node:22", "pistage-real-node:1"),
    "go": (PROJECTS["go"], "golang:1", "pistage-real-go:1"),
    "java": (TOOLCHAINS["pom.xml"], "maven:3-eclipse-temurin-21", REAL_TOOLS),
}


@pytest.mark.parametrize("page", PAGES)
def test_the_pipeline_passes_and_then_reports_a_broken_test(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    project, official, local = PAGES[page]
    monkeypatch.setenv("DOCKER_HOST", ENGINE)
    require_engine(local)
    (pipeline,) = (one.text for one in examples_of(f"start/{page}") if one.file == ".pistage/ci.yaml")
    assert f"image: {official}\n" in pipeline
    pipeline = pipeline.replace(f"image: {official}\n", f"image: {local}\n")
    tree = WorkingTree(tmp_path / "tree")
    tree.commit({**project.files, "Dockerfile": "FROM scratch\n", ".pistage/ci.yaml": pipeline})
    monkeypatch.chdir(tree.directory)

    def call(*words: str) -> tuple[int, str]:
        return execute(words), "".join(capfd.readouterr())

    def run(exit_code: int, output: str, cache: str, tests: str) -> None:
        code, printed = call("run", "--plain", "--runtime", "docker", "--only", "test")
        assert code == exit_code and re.search(output, printed), printed
        assert set(re.findall(r"cache [\w-]+: (hit|miss)", printed)) == {cache}, printed
        code, shown = call("show", "CI")
        assert code == 0 and re.search(f"tests +{tests}", shown), shown

    run(0, project.passed, "miss", "2 passed")
    Path(project.source).write_text(project.files[project.source].replace("a + b", "a - b"))
    run(1, project.failed, "hit", "1 passed, 1 failed")
