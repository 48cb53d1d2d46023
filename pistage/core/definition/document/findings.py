"""Findings: errors and warnings about a document, each with its place, and the report that collects them."""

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

PORTING_FINDINGS_MAX = 20 * limits.FINDINGS_MAX  # in a file of another tool nearly every line has one
#: The codes of findings about keys that are ignored.
IGNORED_KEY_CODES = frozenset({"unknown-key", "misplaced-key", "misplaced-event"})


class Finding(Frozen):
    """One error or warning: what was expected and what was found, what to do, and where.

    `path` is the place in the document (`uses.main[0].run`), `line` and `column` count from 1, and `action` names the
    action whose text is meant, or the path of another file of the commit; None for the document itself. For an input
    given to a run, `path` is the place in the given values (`with.port`), while `line` and `column` are those of the
    input's declaration.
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
        """The finding as JSON values."""
        return asdict(self)

    def in_file(self, file: str) -> str:
        """The finding as `FILE:LINE: message (hint)`, if the document itself is `file`."""
        origin = origin_of(self.action) or file
        place = f"{origin}:{self.line}" if self.line else origin
        said = f"{place}: {self.message}" + (f" ({self.hint})" if self.hint else "")
        return said if origin in {file, self.action} else f"{file}: {said}"

    def __str__(self) -> str:
        inside = origin_of(self.action)
        position = f"line {self.line}, column {self.column}" if self.line else ""  # 0 for what was given to a run
        place = ", ".join(filter(None, (inside, position, self.path)))
        return f"{place}: {self.message}" if place else self.message


def origin_of(action: str | None) -> str:
    """What people call the text that `Finding.action` names; "" for the document itself."""
    if not action:
        return ""
    return action if action.startswith(f"{DIRECTORY}/") else f"action {action}"


class KeyHome(Frozen):
    """Where a key belongs, in the words of a finding about it in another place."""

    level: str | None = None  # the first of a definition, a group and a step that takes it
    only: str = ""  # all places that take it, if it is to be reported as misplaced in any other
    is_minor: bool = False  # that finding is a warning


class StopError(Exception):
    """Stops the check of a document: nothing more can be checked, or there are enough errors."""


class LintReport:
    """The findings about one document and the actions it uses, in order, without repetitions.

    `is_stored`: the document was accepted before, perhaps by an earlier version, so its slips are warnings only.
    `homes` say where the keys of the language belong; without them a misplaced key is reported as an unknown one.
    With `rejects_unknown_keys`, as in a strict project, every ignored key counts as a slip.
    """

    def __init__(
        self, *, is_stored: bool = False, homes: Mapping[str, KeyHome] | None = None, rejects_unknown_keys: bool = False
    ) -> None:
        self.is_stored, self.rejects_unknown_keys = is_stored, rejects_unknown_keys
        self.sources: dict[str | None, SourceText] = {}  # by `Finding.action`
        self.homes = homes or {}
        self.files: set[str] = set()  # of the commit, which a `dep` names: no actions, so their slips are errors
        self.findings_max = limits.FINDINGS_MAX
        self._findings: dict[Finding, None] = {}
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
        """Add a finding. The error that reaches `findings_max` raises StopError; more warnings are dropped."""
        if finding in self._findings:
            return
        if finding.severity == "error":
            self._findings[finding] = None
            self._errors += 1
            if self._errors >= self.findings_max:
                raise StopError
        elif len(self._findings) - self._errors < self.findings_max:
            self._findings[finding] = None

    def sort(self) -> None:
        """Put the findings into the order of their places."""
        self._findings = dict.fromkeys(sorted(self._findings, key=lambda finding: (finding.line, finding.column)))

    def for_document(self, action: str | None = None) -> DocumentReport:
        """The part of this report that is about one document: the root (None) or that of an action."""
        return DocumentReport(self, action)

    def refusal(self) -> PistageError:
        """The exception for a document with errors: its message has the first one, its details have all findings."""
        first, *others = self.errors
        more = f" (and {len(others)} more)" if others else ""
        return PistageError(
            Code.INVALID,
            f"{first}{more}",
            hint=first.hint,
            details={"findings": [finding.to_plain() for finding in self._findings]},
        )


class DocumentReport:
    """Reports findings about one document, the root or an action's."""

    def __init__(self, lint_report: LintReport, action: str | None) -> None:
        self.lint_report = lint_report
        self.action = action

    @property
    def source(self) -> SourceText | None:
        """The document as it was written, if it was read for this report."""
        return self.lint_report.sources.get(self.action)

    @property
    def forgives_slips(self) -> bool:
        """Whether slips are warnings only: the document is stored, or an action."""
        return self.lint_report.is_stored or self.is_of_action

    @property
    def is_of_action(self) -> bool:
        """Whether the document is a registered or a predefined action that another one uses."""
        return self.action is not None and self.action not in self.lint_report.files

    def error(self, at: SourcePosition, code: str, message: str, hint: str | None = None) -> None:
        """Report an error at `at`."""
        self._add("error", at, code, message, hint)

    def warn(self, at: SourcePosition, code: str, message: str, hint: str | None = None) -> None:
        """Report something odd at `at` with which the document can still run."""
        if code in IGNORED_KEY_CODES and self.lint_report.rejects_unknown_keys and not self.forgives_slips:
            message = f"{message.removesuffix(' and is ignored')}; a strict project allows no ignored keys"
            self._add("error", at, code, message, hint)
        else:
            self._add("warning", at, code, message, hint)

    def slip(
        self, at: SourcePosition, code: str, message: str, hint: str | None = None, *, effect: str = "; it is ignored"
    ) -> None:
        """Report a probable mistake: an error on submission, a warning in a stored document or an action."""
        if self.forgives_slips:
            self._add("warning", at, code, f"{message}{effect}", hint)
        else:
            self._add("error", at, code, message, hint)

    @contextmanager
    def of_former_note(self) -> Iterator[DocumentReport]:
        """For the value of a key that a release ignored: its mistakes are warnings, since it may be a note."""
        own = LintReport()
        yield own.for_document(self.action)
        for one in own.findings:
            self.lint_report.add(replace(one, severity="warning", message=f"{one.message}; it is ignored"))

    def _add(
        self, severity: Literal["error", "warning"], at: SourcePosition, code: str, message: str, hint: str | None
    ) -> None:
        if isinstance(at, ScalarNode) and at.is_skipped:
            return
        self.lint_report.add(
            Finding(
                severity=severity,
                code=code,
                message=message,
                hint=hint,
                path=str(at.path),
                line=at.line,
                column=at.column,
                action=self.action,
            )
        )
