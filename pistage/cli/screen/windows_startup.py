"""Prepares a process on Windows, so that commands read and write the same bytes as on other systems."""

from __future__ import annotations

import io
import os
import sys
from typing import Final

from pistage.platforms import change_console_mode

_ESCAPE_SEQUENCES: Final = 0x1 | 0x4  # ENABLE_PROCESSED_OUTPUT and ENABLE_VIRTUAL_TERMINAL_PROCESSING


def prepare_windows_process() -> None:
    """Switch the output to UTF-8 with plain newlines, and enable colors.

    Also stop NUL on stdin from passing as a terminal, and programs from being found in the current directory.
    """
    for fd, stream in enumerate((sys.stdout, sys.stderr), 1):
        if isinstance(stream, io.TextIOWrapper):
            encoding = stream.encoding if os.environ.get("PYTHONIOENCODING") else "utf-8"
            stream.reconfigure(encoding=encoding, errors="backslashreplace", newline="\n")
        if os.isatty(fd) and change_console_mode(fd, enable=_ESCAPE_SEQUENCES) is None:
            os.environ["NO_COLOR"] = "1"
    # The device NUL claims to be a terminal, so a command would wait at a prompt. An empty pipe replaces it.
    if os.isatty(0) and change_console_mode(0) is None:
        empty, writer = os.pipe()
        os.close(writer)
        os.dup2(empty, 0)
    # Windows would otherwise prefer a git.exe in the current directory, which may be an untrusted checkout.
    os.environ["NODEFAULTCURRENTDIRECTORYINEXEPATH"] = "1"
