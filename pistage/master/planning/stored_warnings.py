"""Adds the warnings or errors of a pipeline file to its plan, so that they are stored with the run."""

from __future__ import annotations

from collections.abc import Sequence

from pistage.core import limits
from pistage.core.definition import Finding, PlanningResult
from pistage.core.plans.plan import PlanWarning
from pistage.core.values.lines import short_line
from pistage.errors import PistageError
from pistage.value import replace


def with_warnings(planned: PlanningResult) -> PlanningResult:
    """Copy the diagnostics into the plan as warnings.

    If there are too many, those that would be errors in a new file are preferred. A final warning then notes that
    more exist.
    """
    findings = sorted(planned.findings, key=lambda finding: finding not in planned.forgiven)
    warnings = [_shorten(finding) for finding in findings[: limits.RUN_WARNINGS_MAX]]
    if len(findings) > len(warnings):
        message = "the run has more warnings than are stored"
        warnings.append(PlanWarning(code="more-warnings", message=message, hint="pistage lint lists them"))
    return replace(planned, plan=replace(planned.plan, warnings=tuple(warnings)))


def errors_in(refusal: PistageError) -> list[Finding]:
    """Return the errors of the pipeline file that the planner refused, or none if it had another reason."""
    found = refusal.details.get("findings")
    if not isinstance(found, list):
        return []
    return [Finding(**one) for one in found if one["severity"] == "error"]


def stored_errors(errors: Sequence[Finding]) -> tuple[PlanWarning, ...]:
    """Shorten errors for a plan, and sort them by position. If there are too many, a final entry notes that."""
    kept = sorted(errors[: limits.RUN_ERRORS_MAX], key=lambda one: (one.action or "", one.line, one.column))
    stored = [_shorten(one) for one in kept]
    if len(errors) > len(stored):
        message = f"there are more than {len(stored)} errors"
        stored.append(PlanWarning(code="more-errors", message=message, hint="pistage lint lists the others"))
    return tuple(stored)


def _shorten(finding: Finding) -> PlanWarning:
    return PlanWarning(
        code=finding.code,
        message=short_line(finding.message, limits.WARNING_CHARS_MAX),
        hint=short_line(finding.hint, limits.WARNING_CHARS_MAX) if finding.hint else finding.hint,
        path=short_line(finding.path, limits.WARNING_CHARS_MAX),
        line=finding.line,
        column=finding.column,
        action=short_line(finding.action, limits.WARNING_CHARS_MAX) if finding.action else finding.action,
    )
