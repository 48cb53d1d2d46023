"""Converts the `on` key of a GitHub Actions workflow: its events, their filters, and the inputs of manual runs."""

from __future__ import annotations

import re
from typing import Any, Final

from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, walk_nodes
from pistage.importers.conversion import (
    Conversion,
    Draft,
    NotConvertedError,
    as_boolean,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    both,
)
from pistage.importers.github.contexts import EVENT_NAMES, OF_CLOSED_PULL, WorkflowContexts
from pistage.importers.github.expressions import (
    IS_QUEUED,
    ExpressionScope,
    Term,
    planned_choice,
    planned_condition,
    planned_text,
)
from pistage.importers.github.inlining import node_of
from pistage.importers.github.patterns import patterns_in
from pistage.value import replace

IS_TAG: Final = ".git.event == 'tag'"
_HINTS: Final = {
    "pull_request_target": "write pull_request: true; the run then uses the pull request's own commit",
    "create": "write tag: true",
    "workflow_run": "write both workflows as tasks of one file, with 'needs'; without a checkout, 'after' also works",
}
_CONVERTED: Final = ("push", "pull_request", "schedule", "workflow_dispatch", "workflow_call", "merge_group")
_BRANCH_FILTERS: Final = ("branches", "branches-ignore")
_FILTERS: Final = (*_BRANCH_FILTERS, "paths", "paths-ignore")
_IS_MANUAL: Final = ".git.event in ['manual', 'local']"


def events_in(node: Node | None) -> dict[str, Node]:
    """Return the events in `on` with their filters."""
    return node.entries if isinstance(node, MapNode) else dict.fromkeys(as_texts(node), as_mapping(None))


def without_spare_events(workflow: MapNode, conversion: Conversion) -> MapNode:
    """Drop the "spare" events: those that have no equivalent, and only start the same jobs as a push or pull request.

    An event is kept, and becomes a `todo`, if the workflow's other keys name it.
    """
    on = workflow.get("on")
    scalars = (one for one in walk_nodes(workflow.without("on")) if isinstance(one, ScalarNode))
    rest = " ".join(one.text for one in scalars).lower()
    events = events_in(on)
    has_main_event = "push" in events or "pull_request" in events
    reads_event_variable = "github_event_" in rest  # a script that reads $GITHUB_EVENT_NAME may test for any event
    if on is None or not has_main_event or reads_event_variable:
        return workflow
    push = events.get("push")
    filters = push.entries if isinstance(push, MapNode) else {}
    filters_tags = "tags" in filters or "tags-ignore" in filters
    filters_branches = any(name in filters for name in _BRANCH_FILTERS)
    has_tags = "push" in events and (filters_tags or not filters_branches)  # whether a pushed tag starts the workflow
    # An event in `_CONVERTED` is never spare. Three more are spare only if another event covers them. All others are.
    is_spare = dict.fromkeys(_CONVERTED, False)
    is_spare |= {"release": has_tags, "create": has_tags, "pull_request_target": "pull_request" in events}
    candidates = [one for one in events if is_spare.get(one, True)]
    # An event is named as in `event_name == 'release'` or `github.event.release`.
    spare = [one for one in candidates if not re.search(rf"(?:['\"]|event\.){re.escape(one)}\b", rest)]
    for one in spare:
        conversion.drop(on, f"the event '{shortened(one)}': it has no equivalent, so only the other events start a run")
    kept = node_of({name: one for name, one in events.items() if name not in spare}, on)
    return replace(workflow, entries=workflow.entries | {"on": kept}) if spare else workflow


