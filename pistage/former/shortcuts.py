"""Stand-ins for what earlier releases did to start and load sooner. None of them changes Python or a library."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import msgspec

FIRST_INSTANCES: Final = 0
IMPORT: Final = re.compile(rb"^import ?(\{.*?\}) ?from ?'(\..+?)'$", re.MULTILINE)
Schema = dict[str, Any]


class UnknownKindError(Exception):
    """Never raised."""


def unchanged() -> AbstractContextManager[None]:
    """A block that runs as it would anyway."""
    return nullcontext()


def first_init(cls: type, *, is_keyword_only: bool, real: Callable[[], Callable[..., None]]) -> Callable[..., None]:
    """The real `__init__`, for the first instances as for all."""
    return real()


def schema_of(kind: Any) -> Schema:
    """The JSON Schema of `kind`."""
    return msgspec.json.schema(kind)


def as_sent(name: str, content: bytes) -> bytes:
    """A file of the console is sent as it is."""
    return content


def one_script(first: str, modules: Mapping[str, bytes]) -> bytes:
    """The module `first`, which imports the others itself."""
    return modules[first]


def two_scripts(first: str, soon: str, rest: str, modules: Mapping[str, bytes]) -> tuple[bytes, bytes]:
    """The module `first`, which imports the others itself, and an empty script."""
    return modules[first], b""
