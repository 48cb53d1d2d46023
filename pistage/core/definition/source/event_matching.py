"""Checks of whether a repository event triggers a pipeline file, made before the file is planned."""

from __future__ import annotations

from contextlib import suppress

from pistage.core.definition.document.findings import LintReport, StopError
from pistage.core.definition.keys.levels import HOMES
from pistage.core.definition.repository.events import events_field, parts_of_on, skip_ci_marker
from pistage.core.definition.repository.filter_warnings import check_events
from pistage.core.definition.source.loading import read_document
from pistage.core.repositories.commits import Commit
from pistage.value import replace


def has_schedule(content: bytes) -> bool:
    """Return whether a file can be parsed and has the key `schedule`."""
    with suppress(StopError):
        document = read_document(content, LintReport(homes=HOMES))
        return document is not None and document.root.get("schedule") is not None
    return False


def has_trigger(content: bytes) -> bool:
    """Return whether a file has `on` or `schedule`, or is too broken to decide. Any other file can only be called."""
    with suppress(StopError):
        document = read_document(content, LintReport(homes=HOMES))
        return document is None or any(document.root.get(key) is not None for key in ("on", "schedule"))
    return True


def may_have_lost_events(content: bytes) -> bool:
    """Check whether a file mentions an event but has no top-level `on`, as after a typo or wrong indentation."""
    mentions_event = b"push" in content or b"pull_request" in content
    if not mentions_event:
        return False
    with suppress(StopError):
        document = read_document(content, LintReport())
        return document is not None and document.root.get("on") is None
    return False


def matches_ignoring_skip_ci(commit: Commit) -> bool:
    """Return whether the event would trigger `commit.git.file`, ignoring any `[skip ci]` in the commit message."""
    return reason_for_no_run(replace(commit, git=replace(commit.git, message=""))) is None


def reason_for_no_run(commit: Commit) -> str | None:
    """Return the reason why the event does not trigger `commit.git.file`, or None if it does.

    A file too broken to decide counts as triggered, so that its run fails and reports the error.
    """
    if words := skip_ci_marker(commit.git):
        return f"the message has {words}"
    lint_report = LintReport(homes=HOMES)
    with suppress(StopError):
        document = read_document(commit.files[commit.git.file], lint_report)
        if document is not None:
            triggers, _failure_hooks = parts_of_on(document.root)
            events = events_field(lint_report.for_document(), triggers)
            check_events(lint_report.for_document(), triggers, events)
            if not lint_report.errors:
                return "it has no 'on'" if events is None else events.reason_to_skip(commit)
    return None
