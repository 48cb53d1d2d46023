"""Tests that the development lock file matches pyproject.toml and contains no package index URLs."""

import re
import tomllib
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

TEXT = (ROOT / "requirements-dev.txt").read_text(encoding="utf-8")
LINES = [line for line in (line.partition("#")[0].strip() for line in TEXT.splitlines()) if line]


def locked(environment: dict[str, str]) -> dict[str, str]:
    """Return the locked version of each package, for this Python or the one that `environment` describes."""
    pins = [pin for pin in map(Requirement, LINES) if pin.marker is None or pin.marker.evaluate(environment)]
    return {canonicalize_name(pin.name): str(pin.specifier).removeprefix("==") for pin in pins}


def test_lock_has_exact_versions_and_no_urls() -> None:
    assert [line for line in LINES if not re.fullmatch(r"[\w.-]+==[\w.]+( ;.*)?", line)] == []
    assert "://" not in TEXT


@pytest.mark.parametrize(("system", "machine"), [("linux", "x86_64"), ("darwin", "arm64"), ("darwin", "x86_64")])
def test_the_lock_satisfies_every_requirement_of_the_project(system: str, machine: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    environment = {"sys_platform": system, "platform_machine": machine}
    versions = locked(environment)
    for wanted in (Requirement(line) for group in groups for line in group):
        if wanted.marker is not None and not wanted.marker.evaluate(environment):
            continue
        version = versions.get(canonicalize_name(wanted.name))
        assert version is not None and version in wanted.specifier, f"{wanted}: run scripts/lock"


@pytest.mark.parametrize("extra", [None, "archive"])
def test_no_dependency_may_be_older_than_the_version_that_is_tested(extra: str | None) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lines = project["optional-dependencies"][extra] if extra else project["dependencies"]
    versions = locked({})
    for wanted in map(Requirement, lines):
        if wanted.marker is None or wanted.marker.evaluate():
            lower_bounds = [bound.version for bound in wanted.specifier if bound.operator == ">="]
            assert lower_bounds == [versions[canonicalize_name(wanted.name)]], f"{wanted}: update pyproject.toml"


def test_intel_macs_get_the_last_cryptography_that_has_wheels_for_them() -> None:
    assert locked({"sys_platform": "darwin", "platform_machine": "x86_64"})["cryptography"].startswith("48.")


def test_the_tests_run_with_the_locked_versions() -> None:
    versions = locked({})
    assert {name: metadata.version(name) for name in versions} == versions, "run scripts/venv dev"


def test_the_executable_is_built_from_the_locked_versions() -> None:
    inputs = (ROOT / "launcher/inputs.sha256").read_text(encoding="utf-8")
    wheels = {(canonicalize_name(name), version) for name, version in re.findall(r"  (\w+)-([^-]+)-.*\.whl", inputs)}
    versions = locked({})
    assert {name for name, version in wheels if versions.get(name, version) != version} == set(), "run scripts/lock"
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    needed = {canonicalize_name(Requirement(line).name) for line in project["dependencies"]}
    assert needed <= {name for name, _ in wheels}, "run scripts/lock"