def set_events(node: Node, scope: ExpressionScope, contexts: WorkflowContexts) -> None:
    """Convert `on` to the `on`, `schedule` and `inputs` of the pipeline, and add the events' values to `contexts`."""
    draft = scope.step
    conversion = scope.conversion
    events = events_in(node)
    on: Draft = draft.setdefault("on", {})
    changed: dict[str, list[str]] = {}  # the path filter of `push` and of `pull_request`
    # `release` and `merge_group` are sorted last, because they extend what the other events have set.
    for event in sorted(events, key=lambda one: one in {"release", "merge_group"}):
        settings = events[event]
        with conversion.attempt(draft, node.keys[event] if isinstance(node, MapNode) else node, f"on.{event}"):
            is_lone_pull_request = event == "pull_request" and len(events) == 1
            if is_lone_pull_request and as_texts(as_mapping(settings).get("types")) == ["closed"]:
                _set_closed(as_mapping(settings, "types", *_BRANCH_FILTERS), scope, contexts)
            elif event in {"push", "pull_request"}:
                refs, changed[event] = _filters_of(event, settings, conversion)
                on |= refs
            elif event == "schedule":
                times = [as_mapping(one, "cron", "timezone").entries for one in as_items(settings)]
                draft[event] = [{key: as_text(value) for key, value in one.items()} for one in times]
            elif event == "workflow_dispatch":
                inputs = as_mapping(as_mapping(settings, "inputs").get("inputs"))
                _set_inputs(inputs, draft, contexts, is_alone=events.keys() <= {event, "workflow_call"})
                on["manual"] = True
            elif event == "release":
                _set_release(node, settings, scope, contexts)
            elif event == "merge_group":
                on.setdefault("pull_request", patterns_in(as_mapping(settings), "branches", conversion) or True)
                conversion.change(
                    node, "'merge_group': a merge queue runs the file as a pull request, with its filters"
                )
            elif event != "workflow_call":
                raise NotConvertedError(_HINTS.get(event, "see pistage webhook add for events that have no commit"))
    _set_changed(on, changed)
    _set_event_name(node, events, conversion, contexts)


def _set_changed(on: Draft, changed: dict[str, list[str]]) -> None:
    """Set `on.changed`: one list if both events have the same path filter, and otherwise a list for each event."""
    lists = [changed.get(event, []) for event in ("push", "pull_request") if event in on]
    if any(lists):
        by_event = {event: files for event, files in changed.items() if files}
        on["changed"] = lists[0] if lists[0] == lists[-1] else by_event


def _set_event_name(node: Node, events: dict[str, Node], conversion: Conversion, contexts: WorkflowContexts) -> None:
    """Make `github.event_name` recognize a release and a merge queue, which run as a tag and as a pull request."""
    special = {name: when for name, when in (("release", IS_TAG), ("merge_group", IS_QUEUED)) if name in events}
    if special:
        not_special = [f"not ({one})" for one in special.values()]
        rest = {name: both([when, *not_special]) for name, when in EVENT_NAMES.items()}
        contexts.values = {**contexts.values, "github.event_name": planned_choice(special | rest, "push")}
        conversion.change(node, "$GITHUB_EVENT_NAME is 'push' for a release, and 'pull_request' in a merge queue")


def _filters_of(event: str, node: Node, conversion: Conversion) -> tuple[Draft, list[str]]:
    """Convert the filters of `push` or `pull_request`, and return the entries for `on` and the changed files."""
    own_keys = ("tags", "tags-ignore") if event == "push" else ("types",)
    filters = as_mapping(node, *_FILTERS, *own_keys)
    branches, tags, paths = (patterns_in(filters, key, conversion) for key in ("branches", "tags", "paths"))
    if event == "push":
        if not branches and not tags:
            return {"push": True, "tag": True}, paths
        refs = {"push": branches, "tag": tags}
        return {key: patterns for key, patterns in refs.items() if patterns}, paths
    if types := set(as_texts(filters.get("types"))):
        when = "a pull request runs when it is opened or reopened, at each commit, and if an edit alters its plan"
        if "closed" in types:
            raise NotConvertedError("'types': write pull_request_closed: true, and test .git.event in each task")
        if "opened" not in types or "synchronize" not in types:
            raise NotConvertedError(f"{when}: no other 'types'")
        conversion.drop(filters, f"'types': {when}")
    conversion.change(filters, "'pull_request': the run checks out the pull request's head, not a merge with its base")
    return {event: branches or True}, paths


