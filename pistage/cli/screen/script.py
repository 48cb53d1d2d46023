"""The display for `pistage script`: the script's stdout and stderr are passed through, with few extra messages."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, BinaryIO, TextIO

from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.log_lines import gap_marker
from pistage.cli.screen.progress import format_waiting, shortened

if TYPE_CHECKING:
    from pistage.cli.screen.progress import RunProgress
    from pistage.client import Chunk, Event, Gap, Run


class ScriptScreen:
    """Passes a script's output through byte for byte.

    A terminal instead receives whole lines, with all control sequences except colours removed. With `has_notes`, the
    agent's notes about how it runs the script are also shown.
    """

    def __init__(self, *, has_notes: bool) -> None:
        self._has_notes = has_notes
        self._progress: RunProgress | None = None
        self._streams: dict[str, _Stream] = {}

    def follow(self, progress: RunProgress) -> ScriptScreen:
        """Set the run to display. Call this before entering the context manager."""
        self._progress = progress
        return self

    def __enter__(self) -> ScriptScreen:
        self._streams = {"stdout": _Stream(sys.stdout), "stderr": _Stream(sys.stderr)}
        return self

    def __exit__(self, *_: object) -> None:
        for stream in self._streams.values():
            stream.end()

    def on_event(self, event: Event) -> None:
        assert self._progress is not None, "a screen is entered once it follows a run"
        known = len(self._progress.notes)
        self._progress.apply(event)
        if self._has_notes:
            for note in self._progress.notes[known:]:
                stdio.print_message(f"note: {note}", fg="yellow", bold=True)

    def on_chunk(self, chunk: Chunk) -> None:
        self._streams["stderr" if chunk.stream == "stderr" else "stdout"].write(chunk.data)

    def on_gap(self, gap: Gap) -> None:
        stdio.print_message(gap_marker(gap), fg="yellow")

    def on_waiting(self, task: str, reason: str) -> None:
        stdio.print_message(f"{shortened(task)}: {format_waiting(reason)}", fg="yellow")

    def on_end(self, run: Run) -> None:
        for stream in self._streams.values():
            stream.end()


class _Stream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        # Where exact bytes go. It is None for a terminal or a text-only stream, which get sanitized lines instead.
        self._bytes: BinaryIO | None = None if stream.isatty() else getattr(stream, "buffer", None)
        self._lines = terminal.TerminalLines(terminal.coloured)

    def write(self, data: bytes) -> None:
        if self._bytes is not None:
            self._stream.flush()  # flush earlier text before writing bytes
            self._bytes.write(data)
            self._bytes.flush()
            return
        for line in self._lines.feed(data):
            self._stream.write(f"{line}\n")
        self._stream.flush()

    def end(self) -> None:
        for line in self._lines.end():
            self._stream.write(f"{line}\n")
        self._stream.flush()
