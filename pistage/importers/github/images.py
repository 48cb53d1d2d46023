"""Chooses the images that replace GitHub's hosted runners, and those of the languages that `tools` does not provide."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import shortened
from pistage.importers.conversion import NotConvertedError
from pistage.importers.declared_versions import DEFAULT_VERSIONS
from pistage.importers.github.versions import series_of

#: The code name of the Ubuntu release for each runner label, such as "jammy" for `ubuntu-22.04`.
_UBUNTU: Final = {"20.04": "focal", "22.04": "jammy", "26.04": "resolute"} | dict.fromkeys(
    ("24.04", "latest", "slim"), "noble"
)
#: The languages that get their official image instead of the key `tools`. That key installs from conda-forge, which has
#: too few releases of these languages, or builds their extensions with other libraries.
OFFICIAL_IMAGES: Final = {"php": "php", "ruby": "ruby", "elixir": "elixir", "dotnet": "mcr.microsoft.com/dotnet/sdk"}
#: The image for jobs that install their toolchain with rustup.
RUST_IMAGE: Final = f"rust:{DEFAULT_VERSIONS['rust']}"


def image_of_runner(label: str) -> str | None:
    """Return an image with the runner's Ubuntu release, Git and compilers, or None for a Windows or macOS runner."""
    if re.search("windows|macos", label, re.IGNORECASE):
        return None
    release = label[len("ubuntu-") :].lower()
    if not label.lower().startswith("ubuntu-") or release not in _UBUNTU:
        raise NotConvertedError(
            f"'{shortened(label)}' is not a standard runner: set 'image', and 'agent' for its labels"
        )
    return f"buildpack-deps:{_UBUNTU[release]}"


def official_image(language: str, version: str) -> str:
    """Return the image that has what a `setup-*` action installs for one of `OFFICIAL_IMAGES`."""
    tag = series_of(language, version.removeprefix("ruby-") or DEFAULT_VERSIONS.get(language, ""), depth=3)
    if language == "dotnet" and tag.isdecimal():  # its images have the tag `8.0`, but not `8`
        tag += ".0"
    is_any_version = tag == "*"
    return f"{OFFICIAL_IMAGES[language]}:{'latest' if is_any_version else tag}"