def _set_closed(filters: MapNode, scope: ExpressionScope, contexts: WorkflowContexts) -> None:
    scope.step["on"]["pull_request_closed"] = patterns_in(filters, "branches", scope.conversion) or True
    contexts.values = {**contexts.values, **OF_CLOSED_PULL}
    message = "'closed': the run checks out the default branch, but its ref is refs/pull/NUMBER, and it has no head.sha"
    scope.conversion.change(filters, f"{message}; to remove a preview, write 'retires' instead of 'deploys'")


def _set_release(at: Node, node: Node, scope: ExpressionScope, contexts: WorkflowContexts) -> None:
    types = set(as_texts(as_mapping(node, "types").get("types")))
    is_tag_taken = "tag" in scope.step["on"]  # by the event `push`
    is_not_for_new_release = types and types.isdisjoint({"published", "released", "prereleased", "created"})
    if is_tag_taken or is_not_for_new_release:
        raise NotConvertedError("only a tag starts a run, and only one: write a separate file, with manual: true")
    scope.step["on"]["tag"] = True
    contexts.values = {
        **contexts.values,
        "github.event.release.tag_name": planned_text(f".git.tag if {IS_TAG} else ''"),
    }
    contexts.values |= {"github.event.release": planned_condition(IS_TAG)}
    scope.conversion.change(at, "'release': every tag starts a run, which waits for an approval instead of a release")


def _set_inputs(inputs: MapNode, draft: Draft, contexts: WorkflowContexts, *, is_alone: bool) -> None:
    """Convert the inputs of `workflow_dispatch`.

    On GitHub, input defaults apply only to manual runs, and inputs are null in all other runs. The conversion preserves
    this behavior. `is_alone` means that no event other than a manual start runs the workflow, so no guard is needed.
    """
    values: dict[str, Term] = {}
    for name, node in inputs.entries.items():
        settings = as_mapping(node, "description", "required", "default", "type", "options")
        kind = as_text(settings.get("type"))
        default = as_text(settings.get("default"))
        options = as_texts(settings.get("options"))
        made: dict[str, Any] = {}
        if settings.get("description"):
            made["description"] = as_text(settings.get("description"))
        plain = re.sub(r"\W|^(?=\d)", "_", name, flags=re.ASCII)  # a valid identifier: `2-way` becomes `_2_way`
        # `term` is the value of `inputs.NAME`, and `text` that of `github.event.inputs.NAME`, which is always a string.
        term = text = planned_text(f".{plain}" if is_alone else f".{plain} if {_IS_MANUAL} else ''")
        if kind == "boolean":
            made |= {"type": kind, "default": default == "true"}
            term = planned_condition(both([f".{plain}", "true" if is_alone else _IS_MANUAL]))
            # For example, `.debug` becomes `(.debug | string)`.
            text = planned_text(text.expression.replace(f".{plain}", f"(.{plain} | string)", 1))
        elif kind == "choice" and options:
            made |= {"type": "enum", "options": options, "default": default or options[0]}
        elif kind in {"", "string", "environment", "number"}:
            is_required = not default and as_boolean(settings.get("required"))
            if is_required and is_alone:
                made["required"] = True
            elif is_required:  # runs for the other events still need a value
                made |= {"required": "manual", "default": default}
            else:
                made["default"] = default
        else:
            raise NotConvertedError(f"the input '{shortened(name)}' has a type that is not converted")
        draft.setdefault("inputs", {})[plain] = made
        values |= {f"inputs.{name.lower()}": term, f"github.event.inputs.{name.lower()}": text}
    contexts.values = {**contexts.values, **values}
