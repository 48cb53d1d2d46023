"""Tests of the Python package: its PyPI description is valid outside a checkout, and the installed wheel works."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from pistage.cli.root import COMMAND_TABLE
from tests.support.paths import ROOT

PAGE = (ROOT / "conf" / "package.md").read_text(encoding="utf-8")


def test_package_description_has_no_relative_links_or_unknown_commands() -> None:
    assert not [link for link in re.findall(r"\]\(([^)]+)\)", PAGE) if "://" not in link]
    named = set(re.findall(r"\bpistage ([a-z]+)", PAGE))
    assert named
    assert named <= COMMAND_TABLE.keys()


@pytest.mark.package_index
def test_the_wheel_runs_a_first_pipeline_in_an_empty_directory(tmp_path: Path) -> None:
    """Only Python is available: there is no checkout, container engine or configuration."""
    environ = {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "SSL_", "LANG"))}
    environ |= {"HOME": str(tmp_path / "home"), "PATH": f"{tmp_path}/venv/bin:{os.defpath}"}
    empty = tmp_path / "empty"
    empty.mkdir()

    def run(*command: str | Path) -> str:
        done = subprocess.run(command, cwd=empty, env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv")
    into = ("--python", tmp_path / "venv" / "bin" / "python")
    pip = (sys.executable, "-m", "pip", *into, "--quiet", "--disable-pip-version-check", "--no-input")
    run(*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path / "wheels", ROOT)
    (wheel,) = (tmp_path / "wheels").iterdir()
    names = zipfile.ZipFile(wheel).namelist()
    assert {name.partition("/")[0].partition("-")[0] for name in names} == {"pistage"}
    run(ROOT / "scripts/services/packages", sys.executable, *into, wheel)

    run("pistage", "init")
    assert "hello, world" in run("pistage", "run", "--runtime", "host", "pipeline.yaml")
    run("pistage", "dev", "--demo", "--exit", "--runtime", "host", "--listen", "127.0.0.1:0")
