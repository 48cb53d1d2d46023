"""The options of `logs`, and the checks for contradictions between them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from pistage.cli.screen import terminal
from pistage.client import Pattern

if TYPE_CHECKING:
    from pistage.cli.screen.log_lines import Shown


@dataclass(frozen=True)
class LogOptions:
    """The options of `logs` as given."""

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
        """The pattern that lines must match, if any."""
        if self.grep is None:
            return None
        return Pattern(text=self.grep, is_regex=self.is_regex, ignores_case=self.ignores_case)

    @property
    def is_all(self) -> bool:
        """Whether all output of the selection is wanted."""
        return not self.counts_lines and self.since is None and self.until is None

    @property
    def counts_lines(self) -> bool:
        """Whether the master must split output into lines, to count or to search them."""
        return self.tail is not None or self.limit is not None or self.grep is not None

    @property
    def of_lines(self) -> dict[str, Any]:
        """The choice of lines, as keyword arguments for the client."""
        return {"pattern": self.pattern, "tail": self.tail, "limit": self.limit, "is_followed": self.is_followed}

    @property
    def shown(self) -> Shown:
        """The function that makes a line safe for the output."""
        if self.is_raw:
            return str
        return terminal.coloured if self.has_colours else terminal.clean

    def contradiction(self, *, has_run: bool) -> str | None:
        """A sentence about options that do not fit together; None if they do."""
        if not has_run and self.grep is None:
            return "name a RUN, or search all runs with --grep TEXT"
        of_one = {"--follow": self.is_followed, "--tail": self.tail is not None, "--order": self.order is not None}
        of_many = {"--name": self.name, "--state": self.state, "--cursor": self.cursor}
        if strange := [flag for flag, given in (of_many if has_run else of_one).items() if given]:
            return f"{strange[0]} needs {'a search without RUN' if has_run else 'a RUN'}"
        return next((sentence for sentence, is_so in self._contradictions() if is_so), None)

    def _contradictions(self) -> Iterator[tuple[str, bool]]:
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
        if self.since is not None and self.until is not None:  # both are UTC, to the same digit
            yield f"--until {self.until} is not after --since {self.since}", self.since >= self.until
