"""Lint checks for webhook filters that can never match, or that would trust external contributors."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from pistage.core.definition.document.findings import Finding
from pistage.core.trigger_settings import Webhook
from pistage.core.values.nodes import shortened
from pistage.errors import closest_match

_EVENTS: Final = ("push", "pull_request", "pull_request_review", "issue_comment", "release", "workflow_run")
#: The path of the payload's boolean that says whether a pull request comes from a fork.
_FORK: Final = "pull_request.head.repo.fork"
#: Matches the start of an event name or payload path that belongs to a pull request. The last two names are GitLab's.
_ABOUT_PULL_REQUESTS: Final = re.compile(r"pull_request|merge_request|object_attributes")
_ONE_BY_ONE: Final = "give each value separately"


def suspicious_filters(webhook: Webhook) -> Iterator[Finding]:
    """Yield diagnostics for webhook filters that are probably mistakes, such as a misspelled event name.

    A broken condition for detecting forks is an error, because runs from forks would be trusted. All other diagnostics
    are warnings.
    """
    if not isinstance(webhook.untrusted, bool):  # it holds conditions on the payload
        yield from _check_fork_condition(webhook.untrusted)
        yield from _check_condition_values("untrusted", webhook.untrusted)
    elif not webhook.untrusted and _handles_pull_requests(webhook):
        hint = f"unless only members can open one, add --untrusted {_FORK}=true"
        yield _finding("untrusted", "the runs of all pull requests are trusted, including those from forks", hint)
    yield from _check_condition_values("when", webhook.when)
    for event in webhook.events:
        if event not in _EVENTS and (near := closest_match(event, _EVENTS)):
            yield _finding("events", f"neither GitHub nor Gitea has an event '{event}'", f"did you mean '{near}'?")
    for pattern in webhook.changes:
        if "," in pattern:
            yield _finding("changes", f"the comma in '{shortened(pattern)}' is part of one name", _ONE_BY_ONE)


def _handles_pull_requests(webhook: Webhook) -> bool:
    """Return whether one of the webhook's events or inputs refers to a pull request."""
    texts = (*webhook.events, *webhook.inputs.values())
    return any(_ABOUT_PULL_REQUESTS.match(text) for text in texts)


def _check_fork_condition(untrusted: Mapping[str, Sequence[Any]]) -> Iterator[Finding]:
    """Report a condition that misspells the `_FORK` path, or compares it with no boolean, as with the string "true"."""
    for path, wanted in untrusted.items():
        is_misspelt = closest_match(path, [_FORK]) is not None
        has_boolean = any(isinstance(one, bool) for one in wanted)
        if is_misspelt or (path == _FORK and not has_boolean):
            message = f"no request can match the condition on '{shortened(path)}', so forks would be trusted"
            yield _finding("untrusted", message, f"write {_FORK}=true", severity="error")


def _check_condition_values(key: str, conditions: Mapping[str, Sequence[Any]]) -> Iterator[Finding]:
    """Warn about values that look like a wildcard ("v*") or a list ("main,dev"), since they are compared literally."""
    values = [value for wanted in conditions.values() for value in wanted]
    texts = [value for value in values if isinstance(value, str)]
    for text in texts:
        if "*" in text:
            hint = "pass the value as an input, and test it with 'when' in the pipeline"
            yield _finding(key, f"the '*' of '{shortened(text)}' is not a wildcard", hint)
        elif "," in text and ", " not in text:
            yield _finding(key, f"the comma in '{shortened(text)}' is part of one value", _ONE_BY_ONE)


def _finding(path: str, message: str, hint: str, *, severity: Literal["error", "warning"] = "warning") -> Finding:
    return Finding(severity=severity, code="odd-filter", message=message, hint=hint, path=path, line=0, column=0)
