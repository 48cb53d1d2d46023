"""Injection protection: the allowed characters of each string that a plan passes to a container engine.

An engine may parse a string again. Podman, for example, joins the fields of a mount with commas and splits the result,
so a comma in a target would add mount options. Planning reports such a string, and every agent checks it again.
Commands, scripts and the values of variables are not restricted: they are separate JSON strings that only the container
reads.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Final

from pistage.core.plans.plan import Network, Task, Volume
from pistage.core.values.nodes import shortened

# Any character above U+00A0. It is written as a negation, because the positive range takes milliseconds to compile.
_NON_ASCII: Final = r"[^\x00-\xa0]"
_WORD: Final = r"[A-Za-z0-9_][A-Za-z0-9_.+-]*"
# Only a port may follow a colon before a slash: Podman's libraries read `dir:some/path` as a directory of the host.
_REGISTRY: Final = rf"(?:{_WORD}|\[[0-9A-Fa-f:.]+\])(?::[0-9]+)?"
_ACCOUNT: Final = rf"(?:[A-Za-z0-9_.@+$\\-]|{_NON_ASCII})*"


class Alphabet(Enum):
    """The allowed syntax for each kind of string that is passed to a container engine, such as image names.

    Each member has a regular expression, and a description of the syntax for error messages.
    """

    MOUNT_PATH = (
        rf"/(?:[A-Za-z0-9 !#$%&'(*)._+/:;<=>?@\[\]^`{{|}}~-]|{_NON_ASCII})*",
        "an absolute path without a comma, a double quote or a backslash",
    )
    PATH = (rf"(?:[ -~]|{_NON_ASCII})*", "a path of printable characters")
    NAME = (r"[A-Za-z0-9][A-Za-z0-9_.-]*", "letters, digits, '_', '.' and '-'")
    DRIVER = (r"[A-Za-z0-9][A-Za-z0-9_./:@-]*", "the name of a driver or a plugin, such as local or vendor/plugin:1")
    IMAGE = (
        rf"(?:{_REGISTRY}/)?{_WORD}(?:/{_WORD})*(?::{_WORD})?(?:@{_WORD}:{_WORD})?",
        "[REGISTRY/]NAME[:TAG][@DIGEST]",
    )
    USER = (rf"{_ACCOUNT}(?::{_ACCOUNT})?", "a name or a number, optionally with a group, as in 1000:1000")
    # The ranges `!-<` and `>-~` are printable ASCII without the space and `=`.
    VARIABLE = (rf"(?:[!-<>-~]|{_NON_ASCII})+", "a name without spaces or '='")

    def __init__(self, pattern: str, expected: str) -> None:
        self._pattern = re.compile(pattern)
        self.expected = expected

    def allows(self, text: str) -> bool:
        return self._pattern.fullmatch(text) is not None and text.isprintable()


def problems_of(task: Task, storage: Iterable[Volume | Network] = (), *, has_images: bool = True) -> Iterator[str]:
    """Yield an error message for each name or path that is unsafe to pass to a container engine.

    The strings of `task`, and of the volumes and networks in `storage`, are checked for forbidden characters.
    """
    strings = [*_strings_of(task), *(one for item in storage for one in _strings_of_storage(item))]
    if has_images:
        strings += [("the image", Alphabet.IMAGE, image) for image in task.images if not _is_placeholder(task, image)]
    for label, alphabet, text in dict.fromkeys(strings):
        if not alphabet.allows(text):
            yield f"{label} {shortened(text, 200)!r} is not allowed: expected {alphabet.expected}"


def _is_placeholder(task: Task, image: str) -> bool:
    """Return whether `image` is only a placeholder, which never reaches a container engine.

    A placeholder starts with `<`, and all the steps that use it are skipped.
    """
    users = [step for step in task.steps() if task.context_of(step).image == image]
    if not image.startswith("<") or not users:
        return False
    return all(step.skip_reason is not None for step in users)


def _strings_of(task: Task) -> Iterator[tuple[str, Alphabet, str]]:
    """Yield each string to check as (its description for messages, its alphabet, the string)."""
    for mount in (mount for container in task.containers for mount in container.mounts):
        yield "the mount source", Alphabet.MOUNT_PATH if mount.kind == "bind" else Alphabet.NAME, mount.source
        yield "the mount target", Alphabet.MOUNT_PATH, mount.target
    for joined in (joined for context in task.contexts for joined in context.networks):
        yield "the network", Alphabet.NAME, joined.network
        yield from (("the network alias", Alphabet.NAME, alias) for alias in joined.aliases)
    for step in task.steps():
        yield "the working directory", Alphabet.PATH, step.workdir
        yield "the user", Alphabet.USER, step.user or ""
        yield from (("the variable", Alphabet.VARIABLE, name) for name in step.env)
    for service in task.services:
        yield "the service", Alphabet.NAME, service.name
        yield "the user", Alphabet.USER, service.user or ""
        yield from (("the variable", Alphabet.VARIABLE, name) for name in service.env)
        yield from (("the path", Alphabet.PATH, path) for link in service.links for path in (link.source, link.target))


def _strings_of_storage(item: Volume | Network) -> Iterator[tuple[str, Alphabet, str]]:
    yield "the volume" if isinstance(item, Volume) else "the network", Alphabet.NAME, item.name
    yield "the driver", Alphabet.DRIVER, item.driver
