"""Converts the `options` of a GitHub service, such as `--health-cmd pg_isready --shm-size 1g`."""

from __future__ import annotations

import re
import shlex
from typing import Final

from pistage.core.values.nodes import Node, shortened
from pistage.importers.conversion import Draft, NotConvertedError, escaped
from pistage.importers.github.drafts import JobDraft

_SERVICE_KEY_BY_OPTION: Final = {"--user": "user", "--shm-size": "shm_size"}


def service_keys_of(text: str, health: str | None, job: JobDraft, at: Node) -> Draft:
    """Convert the `docker create` options of a GitHub service to the keys of a Pistage service."""
    words = _option_words(text)
    keys: Draft = {"health": health} if health else {}
    # Options and values alternate. A last option without a value gets "".
    for option, value in zip(words[::2], [*words[1::2], ""], strict=False):
        if option == "--health-cmd":
            # Without a host, these clients would reach the temporary server that the image runs while it initializes
            # its data.
            command = re.sub(r"^(pg_isready|mysqladmin)\b(?!.*(?: -h| --host))", r"\1 -h 127.0.0.1", value)
            keys["health"] = escaped(command)
        elif option.startswith("--health-"):
            job.conversion.drop(at, "health check timings: a service has 120 s to become healthy")
        elif option in {"--name", "--label"}:
            job.conversion.drop(at, f"{option} of a service: a service is named by its key")
        elif option == "--tmpfs":
            job.conversion.drop(at, "--tmpfs of a service: it only saves time")
        elif option in _SERVICE_KEY_BY_OPTION:
            keys[_SERVICE_KEY_BY_OPTION[option]] = value
        elif option:
            raise NotConvertedError(f"the option {shortened(option)} of a service is not converted")
    return keys


def _option_words(text: str) -> list[str]:
    """Split a command line into words, and `--option=value` into two. Unbalanced quotes leave it as one word."""
    try:
        written = shlex.split(text[:5_000])
    except ValueError:
        return [text]
    words = []
    for word in written:
        words += word.split("=", 1) if word.startswith("--") else [word]
    return words
