"""Classifies the exception that terminates the program, for both printing and logging."""

from __future__ import annotations

import errno
from typing import Final

import click

from pistage.errors import Code, PistageError

INTERRUPTED: Final = 130


def expected_error(error: BaseException) -> PistageError | None:
    """Convert an exception into the PistageError to report to the user. Return None if it indicates a bug."""
    match error:
        case PistageError():
            return error
        case click.UsageError():
            return PistageError(Code.USAGE, error.message)
        # This error must come from writing the command's output, because write errors on Pistage's own files become
        # PistageError where they occur.
        case OSError(errno=errno.ENOSPC | errno.EDQUOT | errno.EIO):
            return PistageError(
                Code.STORAGE, f"cannot write the output: {error.strerror}", hint="free some space on that disk"
            )
    return None
