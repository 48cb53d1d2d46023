"""The languages that `script:` supports, with their default images and language detection.

A language has an image and a command that runs a file in it. An agent without images needs its own interpreter.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from pathlib import PurePosixPath
from typing import Final

from pistage.value import Frozen, replace


class Installer(StrEnum):
    """The package manager that installs a script's requirements."""

    PIP = "pip"
    NPM = "npm"


class Language(Frozen):
    """How to run the scripts of one language.

    `command` is followed by the script's file and its arguments. `image` is "" if none is known.
    """

    command: tuple[str, ...]
    image: str = ""
    endings: tuple[str, ...] = ()  # file extensions; a script without a file name gets the first
    installer: Installer | None = None


#: The built-in languages. `-u` makes Python's output unbuffered.
DEFAULTS: Final[Mapping[str, Language]] = {
    "python": Language(
        command=("python3", "-u"), image="python:3.12-slim", endings=(".py", ".pyw"), installer=Installer.PIP
    ),
    "node": Language(command=("node",), image="node:22-slim", endings=(".js", ".mjs", ".cjs"), installer=Installer.NPM),
    "sh": Language(command=("sh",), image="alpine:3", endings=(".sh",)),
    "bash": Language(command=("bash",), image="bash:5", endings=(".bash",)),
}

#: The language of `run`. A container for `run` without an image gets the image of this language.
SHELL: Final = "sh"

#: Replaces the default image of that language for steps with `tools`, which need glibc.
TOOLS_IMAGE: Final = "debian:13"

_NAME = re.compile(r"[a-z][a-z0-9+#._-]{0,39}")
ENDING: Final = re.compile(r"\.[A-Za-z0-9]{1,10}")  # restricted because it becomes part of a file name
_VERSION = re.compile(r"[0-9.]+$")
_ALIASES = {"nodejs": "node", "dash": "sh", "ash": "sh", "pypy": "python"}


def merged(
    name: str,
    *,
    image: str | None,
    command: tuple[str, ...] | None,
    endings: tuple[str, ...] | None,
    installer: str | None,
) -> Language:
    """Build the settings for running `script:` steps in the language `name`, from the values in the configuration.

    An argument that is None takes the language's built-in default.
    """
    language = DEFAULTS.get(name, Language(command=(name,)))
    if image is not None:
        language = replace(language, image=image)
    if command:
        language = replace(language, command=command)
    if endings is not None:
        language = replace(language, endings=tuple(f".{ending.lower().removeprefix('.')}" for ending in endings))
    if installer is not None:
        language = replace(language, installer=None if installer == "none" else Installer(installer))
    return language


def is_name(text: str) -> bool:
    """Return whether `text` is a valid language name."""
    return _NAME.fullmatch(text) is not None


def ending_of(file: str) -> str:
    """Return a file's extension, such as ".py", or "" if it has none that is safe in a generated file name."""
    suffix = PurePosixPath(file).suffix
    return suffix if ENDING.fullmatch(suffix) else ""


def detected(text: str, file: str | None, known: Mapping[str, Language]) -> str | None:
    """Detect a script's language from its file extension, or else from its `#!` line. Return None if it is unknown."""
    ending = ending_of(file or "").lower()
    by_ending = _by_ending(ending, known) if ending else None
    return by_ending or _by_first_line(text, known)


def _by_ending(ending: str, known: Mapping[str, Language]) -> str | None:
    return next((name for name, language in known.items() if ending in language.endings), None)


def _by_first_line(text: str, known: Mapping[str, Language]) -> str | None:
    name = interpreter_of(text)
    by_command = (known_name for known_name, language in known.items() if _program(language) == name)
    return name if name in known else next(by_command, None)


def interpreter_of(text: str) -> str | None:
    """Return the interpreter in a script's `#!` line, without directory and version, or None."""
    if not text.startswith("#!"):
        return None
    words = text[2:].partition("\n")[0][:200].split()
    if words and PurePosixPath(words[0]).name == "env":
        # Skip `env` itself, its options and its variables.
        words = [word for word in words[1:] if not word.startswith("-") and "=" not in word]
    if not words:
        return None
    program = _VERSION.sub("", PurePosixPath(words[0]).name)
    return _ALIASES.get(program, program)


def _program(language: Language) -> str:
    return _VERSION.sub("", PurePosixPath(language.command[0]).name) if language.command else ""
