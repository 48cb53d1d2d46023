"""How releases up to 0.5.0 chose an image and packages from the scripts of a GitHub job."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.github.programs import programs_in
from pistage.importers.github.versions import VERSION, newest_in

#: For each language: its default image, and the programs whose use shows that a script needs the language. A task runs
#: in the image of its first language, so those that cannot be copied to another image come first.
LANGUAGES: Final = {
    "php": ("php:8.3", r"php|composer|(?:\./)?vendor/bin/.+"),
    "ruby": ("ruby:3", r"ruby|bundle|gem|rake|(?:\./)?bin/(?:rails|rake|rspec|rubocop)"),
    "elixir": ("elixir:latest", "elixir|mix"),
    "dotnet": ("mcr.microsoft.com/dotnet/sdk:8.0", "dotnet"),
    "python": ("python:3", "pip3?|pipx|python"),
    "rust": ("rust:1", "cargo|rustc|rustup"),
    "go": ("golang:1", "go|gofmt"),
    "node": ("node:lts", "node|npm|npx|yarn|corepack"),
    "java": ("maven:3-eclipse-temurin-17", r"java|javac|mvn|gradle|\./mvnw|\./gradlew"),
}
#: Packages that GitHub's runners have but the images lack, with the programs that each provides.
_PACKAGES: Final = {
    "cmake": "cmake|ctest",
    "clang": "clang|clang++",
    "ninja-build": "ninja",
    "postgresql-client": "psql|pg_isready|createdb|pg_dump",
    "default-mysql-client": "mysql|mysqladmin",
    "lsb-release": "lsb_release",
    "netcat-openbsd": "nc",
    "dnsutils": "dig|nslookup",
    "iproute2": "ss",
    "net-tools": "netstat|ifconfig",
    "p7zip-full": "7z",
    "xvfb": "xvfb-run|Xvfb",
    "xz-utils": "xz",
} | {
    name: name
    for name in re.findall(
        r"\S+",
        "ant bc brotli clang-format clang-tidy gh git-lfs jq lsof parallel pigz rsync shellcheck skopeo sqlite3 sshpass"
        " tree unzip yamllint zip zstd",
    )
}
#: Further packages for the images of PHP, Java and .NET, which are not based on `buildpack-deps`.
_BASIC: Final = {"build-essential": "make|gcc", "openssh-client": "ssh|scp|ssh-keyscan"} | {
    name: name for name in ("git", "python3", "wget")
}
#: Programs of GitHub's runners that Debian and Ubuntu do not package, with the URL of the executable.
_DOWNLOADS: Final = {
    "kubectl": "https://dl.k8s.io/release/$(curl -fsSL https://dl.k8s.io/release/stable.txt)/bin/linux/ARCH/kubectl",
    "kind": "https://github.com/kubernetes-sigs/kind/releases/latest/download/kind-linux-ARCH",
    "yq": "https://github.com/mikefarah/yq/releases/latest/download/yq_linux_ARCH",
}
_CHROME: Final = "https://dl.google.com/linux/direct/google-chrome-stable_current_amd64.deb"
_WORDS: Final[Mapping[str, Mapping[str, str]]] = {
    "python": {"": "3"},
    "node": dict.fromkeys(("", "lts/*"), "lts") | dict.fromkeys(("latest", "current", "node"), "latest"),
    "go": dict.fromkeys(("", "stable"), "1"),
    "ruby": {"ruby": "latest"},
    "php": dict.fromkeys(("", "latest", "highest"), "latest"),
    "java": {"1.8": "3-eclipse-temurin-8"},
}
_PYTHON_RELEASED: Final = 14  # for `3.N-dev`, GitHub uses the newest release once 3.N is released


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
    version = newest_in(version)
    sign, number = found.groups() if (found := VERSION.fullmatch(version.removeprefix("ruby-"))) else ("", "")
    number = number.partition(".")[0] if language == "java" else number
    if not number or (language == "java" and not re.fullmatch("8|11|17|2[1-6]", number)):
        raise NotConvertedError(f"no official image is known for {language} '{shortened(version)}': set 'image'")
    parts = number.split(".")[: {"^": 1, ">=": 1, "~": 2}.get(sign, 3)]
    tags = {"java": f"3-eclipse-temurin-{number}", "dotnet": ".".join([*parts, "0"][: max(2, len(parts))])}
    return f"{name}:{default if sign == '>=' and language == 'node' else tags.get(language, '.'.join(parts))}"


def languages_in(scripts: str) -> list[str]:
    """Return the languages whose programs the scripts run."""
    used = programs_in(scripts)
    return [name for name, (_, programs) in LANGUAGES.items() if any(re.fullmatch(programs, one) for one in used)]


def preparation_for(scripts: str, values: str, language: str = "") -> str:
    """Return commands that install the programs and locales that `scripts` expect from a GitHub runner.

    `values` contains the values of the scripts' variables, which are searched too. `language` is that of the image.
    """
    used = programs_in(scripts) | ({"git", "unzip"} if language == "php" else set())  # Composer needs both
    packages = _PACKAGES | (_BASIC if language in {"php", "java", "dotnet"} else {})
    needed = [
        package
        for package, programs in packages.items()
        if not used.isdisjoint(programs.split("|"))
        or (package == "clang" and re.search(r"clang(?![\w-])", values + scripts))
    ]
    lines = []
    if re.search(
        r"\bapt(?:-get)? [^\n;&]{0,99}(?:install|build-dep)", re.split(r"apt(?:-get)? [^\n;&]{0,99}update", scripts)[0]
    ):
        lines.append("sudo apt-get update")
    if needed:
        programs = " ".join(packages[package].partition("|")[0] for package in needed)
        lines.append(f"type {programs} || {{ sudo apt-get update && sudo apt-get install -y {' '.join(needed)}; }}")
    if "locale-gen" in used:  # Debian's version ignores its arguments
        lines.append("sudo apt-get update && sudo apt-get install -y locales locales-all")
    elif re.search(r"(?i)\ben_US\.UTF-?8", values + scripts):
        lines.append("sudo apt-get update && sudo apt-get install -y locales")
        lines.append("sudo localedef -i en_US -f UTF-8 en_US.UTF-8")
    for name in sorted(used & _DOWNLOADS.keys()):
        url = _DOWNLOADS[name].replace("ARCH", "$(dpkg --print-architecture)")
        lines += [f'curl -fsSLo /usr/local/bin/{name} "{url}"', f"chmod +x /usr/local/bin/{name}"]
    if "google-chrome" in scripts:
        lines.append(f"curl -fsSLo /tmp/chrome.deb {_CHROME}")
        lines.append("sudo apt-get update && sudo apt-get install -y /tmp/chrome.deb")
    if "yarn" in used and "corepack" not in used:  # the images of Node.js 26 and newer lack it
        lines.append("type yarn || npm install --global yarn")
    if re.search(r"\bcargo (?:clippy|fmt)\b", scripts) and "--profile minimal" not in scripts:
        lines.append("rustup set profile default; rustup component add clippy rustfmt")
    if re.search(r"\bimport yaml\b", scripts):
        install = "sudo apt-get update && sudo apt-get install -y python3-yaml"
        lines.append("pip install pyyaml" if language == "python" else install)
    if re.search(r"pipx|pip3? install.{0,200} --user|python-poetry\.org|uv tool install|\.local/bin", scripts):
        lines.append('echo "$HOME/.local/bin" >>"$GITHUB_PATH"')
    return "\n".join([*lines, *(["type pipx || pip install pipx"] if "pipx" in used else [])])
