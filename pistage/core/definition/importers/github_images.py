"""Chooses the container images that replace GitHub's hosted runners and `setup-*` actions, and installs missing
programs.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.definition.importers.conversion import NotConvertedError, has_command
from pistage.core.values.nodes import shortened

#: For each language: its default image, and the programs whose use shows that a script needs the language.
LANGUAGES: Final = {
    "python": ("python:3", "pip3?|pipx|python|python3? -m pip"),
    "node": ("node:lts", "node|npm|npx|yarn|corepack"),
    "go": ("golang:1", "go|gofmt"),
    "rust": ("rust:1", "cargo|rustc|rustup"),
    "java": ("maven:3-eclipse-temurin-17", r"java|javac|mvn|\./mvnw|\./gradlew"),
    "ruby": ("ruby:3", "ruby|bundle|gem"),
    "dotnet": ("mcr.microsoft.com/dotnet/sdk:8.0", "dotnet"),
}
_UBUNTU: Final = {"20.04": "focal", "22.04": "jammy", "24.04": "noble", "latest": "noble", "slim": "noble"}
#: Packages that GitHub's runners have but the images lack, with the programs that each provides.
_PACKAGES: Final = {
    "cmake": "cmake|ctest",
    "clang": r"clang|clang\+\+",
    "clang-format": "clang-format",
    "ninja-build": "ninja",
    "postgresql-client": "psql|pg_isready|createdb",
    "default-mysql-client": "mysql|mysqladmin",
    "lsb-release": "lsb_release",
} | {name: name for name in ("jq", "rsync", "shellcheck", "sqlite3", "zip")}
_WORDS: Final[Mapping[str, Mapping[str, str]]] = {
    "python": {"": "3"},
    "node": dict.fromkeys(("", "lts/*"), "lts") | dict.fromkeys(("latest", "current", "node"), "latest"),
    "go": dict.fromkeys(("", "stable"), "1"),
    "ruby": {"ruby": "latest"},
}
_PYTHON_RELEASED: Final = 14  # for `3.N-dev`, GitHub uses the newest release once 3.N is released
_VERSION: Final = re.compile(r"(\^|~|>=|=|v|)\s*(\d{1,4}(?:\.\d{1,4}){0,2})(?:\.[x*]){0,2}", re.ASCII)
#: Patterns that find the version in these files. Any other version file contains only the version.
_IN_FILES: Final = {
    "go.mod": r"(?ms)(?:.*^toolchain go|.*?^go )(\d+\.\d+)",
    "pyproject.toml": r"""(?ms).*?^requires-python *= *["']([^"']+)""",
    "package.json": r'(?s).*?"node"\s*:\s*"([^"]+)',
}


def image_of(language: str, version: str) -> str:
    """Return the official image that matches what a `setup-*` action installs for this language and version."""
    name, _, default = LANGUAGES[language][0].partition(":")
    if language == "python" and (pypy := re.fullmatch(r"pypy-?(\d(?:\.\d+)?)", version)):
        return f"pypy:{pypy[1]}"
    if language == "python" and (early := re.fullmatch(r"3\.(\d\d?)-dev", version)):
        return f"python:3.{early[1]}{'-rc' if int(early[1]) > _PYTHON_RELEASED else ''}"
    if language == "node" and (named := re.fullmatch(r"lts/([a-z]+)", version)):
        return f"node:{named[1]}"
    if version in _WORDS.get(language, ()):
        return f"{name}:{_WORDS[language][version]}"
    sign, number = found.groups() if (found := _VERSION.fullmatch(version)) else ("", "")
    if not number or (language == "java" and number not in {"8", "11", "17", "21", "25"}):
        raise NotConvertedError(f"no official image is known for {language} '{shortened(version)}': set 'image'")
    parts = number.split(".")[: {"^": 1, ">=": 1, "~": 2}.get(sign, 3)]
    tags = {"java": f"3-eclipse-temurin-{number}", "dotnet": ".".join([*parts, "0"][: max(2, len(parts))])}
    return f"{name}:{default if sign == '>=' and language == 'node' else tags.get(language, '.'.join(parts))}"


def version_in(file: str, text: str | None) -> str:
    """Extract the language version from a file such as `.nvmrc`."""
    if found := re.match(_IN_FILES.get(file.rpartition("/")[2], r"\s*(\S+)\s*\Z"), text or ""):
        return found[1]
    raise NotConvertedError(f"no version could be read from {shortened(file)}: set 'image'")


def image_of_runner(label: str) -> str | None:
    """Return an image with the runner's Ubuntu release, Git and compilers, or None for a Windows or macOS runner."""
    if re.search("windows|macos", label, re.IGNORECASE):
        return None
    if not label.lower().startswith("ubuntu-") or label[7:].lower() not in _UBUNTU:
        raise NotConvertedError(
            f"'{shortened(label)}' is not a standard runner: set 'image', and 'agent' for its labels"
        )
    return f"buildpack-deps:{_UBUNTU[label[7:].lower()]}"


def languages_in(scripts: str) -> list[str]:
    """Return the languages whose programs the scripts run."""
    return [name for name, (_, programs) in LANGUAGES.items() if has_command(scripts, programs)]


def preparation_for(scripts: str, values: str) -> str:
    """Return commands that install the programs and locales that `scripts` expect from a GitHub runner.

    `values` contains the values of the scripts' variables, which are searched too.
    """
    needed = [
        package
        for package, programs in _PACKAGES.items()
        if has_command(scripts, programs) or (package == "clang" and re.search(r"clang(?![\w-])", values + scripts))
    ]
    lines = []
    if re.search(
        r"\bapt(?:-get)? [^\n;&]{0,99}(?:install|build-dep)", re.split(r"apt(?:-get)? [^\n;&]{0,99}update", scripts)[0]
    ):
        lines.append("sudo apt-get update")
    if needed:
        programs = " ".join(_PACKAGES[package].partition("|")[0] for package in needed)
        lines.append(f"type {programs} || {{ sudo apt-get update && sudo apt-get install -y {' '.join(needed)}; }}")
    if re.search(r"(?i)\ben_US\.UTF-?8", values + scripts):
        lines.append("sudo apt-get update && sudo apt-get install -y locales")
        lines.append("sudo localedef -i en_US -f UTF-8 en_US.UTF-8")
    return "\n".join([*lines, *(["type pipx || pip install pipx"] if has_command(scripts, "pipx") else [])])
