"""Prepares a process on Windows, so that commands read and write the same bytes as on other systems."""

from __future__ import annotations

import io
import os
import sys
from typing import Final

from pistage.platforms import change_console_mode

_ESCAPE_SEQUENCES: Final = 0x1 | 0x4  # ENABLE_PROCESSED_OUTPUT and ENABLE_VIRTUAL_TERMINAL_PROCESSING


def prepare_windows_process() -> None:
    """Make the standard streams and the search for programs behave as on other systems."""
    _prepare_output()
    _replace_nul_input()
    # Windows would otherwise prefer a git.exe in the current directory, which may be an untrusted checkout.
    os.environ["NODEFAULTCURRENTDIRECTORYINEXEPATH"] = "1"


def _prepare_output() -> None:
    """Switch the output to UTF-8 with plain newlines. Enable colors, or turn them off if the console has none."""
    for fd, stream in ((1, sys.stdout), (2, sys.stderr)):
        if isinstance(stream, io.TextIOWrapper):
            encoding = stream.encoding if os.environ.get("PYTHONIOENCODING") else "utf-8"
            stream.reconfigure(encoding=encoding, errors="backslashreplace", newline="\n")
        # `change_console_mode` returns None if `fd` is not a console, or does not support the mode.
        if os.isatty(fd) and change_console_mode(fd, enable=_ESCAPE_SEQUENCES) is None:
            os.environ["NO_COLOR"] = "1"


def _replace_nul_input() -> None:
    """If stdin is the device NUL, replace it with an empty pipe.

    NUL claims to be a terminal, so a command would wait at a prompt. Unlike a real terminal, NUL has no console mode.
    """
    is_nul = os.isatty(0) and change_console_mode(0) is None
    if is_nul:
        empty, writer = os.pipe()
        os.close(writer)
        os.dup2(empty, 0)
