"""Diagnostics ("findings"): the errors and warnings that `lint` and the planner report about a pipeline file.

`Finding` is one diagnostic. `LintReport` collects the diagnostics of a file and of the actions that it calls.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Literal

from pistage.core import limits
from pistage.core.definition.document.source_text import SourceText
from pistage.core.repositories.commits import DIRECTORY
from pistage.core.values.nodes import ScalarNode, SourcePosition
from pistage.errors import Code, PistageError
from pistage.value import Frozen, asdict, replace

PORTING_FINDINGS_MAX = 20 * limits.FINDINGS_MAX  # a file written for another tool has a diagnostic on nearly every line
_NO_LINE = 0  # the `line` of a diagnostic about a value that was passed to a run, and is not in a file


class Finding(Frozen):
    """An error or warning about a pipeline file, with its location and a hint on how to fix it.

    `path` is the location in the file (`uses.main[0].run`), and `line` and `column` count from 1. `action` is the name
    of the action, or the path of another file of the commit, that the diagnostic refers to; it is None for the file
    itself. For an input passed to a run, `path` is the location in the supplied values (`with.port`), while `line` and
    `column` point to the input's declaration.
    """

    severity: Literal["error", "warning"]
    code: str
    message: str
    hint: str | None = None
    path: str = ""
    line: int = 1
    column: int = 1
    action: str | None = None

    def to_plain(self) -> dict[str, object]:
        """Return the diagnostic as a JSON-compatible dict."""
        return asdict(self)

    def in_file(self, file: str) -> str:
        """Format the diagnostic as `FILE:LINE: message (hint)`, where `file` is the path of the root file."""
        origin = origin_of(self.action) or file
        place = origin if self.line == _NO_LINE else f"{origin}:{self.line}"
        text = f"{place}: {self.message}" + (f" ({self.hint})" if self.hint else "")
        is_origin_a_path = origin in {file, self.action}  # otherwise it is `action NAME`, so name the calling file too
        return text if is_origin_a_path else f"{file}: {text}"

    def __str__(self) -> str:
        inside = origin_of(self.action)
        position = "" if self.line == _NO_LINE else f"line {self.line}, column {self.column}"
        place = ", ".join(filter(None, (inside, position, self.path)))
        return f"{place}: {self.message}" if place else self.message


def origin_of(action: str | None) -> str:
    """Return how a message names the file that a diagnostic is about: `action NAME` for an action, the path for another
    file of the repository, or "" for the file being checked.
    """
    if not action:
        return ""
    return action if action.startswith(f"{DIRECTORY}/") else f"action {action}"


class KeyHome(Frozen):
    """Where a pipeline key belongs, such as "a task or a step", for the message that reports the key as misplaced."""

    level: str | None = None  # the first of file, task and step that accepts the key
    only: str = ""  # every level that accepts the key; if set, using the key elsewhere is reported as misplaced
    is_minor: bool = False  # a stored file may have the key in the wrong place


class StopError(Exception):
    """Raised to stop checking a file, because checking cannot continue or the error limit was reached."""


class LintReport:
    """Collects the errors and warnings for a pipeline file and its actions, in order and without duplicates.

    A "slip" is a line that does not do what it says, such as an unknown key. It is an error, unless the server has
    already stored the file. The constructor's options are:

    - `is_stored`: the server already stores the file, so slips are only warnings. An earlier version may have
      accepted them.
    - `homes`: where each key is valid (file, task or step). If omitted, a misplaced key is reported as unknown.
    """

    def __init__(self, *, is_stored: bool = False, homes: Mapping[str, KeyHome] | None = None) -> None:
        self.is_stored = is_stored
        # For a repository's schedule whose file is older than the upgrade: the files of the commit that have changed
        # since then. Slips are errors only in those.
        self.changed_files: frozenset[str] | None = None
        self.forgiven: list[Finding] = []  # the slips that were reported as warnings
        self.sources: dict[str | None, SourceText] = {}  # keyed by `Finding.action`
        self.homes = homes or {}
        # The `action` and `path` of each input value whose type differs from the input's declared type.
        self.mistyped: set[tuple[str | None, str]] = set()
        # Files of the commit called with `dep`. They are not actions, so slips in them are errors.
        self.files: set[str] = set()
        self.findings_max = limits.FINDINGS_MAX
        self.defers_todos = False  # a `todo` fails its task in the run, instead of being an error
        self._findings: dict[Finding, None] = {}  # used as an ordered set
        self._errors = 0

    @property
    def findings(self) -> tuple[Finding, ...]:
        return tuple(self._findings)

    @property
    def errors(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self._findings if finding.severity == "error")

    @property
    def errors_count(self) -> int:
        return self._errors

    @property
    def warnings(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self._findings if finding.severity == "warning")

    def add(self, finding: Finding) -> None:
        """Add a diagnostic. Raise StopError when the errors reach `findings_max`; drop warnings beyond that limit."""
        if finding in self._findings:
            return
        if finding.severity == "error":
            self._findings[finding] = None
            self._errors += 1
            if self._errors >= self.findings_max:
                raise StopError
        else:
            warnings_count = len(self._findings) - self._errors
            if warnings_count < self.findings_max:
                self._findings[finding] = None

    def sort(self) -> None:
        """Sort the diagnostics by line and column."""
        self._findings = dict.fromkeys(sorted(self._findings, key=lambda finding: (finding.line, finding.column)))

    def for_document(self, action: str | None = None) -> DocumentReport:
        """Return a reporter for one file: the named action, or the root file if `action` is None."""
        return DocumentReport(self, action)

    def refusal(self) -> PistageError:
        """Build the exception that rejects the file, with the first error as message and all diagnostics as details."""
        first, *others = self.errors
        more = f" (and {len(others)} more)" if others else ""
        return PistageError(
            Code.INVALID,
            f"{first}{more}",
            hint=first.hint,
            details={"findings": [finding.to_plain() for finding in self._findings]},
        )


class DocumentReport:
    """Adds diagnostics about one file, either the root file or an action, to a `LintReport`."""

    def __init__(self, lint_report: LintReport, action: str | None) -> None:
        self.lint_report = lint_report
        self.action = action

    @property
    def source(self) -> SourceText | None:
        """Return the raw source text of the file that this reporter is for, or None if the `LintReport` does not hold
        it.
        """
        return self.lint_report.sources.get(self.action)

    @property
    def forgives_slips(self) -> bool:
        """Return whether the file is stored outside a repository, as a trigger's file and a called action are.

        An earlier release may have stored it with any value for a key that it did not know yet.
        """
        return self.lint_report.is_stored or self.is_of_action

    @property
    def keeps_running(self) -> bool:
        """Return whether slips in this file are warnings, because an upgrade must not stop what is stored."""
        changed = self.lint_report.changed_files
        return self.forgives_slips or (changed is not None and self.action not in changed)

    @property
    def is_of_action(self) -> bool:
        """Return whether the file is a registered or predefined action that another file calls."""
        return self.action is not None and self.action not in self.lint_report.files

    def error(self, at: SourcePosition, code: str, message: str, hint: str | None = None) -> None:
        self._add("error", at, code, message, hint)

    def warn(self, at: SourcePosition, code: str, message: str, hint: str | None = None) -> None:
        """Report a warning. Use this only if the run's result is right although nobody heeds it."""
        self._add("warning", at, code, message, hint)

    def slip(
        self, at: SourcePosition, code: str, message: str, hint: str | None = None, *, effect: str = "; it is ignored"
    ) -> None:
        """Report a line that does not do what it says, such as an unknown key.

        It is an error, unless the file `keeps_running`. `effect` is then appended to the message of the warning.
        """
        if self.keeps_running:
            self.forgive(at, code, f"{message}{effect}", hint)
        else:
            self.error(at, code, message, hint)

    def forgive(self, at: SourcePosition, code: str, message: str, hint: str | None = None) -> None:
        """Report as a warning what would be an error if it had not been stored, and record it in `forgiven`."""
        finding = self._add("warning", at, code, message, hint)
        if finding is not None and len(self.lint_report.forgiven) < self.lint_report.findings_max:
            self.lint_report.forgiven.append(finding)

    @contextmanager
    def errors_as_slips(self) -> Iterator[DocumentReport]:
        """Yield a reporter whose errors become slips, for a key that a stored file may use with any value."""
        own = LintReport()
        yield own.for_document(self.action)
        for one in own.findings:
            if one.severity == "error" and self.keeps_running:
                forgiven = replace(one, severity="warning", message=f"{one.message}; it is ignored")
                self.lint_report.forgiven.append(forgiven)
                self.lint_report.add(forgiven)
            else:
                self.lint_report.add(one)

    def _add(
        self, severity: Literal["error", "warning"], at: SourcePosition, code: str, message: str, hint: str | None
    ) -> Finding | None:
        # The values of a step or task that does not run are not checked.
        if isinstance(at, ScalarNode) and at.is_skipped:
            return None
        finding = Finding(
            severity=severity,
            code=code,
            message=message,
            hint=hint,
            path=str(at.path),
            line=at.line,
            column=at.column,
            action=self.action,
        )
        self.lint_report.add(finding)
        return finding
