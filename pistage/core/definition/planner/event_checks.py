"""Checks a repository's pipeline file against examples of the Git events in its `on` key.

There are two warnings: the file cannot be planned for some event, or a `when` condition is false for every event.

A "simulated" event is one to assume in place of a real one, such as a push to `main`. `Events.filters` has the branch
or tag patterns of `on`, by kind of event.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from jinja2 import nodes

from pistage.core import codec
from pistage.core.definition.document.findings import Finding, LintReport
from pistage.core.definition.planner.planning import Lint, build_plan
from pistage.core.definition.repository.events import Events
from pistage.core.definition.source.library import Actions
from pistage.core.definition.templates.expressions import conjuncts_of, paths_of, walk
from pistage.core.definition.templates.git_values import GIT, git_parameter
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.template import value_of_expression
from pistage.core.definition.templates.values import Expression, TemplateError, is_truthy
from pistage.core.paths.filters import NOT
from pistage.core.plans.git import GitEvent, GitFacts, SimulatedEvent
from pistage.core.repositories.commits import Commit
from pistage.core.values.nodes import ScalarNode, shortened
from pistage.errors import PistageError
from pistage.value import Frozen, replace

#: A wildcard of a ref pattern: `*`, `**`, `?` or a class. Captures the first character of a class that is not negated.
_WILDCARD: Final = re.compile(r"\*+|\?|\[(?:!|(.))[^\]]*\]")
_PLANS_MAX: Final = 5  # for each kind of event
_OF_REF: Final = frozenset({"branch", "tag", "ref"})  # the fields of `.git` that a pattern without wildcards fixes
#: The fields of `.git` that are empty in every event of a kind.
_EMPTY: Final = {
    GitEvent.PUSH: {"tag"},
    GitEvent.TAG: {"branch", "pull_request"},
    GitEvent.PULL_REQUEST: {"branch", "tag"},
}
_NO_PARAMETERS: Final = (
    "an event has no parameters: set a default in 'with', read Git's values as in .git.branch, declare secrets in "
    "'secrets', or write {% raw %}…{% endraw %} around literal braces"
)


class _Sample(Frozen, kw_only=False):
    """An example of the events that match one pattern in `on`, such as a push to `release/1.0.0` for `release/*`.

    `name` is the example's branch or tag. `certain` names the fields of `.git` that are equal in all matching events,
    so a condition that reads only those has the same result for them all.
    """

    event: SimulatedEvent
    certain: frozenset[str]
    name: str


def event_warnings(checked: Lint, commit: Commit, actions: Actions, *, now_ms: int) -> list[Finding]:
    """Return further warnings for the linted file of `commit`.

    If the commit has a simulated event, only that event is checked. Otherwise the events in `on` are checked.
    """
    if checked.errors:
        return []
    git = replace(commit.git, commit=commit.git.commit or "0" * 40)
    samples: dict[GitEvent, list[_Sample]] = {}
    to_plan: list[SimulatedEvent] = []
    if git.simulated is not None:
        to_plan = [git.simulated]
    elif checked.events:
        samples = {kind: list(_samples_of(checked.events, kind, git)) for kind in checked.events.filters}
        to_plan = _events_to_plan(checked.events, samples)

    warnings: list[Finding] = []
    if not checked.actions_missing:  # planning needs every action that the file uses
        warnings += _warnings_of_rejections(to_plan, replace(commit, git=git), actions, now_ms)

    all_samples = [one for of_kind in samples.values() for one in of_kind]
    if all_samples:
        if checked.schedules:
            all_samples.append(_sample_of_kind(GitEvent.SCHEDULE))
        warnings += _never_true(checked.conditions, all_samples, git)
    return warnings


def _events_to_plan(events: Events, samples: dict[GitEvent, list[_Sample]]) -> list[SimulatedEvent]:
    """Choose the example events for which planning must succeed."""
    chosen: list[SimulatedEvent] = []
    for kind, of_kind in samples.items():
        if kind is GitEvent.MANUAL:  # a manual run can have parameters, which an example lacks
            continue
        # An example is made from one pattern, so a negated pattern of the same filter may exclude it.
        matching = [one.event for one in of_kind if events.filters[kind].takes(one.name)]
        chosen += matching[:_PLANS_MAX]
    return chosen


def _warnings_of_rejections(
    planned: Sequence[SimulatedEvent], commit: Commit, actions: Actions, now_ms: int
) -> list[Finding]:
    """Plan the file for each of the `planned` events, and return the errors as warnings."""
    found: dict[object, Finding] = {}  # a problem that several events have is reported for the first
    for event in planned:
        for one in _rejections(replace(commit, git=replace(commit.git, simulated=event)), actions, now_ms):
            message = f"the event {event} would be rejected: {one.message}"
            hint = _NO_PARAMETERS if one.code == "missing-parameter" else one.hint
            found.setdefault(
                (one.action, one.path, one.code), replace(one, severity="warning", message=message, hint=hint)
            )
    return list(found.values())


def _sample_of_kind(kind: GitEvent) -> _Sample:
    return _Sample(SimulatedEvent(event=kind), frozenset({"event"}), "")


def _samples_of(events: Events, kind: GitEvent, git: GitFacts) -> Iterator[_Sample]:
    """Yield one example event for each pattern that `on` includes for this `kind` of event."""
    patterns = events.filters[kind].patterns
    included = [one for one in patterns if not one.startswith(NOT)]
    if patterns[0].startswith(NOT):  # such a list implicitly starts with `**`
        included = ["**"]
    for pattern in included:
        typical_name = "v1.0.0" if kind is GitEvent.TAG else git.default_branch
        name = typical_name if pattern == "**" else _WILDCARD.sub(_example_of, pattern)
        has_ref = kind in {GitEvent.PUSH, GitEvent.TAG} and not _WILDCARD.search(pattern)
        certain = frozenset({"event", *_EMPTY.get(kind, ()), *(_OF_REF if has_ref else ())})
        yield _Sample(SimulatedEvent.of(kind, name, git), certain, name)


def _example_of(wildcard: re.Match[str]) -> str:
    """Return a text to put in place of a wildcard."""
    if wildcard[0].startswith("*"):
        return "1.0.0"
    first_of_class = wildcard[1]
    return first_of_class or "1"


def _rejections(commit: Commit, actions: Actions, now_ms: int) -> list[Finding]:
    try:
        build_plan(commit.files[commit.git.file], actions=actions, commit=commit, now_ms=now_ms)
    except PistageError as refusal:
        findings: list[Finding] = codec.from_plain(list[Finding], refusal.details["findings"])
        return [one for one in findings if one.severity == "error"]
    return []


def _never_true(conditions: Sequence[ScalarNode], events: Sequence[_Sample], git: GitFacts) -> Sequence[Finding]:
    """Warn about each condition that is false for all `events`, unless it seems to be meant for local runs."""
    report = LintReport()
    renderer = Renderer(is_strict=True)
    for node in conditions:
        segments = renderer.segments_of(node.text.strip())
        condition = segments[0] if len(segments) == 1 else None
        if not isinstance(condition, Expression):
            continue
        if _is_for_local_runs(condition, git, renderer):
            continue
        if all(_is_false(condition, one, git, renderer) for one in events):
            message = f"the condition {shortened(node.text)} is false for every event in 'on'"
            hint = "add the branch, tag or event to 'on'; the branch of a pull request is .git.pull_request.branch"
            report.for_document().warn(node, "never-runs", message, hint)
    return report.findings


def _is_for_local_runs(condition: Expression, git: GitFacts, renderer: Renderer) -> bool:
    """Return whether a condition tests the kind of event and may be true locally, as `.git.event == 'local'` does."""
    reads_only_event = set(paths_of({GIT}, condition.tree)) == {(GIT, "event")}
    mentions_local = nodes.Const(GitEvent.LOCAL.value) in walk(condition.tree)
    if not (reads_only_event or mentions_local):
        return False
    return not _is_false(condition, _sample_of_kind(GitEvent.LOCAL), git, renderer)


def _is_false(condition: Expression, sample: _Sample, git: GitFacts, renderer: Renderer) -> bool:
    """Return whether the condition is false for every event that `sample` stands for.

    A condition `a and b` is false if one operand is false. An operand counts only if it reads nothing but the fields of
    `.git` that are equal in all those events.
    """
    values = {GIT: git_parameter(replace(git, simulated=sample.event)).value}
    for operand in conjuncts_of(condition):
        # A path is ("git", FIELD, ...). A use of `.git` as a whole counts as the field "", which is never certain.
        fields_read = {"".join(path[1:2]) for path in paths_of({GIT}, operand.tree)}
        names_read = operand.names | operand.guarded  # a guarded name may lack a value, as in `x | default(1)`
        reads_only_git = names_read == {GIT}
        if reads_only_git and fields_read <= sample.certain:
            with suppress(TemplateError):
                if not is_truthy(value_of_expression(operand, values, renderer.fuel)):
                    return True
    return False
