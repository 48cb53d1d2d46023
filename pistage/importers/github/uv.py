"""Converts the GitHub action `astral-sh/setup-uv`, which installs uv and may select a version of Python."""

from __future__ import annotations

import posixpath
import re
import shlex
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.caches import cache_downloads
from pistage.importers.github.drafts import ActionStep

#: The inputs that name a file with the version of uv. Version 5 of the action has the last two.
_FILE_INPUTS: Final = ("version-file", "uv-file", "pyproject-file")
_DEFAULT_FILES: Final = ("uv.toml", "pyproject.toml")
#: A version or a range, such as `0.9.1`, `0.9.*` or `>=0.9, <0.10`.
_RANGE: Final = r"(?:[<>=!~]{1,2} ?)?\d[\d.*]{0,20}(?: ?, ?[<>=!~]{1,2} ?\d[\d.*]{0,20}){0,5}"
#: How uv's own settings name its version.
_REQUIRED_VERSION: Final = re.compile(rf"""(?m)^required-version *= *["']({_RANGE})["']""")
#: How `.tool-versions` and a list of requirements name it.
_LISTED_VERSION: Final = re.compile(rf"(?m)^uv(?: +|(?=[<>=!~]))({_RANGE})(?![\w.])")
#: How `uv.lock` names it.
_LOCKED_VERSION: Final = re.compile(rf'(?m)^name = "uv"\r?\nversion = "({_RANGE})"')
#: How `.tool-versions` names the version of Python. The action ignores a line with several.
_LISTED_PYTHON: Final = re.compile(r"(?m)^python[ \t]+v?(\d[\w.]{0,20})[ \t\r]*(?:#|$)")
#: The only major version of the action that activates an environment whenever it gets `python-version`.
_ALWAYS_ACTIVATES: Final = 5
_READS_PYTHON_SINCE: Final = 10  # the first major version that takes Python from `.tool-versions`
_ACTIVATE: Final = 'uv venv\necho "$PWD/.venv/bin" >>"$GITHUB_PATH"; echo "VIRTUAL_ENV=$PWD/.venv" >>"$GITHUB_ENV"\n'


def set_up_uv(step: ActionStep) -> str:
    step.ignore("prune-cache cache-suffix github-token cache-python")
    cache_downloads(step, "" if step.source("enable-cache") == "false" else "uv", "cache-dependency-glob")
    activates = _activates_environment(step)
    files = [file for key in _FILE_INPUTS if (file := step.text(key))]
    script = f"pip install {_requirement(step, files)}\n"
    if python := step.source("python-version") or _python_in_files(step, files):
        script += f'export UV_PYTHON="{python}"; echo "UV_PYTHON=$UV_PYTHON" >>"$GITHUB_ENV"\n'
    return script + _ACTIVATE if activates else script


def _activates_environment(step: ActionStep) -> bool:
    """Return whether the action makes a virtual environment, in which `python` has the requested version."""
    if "activate-environment" in step.given:
        return step.text("activate-environment") == "true"
    if not step.given.get("python-version") or "version-file" in step.given:  # version 5 lacks `version-file`
        return False
    major = _major_version(step)
    if major is None:
        step.say(f"its version is unknown, so an environment is activated, as in version {_ALWAYS_ACTIVATES}")
    return major in {None, _ALWAYS_ACTIVATES}


def _major_version(step: ActionStep) -> int | None:
    """Return the action's major version, from its tag or from a comment after its commit, as in `@0c5e2b8 # v5.4`."""
    if found := re.fullmatch(r"v?([0-9]{1,3})(?:\.[0-9.]+)?", step.version):
        return int(found[1])
    conversion = step.job.conversion
    workflow = conversion.read(conversion.origin) or ""
    conversion.spend(len(workflow) // 100)
    found = re.search(rf"""setup-uv@{re.escape(step.version)}["']? +# *v?([0-9]{{1,3}})\b""", workflow)
    return int(found[1]) if found else None


def _python_in_files(step: ActionStep, files: list[str]) -> str:
    """Return shell text for the version of Python in a `.tool-versions` among `files`, or "" if there is none."""
    if not files or not files[0].endswith(".tool-versions"):
        return ""
    found = _LISTED_PYTHON.search(step.job.conversion.read(posixpath.normpath(files[0])) or "")
    if found is None or (_major_version(step) or _READS_PYTHON_SINCE) < _READS_PYTHON_SINCE:
        return ""
    step.say(f"the version of Python was copied from {shortened(files[0])}")
    return f"${{UV_PYTHON:-{found[1]}}}"  # the job's own variable comes first


def _requirement(step: ActionStep, files: list[str]) -> str:
    """Return the shell word that names uv and its version for pip."""
    version = re.sub(r"\.x$", ".*", step.text("version")) or _version_in_files(step, files)
    if version in {"", "latest"}:
        return "uv"
    if not re.fullmatch(_RANGE, version):
        raise NotConvertedError(f"write the command that installs uv {shortened(version)}")
    return f"uv=={version}" if version[0].isdigit() else shlex.quote(f"uv{version}")


def _version_in_files(step: ActionStep, files: list[str]) -> str:
    """Return the version of uv that one of `files` names, or else one of uv's own files. Return "" if none does."""
    for file in files or _DEFAULT_FILES:
        text = step.job.conversion.read(posixpath.normpath(file)) or ""
        if file.endswith(".toml"):
            # Other tools have a key `required-version` too, so look only at uv's table of pyproject.toml.
            table = text if file.endswith("uv.toml") else text.partition("[tool.uv]")[2].partition("\n[")[0]
            found = _REQUIRED_VERSION.search(table)
        elif file.endswith("uv.lock"):
            found = _LOCKED_VERSION.search(text)
        else:
            found = _LISTED_VERSION.search(text)
        if found:
            step.say(f"the version of uv was copied from {shortened(file)}")
            return found[1]
    if files:
        step.say(f"no version of uv was found in {shortened(files[0])}, so the newest is installed")
    return ""
