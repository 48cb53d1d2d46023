"""Classifies the error that ends the program, whether it is then printed or logged."""

from __future__ import annotations

import errno
from typing import Final

import click

from pistage.errors import Code, PistageError

INTERRUPTED: Final = 130


def expected_error(error: BaseException) -> PistageError | None:
    """What to tell the user of an error; None if it is a bug."""
    match error:
        case PistageError():
            return error
        case click.UsageError():
            return PistageError(Code.USAGE, error.message)
        # Files of our own are reported where they are written.
        case OSError(errno=errno.ENOSPC | errno.EDQUOT | errno.EIO):
            return PistageError(
                Code.STORAGE, f"cannot write the output: {error.strerror}", hint="free some space on that disk"
            )
    return None
