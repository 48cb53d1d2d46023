"""Reads what a repository's manifests declare: its Rust toolchain, and libraries that need an engine or a browser."""

from __future__ import annotations

import posixpath
import re
from typing import Final

from pistage.core.values.nodes import SourcePosition
from pistage.importers.github.drafts import JobDraft
from pistage.importers.github.programs import MANIFESTS, engine_user, manifest_with, programs_in, with_called_files

#: The shell commands that install Google Chrome.
CHROME: Final = (
    "curl -fsSLo /tmp/chrome.deb https://dl.google.com/linux/direct/google-chrome-stable_current_amd64.deb\n"
    "sudo apt-get install -y /tmp/chrome.deb"
)


def has_file(job: JobDraft, paths: list[str]) -> bool:
    """Return whether the repository has any of these files."""
    return any(job.conversion.read(posixpath.normpath(one)) is not None for one in paths)


def rust_channel(job: JobDraft, default: str) -> str:
    """Return the Rust version that the repository's toolchain file selects, or `default` if there is no such file.

    The result is "*" for the stable channel, and "" for a toolchain that only rustup can install.
    """
    text = job.conversion.read("rust-toolchain") or job.conversion.read("rust-toolchain.toml")
    if text is None:
        return default
    # The channel is the start of a plain file, or the key `channel` in TOML. Only "stable" and 1.x releases match.
    found = re.search(r"""(?m)(?:\A|^\s*channel\s*=\s*["'])(?:stable|(1\.\d+)[\d.]*)["'\s]""", f"{text}\n")
    if not found or re.search("targets|llvm-tools|miri", text):  # these additions need rustup
        return ""
    version = found[1]  # such as "1.80"; None for "stable"
    return version or "*"


def engine_reason(job: JobDraft, scripts: str, directories: list[str]) -> str:
    """Return why a job needs a Docker engine, or "" if neither its scripts nor its dependencies name one.

    The files of the repository that the scripts run are searched too. It matters to find every use, because tests often
    skip themselves without an engine, and the task would then succeed without testing anything.
    """
    programs = programs_in(with_called_files(scripts, directories, job.conversion))
    if job.logins and programs & {"cosign", "crane", "oras", "skopeo"}:
        return "a program reads Docker's login"
    # Only a job with a script of the user's own can run the project's libraries.
    languages = list(MANIFESTS) if job.contexts.has_own_script else []
    return engine_user(programs, languages, directories, job.conversion)


def report_browsers(job: JobDraft, directories: list[str], at: SourcePosition) -> None:
    """Say how to install a browser if a manifest names a library that starts one."""
    libraries = "puppeteer|cypress|selenium|karma-chrome|webdriverio|capybara"
    if not job.contexts.has_own_script:
        return
    found = manifest_with(libraries, list(MANIFESTS), directories, job.conversion)
    if found:
        remedy = "if this task starts one, install Chrome as the import reference shows"
        job.conversion.change(at, f"'runs-on': {found}, but the image has no browser: {remedy}")
