"""Tests of the conversion of `astral-sh/setup-uv`."""

import pytest

from tests.support.importers.imports import said, what_runs, workflow

COMMIT = "0c5e2b8115b80b4c7c5ddf6ffdd634974642d182"
PYTHON = "python-version: '3.10'"


def script_of(version: str, inputs: str, files: dict[str, str]) -> str:
    text = workflow(f"{{uses: astral-sh/setup-uv@{version}, with: {{{inputs}}}}}")
    assert said(text, files=files) == ""
    (step,) = what_runs(text, files)["a"]
    return step.script or ""


@pytest.mark.parametrize(
    ("version", "comment", "inputs", "activates"),
    [
        ("v5", "", PYTHON, True),
        ("v5.4.1", "", PYTHON, True),
        ("v5", "", "", False),
        ("v4", "", PYTHON, False),
        ("v7", "", PYTHON, False),
        ("v7", "", f"{PYTHON}, activate-environment: true", True),
        (COMMIT, "# v5.4.1", PYTHON, True),
        (COMMIT, "# v6.0.0", PYTHON, False),
        (COMMIT, "", PYTHON, True),
        (COMMIT, "", f"{PYTHON}, activate-environment: false", False),
    ],
)
def test_an_environment_is_activated_as_by_that_version(
    version: str, comment: str, inputs: str, activates: bool
) -> None:
    files = {"ci.yml": f"- uses: astral-sh/setup-uv@{version} {comment}"}
    assert ("uv venv" in script_of(version, inputs, files)) is activates


@pytest.mark.parametrize(
    ("inputs", "files", "requirement"),
    [
        ("version: 0.9.x", {"uv.toml": "required-version = '0.8.0'"}, "uv==0.9.*"),
        ("version-file: tools.txt", {"tools.txt": "uvloop==1\nuv==0.9.0 # why\n"}, "uv==0.9.0"),
        ("version-file: ./.tool-versions", {".tool-versions": "python 3.14\nuv 0.9.1\n"}, "uv==0.9.1"),
        ("uv-file: a/uv.toml", {"a/uv.toml": 'required-version = ">=0.9, <0.10"'}, "'uv>=0.9, <0.10'"),
        ("", {"pyproject.toml": "[tool.ruff]\nrequired-version = '1'\n[tool.uv]\nrequired-version = '2'"}, "uv==2"),
        ("", {"pyproject.toml": "[tool.uv]\n[tool.ruff]\nrequired-version = '1'"}, "uv"),
        ("version-file: uv.lock", {"uv.lock": 'name = "a"\nversion = "1"\nname = "uv"\nversion = "2"'}, "uv==2"),
        ("version-file: missing.txt", {}, "uv"),
    ],
)
def test_the_version_of_uv_comes_from_the_step_or_its_file(
    inputs: str, files: dict[str, str], requirement: str
) -> None:
    assert script_of("v7", inputs, files).strip() == f"pip install {requirement}"


@pytest.mark.parametrize(
    ("version", "inputs", "line", "python"),
    [
        ("v10", "", "python 3.11.9 # why", "${UV_PYTHON:-3.11.9}"),
        ("v10", PYTHON, "python 3.11.9", "3.10"),
        ("v10", "", "python 3.11 3.12", ""),
        ("v9", "", "python 3.11.9", ""),
    ],
)
def test_a_version_file_selects_python_too(version: str, inputs: str, line: str, python: str) -> None:
    script = script_of(version, f"version-file: .tool-versions, {inputs}", {".tool-versions": f"uv 0.9.1\n{line}\n"})
    assert script.partition('export UV_PYTHON="')[2].partition('"')[0] == python
