"""The options of the `logs` command, and validation of their combinations."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from pistage.cli.screen import terminal
from pistage.client import Pattern

if TYPE_CHECKING:
    from pistage.cli.screen.log_lines import LineSanitizer


@dataclass(frozen=True)
class LogOptions:
    """The command-line options of `pistage logs`."""

    is_followed: bool
    since: str | None
    until: str | None
    tail: int | None
    limit: int | None
    grep: str | None
    is_regex: bool
    ignores_case: bool
    stream: str | None
    order: Literal["arrival", "time"] | None
    has_times: bool
    has_colours: bool
    is_raw: bool
    name: str | None
    state: str | None
    cursor: str | None
    fmt: Literal["text", "json"]

    @property
    def pattern(self) -> Pattern | None:
        """Return the `--grep` pattern that lines must match, or None."""
        if self.grep is None:
            return None
        return Pattern(text=self.grep, is_regex=self.is_regex, ignores_case=self.ignores_case)

    @property
    def is_all(self) -> bool:
        """Return whether the selected logs are requested in full, with no filter by time, line count or pattern."""
        return not self.counts_lines and self.since is None and self.until is None

    @property
    def counts_lines(self) -> bool:
        """Return whether the master must split the logs into lines in order to count or search them."""
        return self.tail is not None or self.limit is not None or self.grep is not None

    @property
    def of_lines(self) -> dict[str, Any]:
        """Return the line filters as keyword arguments for the client's `follow_lines`."""
        return {"pattern": self.pattern, "tail": self.tail, "limit": self.limit, "is_followed": self.is_followed}

    @property
    def shown(self) -> LineSanitizer:
        """Return the function that sanitizes a log line for printing.

        By default it strips all control sequences. `--ansi` keeps colours, and `--raw` keeps everything.
        """
        if self.is_raw:
            return str  # leaves a line unchanged
        return terminal.coloured if self.has_colours else terminal.clean

    def contradiction(self, *, has_run: bool) -> str | None:
        """Return an error message if the options conflict with each other, otherwise None."""
        if not has_run and self.grep is None:
            return "name a RUN, or search all runs with --grep TEXT"
        only_for_run = {
            "--follow": self.is_followed,
            "--tail": self.tail is not None,
            "--order": self.order is not None,
        }
        only_for_search = {"--name": bool(self.name), "--state": bool(self.state), "--cursor": bool(self.cursor)}
        forbidden_flags = only_for_search if has_run else only_for_run
        for flag, is_given in forbidden_flags.items():
            if is_given:
                return f"{flag} needs {'a search without RUN' if has_run else 'a RUN'}"
        return next((message for message, applies in self._contradictions() if applies), None)

    def _contradictions(self) -> Iterator[tuple[str, bool]]:
        """Yield the message for each possible conflict, and whether the options have that conflict."""
        is_styled = self.has_times or self.has_colours or self.is_raw
        yield "--regex and --ignore-case need --grep", (self.is_regex or self.ignores_case) and self.grep is None
        yield (
            "--follow shows logs as they arrive, so --order time is not possible",
            self.is_followed and self.order == "time",
        )
        yield "--raw keeps everything, --ansi only colours: use one of them", self.is_raw and self.has_colours
        yield (
            "-o json always has times and unchanged text: omit --timestamps, --ansi and --raw",
            (self.fmt == "json" and is_styled),
        )
        # Both are UTC in the same format, so the strings are comparable.
        if self.since is not None and self.until is not None:
            yield f"--until {self.until} is not after --since {self.since}", self.since >= self.until
