"""The request body for opening a debug shell."""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta

from pistage.api_types.requests.common import Body
from pistage.core import limits
from pistage.validation import AfterValidator
from pistage.value import field

#: Matches a NUL, or a surrogate, which UTF-8 cannot encode.
_FORBIDDEN_CHARACTER: Final = re.compile(r"[\0\ud800-\udfff]")


def _checked(words: list[str]) -> list[str]:
    if any(_FORBIDDEN_CHARACTER.search(word) for word in words):
        raise ValueError("command arguments must be UTF-8 without NUL bytes; send other bytes on standard input")
    command_bytes = sum(len(word.encode()) + 1 for word in words)  # each argument has a terminating NUL
    if command_bytes > limits.SHELL_COMMAND_BYTES_MAX:
        raise ValueError(
            f"a command is limited to {limits.SHELL_COMMAND_BYTES_MAX:,} bytes; use standard input for more"
        )
    return words


class TerminalBody(Body):
    """The size of a terminal, and its value of TERM."""

    is_lax = True

    rows: Annotated[int, Meta(ge=0, le=65_535)]
    columns: Annotated[int, Meta(ge=0, le=65_535)]
    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9._+-]{1,64}$")] = "xterm"


class ShellBody(Body):
    """The task and step to open a debug shell in. `step` is an id or a name. The default `command` is bash or sh."""

    task: Annotated[str, Meta(max_length=limits.REASON_CHARS_MAX)]
    step: Annotated[str, Meta(max_length=limits.REASON_CHARS_MAX)] | None = None
    command: Annotated[list[str], AfterValidator(_checked)] = field(default_factory=list)
    terminal: TerminalBody | None = None
