"""No-op compatibility shims for the startup optimizations of earlier releases.

None of them patches Python or a library.
"""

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
    """An exception of earlier releases that is never raised, and remains only so that it can be imported."""


def unchanged() -> AbstractContextManager[None]:
    """Return a context manager that does nothing."""
    return nullcontext()


def first_init(cls: type, *, is_keyword_only: bool, real: Callable[[], Callable[..., None]]) -> Callable[..., None]:
    """Build a class's `__init__` method by calling the factory `real`.

    This function exists for code written for earlier releases, and ignores its other arguments.
    """
    return real()


def schema_of(kind: Any) -> Schema:
    """Return the JSON Schema of `kind`."""
    return msgspec.json.schema(kind)


def as_sent(name: str, content: bytes) -> bytes:
    """Return the content of a console file unchanged."""
    return content


def one_script(first: str, modules: Mapping[str, bytes]) -> bytes:
    """Return the source of the JavaScript module named `first`.

    The other modules are not bundled with it, because it imports them itself.
    """
    return modules[first]


def two_scripts(first: str, soon: str, rest: str, modules: Mapping[str, bytes]) -> tuple[bytes, bytes]:
    """Return the source of the JavaScript module named `first`, without bundling other modules, and an empty second
    script.
    """
    return modules[first], b""
