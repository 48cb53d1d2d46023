"""Reads what a repository's manifests declare: its Rust toolchain, and libraries that need an engine or a browser."""

from __future__ import annotations

import posixpath
import re
from typing import Final

from pistage.core.values.nodes import SourcePosition
from pistage.importers.conversion import has_command, has_word
from pistage.importers.github.drafts import JobDraft

_FILES_MAX: Final = 500
#: The dependency files of each language.
_MANIFESTS: Final = {
    "java": "pom.xml build.gradle build.gradle.kts gradle/libs.versions.toml settings.gradle settings.gradle.kts",
    "go": "go.mod",
    "node": "package.json",
    "python": "pyproject.toml setup.py setup.cfg tox.ini Pipfile requirements.txt requirements-dev.txt"
    " requirements-test.txt requirements/dev.txt requirements/test.txt",
    "rust": "Cargo.toml Cargo.lock",
    "ruby": "Gemfile",
    "php": "composer.json",
    "elixir": "mix.exs",
    "dotnet": "Directory.Packages.props",
}
_MODULE: Final = r"""<module>([\w./-]+)</module>|(?:include[ (]|,)\s*['"]:?([\w:-]+)['"]"""
CHROME: Final = (
    "curl -fsSLo /tmp/chrome.deb https://dl.google.com/linux/direct/google-chrome-stable_current_amd64.deb\n"
    "apt-get install -y /tmp/chrome.deb"
)


def has_file(job: JobDraft, paths: list[str]) -> bool:
    """Return whether the repository has any of these files."""
    return any(job.conversion.read(posixpath.normpath(one)) is not None for one in paths)


def rust_channel(job: JobDraft, default: str) -> str:
    """Return the version that overrides `default` in this repository, or "" if only rustup can install that."""
    text = job.conversion.read("rust-toolchain") or job.conversion.read("rust-toolchain.toml")
    if text is None:
        return default
    found = re.search(r"""(?m)(?:\A|^\s*channel\s*=\s*["'])(?:stable|(1\.\d+)[\d.]*)["'\s]""", f"{text}\n")
    return "" if not found or re.search("targets|llvm-tools|miri", text) else found[1] or "*"


def engine_reason(job: JobDraft, scripts: str, directories: list[str]) -> str:
    """Return why a job needs a Docker engine, or "" if neither its scripts nor its dependencies name one.

    Tests with Testcontainers often skip themselves without an engine, which would be a false success.
    """
    job.conversion.spend(len(scripts) // 20)
    if has_word(scripts, "docker(?:-compose)?") or has_command(scripts, "kind|k3d|cross"):
        return "it runs containers"
    if job.logins and has_command(scripts, "cosign|crane|oras|skopeo"):
        return "a program reads Docker's login"
    return _dependency(job, directories, "testcontainers|dockertest|pytest-docker|tox-docker")


def report_browsers(job: JobDraft, directories: list[str], at: SourcePosition) -> None:
    """Say how to install a browser if a manifest names a library that starts one."""
    if found := _dependency(job, directories, "puppeteer|cypress|selenium|karma-chrome|webdriverio|capybara"):
        remedy = "if this task starts one, install Chrome as the import reference shows"
        job.conversion.change(at, f"'runs-on': {found}, but the image has no browser: {remedy}")


def _dependency(job: JobDraft, directories: list[str], libraries: str) -> str:
    """Say which manifest of any language names one of `libraries`, or return ""."""
    names = " ".join(_MANIFESTS.values()).split()
    files = [posixpath.normpath(posixpath.join(directory, name)) for directory in directories for name in names]
    for file in files if job.contexts.has_own_script else ():
        job.conversion.spend(1 + len(text := job.conversion.read(file) or "") // 500)
        if library := re.search(rf"(?i)({libraries})(?!.*// indirect)", text):
            return f"{file} names {library[1]}"
        if file.endswith("pom.xml") or "settings.gradle" in file:
            own = ["pom.xml"] if file.endswith("pom.xml") else ["build.gradle", "build.gradle.kts"]
            modules = ("".join(one).replace(":", "/") for one in re.findall(_MODULE, text))
            more = [posixpath.join(posixpath.dirname(file), module, name) for module in modules for name in own]
            files += more[: max(0, _FILES_MAX - len(files))]
    return ""
