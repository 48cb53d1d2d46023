"""Shows the progress of a backup, restore or other long operation on stderr."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from pistage.cli.screen import stdio, terminal

_TERMINAL_S = 0.5
_LOG_S = 30.0  # the delay of the first line in a log; each later delay doubles, up to `_LOG_MAX_S`
_LOG_MAX_S = 600.0


@contextmanager
def progress_meter() -> Iterator[Callable[[str, int, int], None]]:
    """Yield a function that sets the current phase, its finished amount, and its total (0 if that is unknown).

    A terminal gets one line that is updated in place. A log gets occasional lines, and none for a short operation.
    """
    began = time.monotonic()
    is_terminal = sys.stderr.isatty()
    ended = threading.Event()
    latest = ("starting", 0, 0)

    def update(phase: str, done: int, total: int) -> None:
        nonlocal latest
        latest = (phase, done, total)

    def show() -> None:
        delay_s = _TERMINAL_S if is_terminal else _LOG_S
        width = 0  # of the line that is on the terminal, which the next one must cover
        with suppress(OSError):  # a closed stderr must not fail the operation
            while not ended.wait(delay_s):
                phase, done, total = latest
                share = f": {min(100, 100 * done // total)}%" if total else ""
                line = f"{phase}{share} ({stdio.duration(time.monotonic() - began)} elapsed)".ljust(width)
                if is_terminal:
                    terminal.echo(f"{line}\r", err=True, nl=False)
                    width = len(line)
                else:
                    terminal.echo(line, err=True, nl=True)
                    delay_s = min(2 * delay_s, _LOG_MAX_S)
            if width:
                terminal.echo(" " * width + "\r", err=True, nl=False)

    thread = threading.Thread(target=show, daemon=True)
    thread.start()
    try:
        yield update
    finally:
        ended.set()
        thread.join()
