"""Converts the `on` key of a GitHub Actions workflow: its events, their filters, and the inputs of manual runs.

A `Draft` is a part of the generated pipeline. `conversion.drop` and `conversion.change` tell the user what was left out
or behaves differently. `contexts.values` holds the translation of each GitHub name, such as `github.event_name`.
"""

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
    other_text = " ".join(one.text for one in scalars).lower()
    events = events_in(on)
    has_main_event = "push" in events or "pull_request" in events
    reads_event_variable = "github_event_" in other_text  # a script may test $GITHUB_EVENT_NAME for any event
    if on is None or not has_main_event or reads_event_variable:
        return workflow
    spare = [event for event in events if _is_spare(event, events) and not _is_named_in(other_text, event)]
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
            if len(events) == 1 and _is_closed_pull_request(event, settings):
                _set_closed(as_mapping(settings, "types", *_BRANCH_FILTERS), scope, contexts)
            elif event in {"push", "pull_request"}:
                refs, paths = _filters_of(event, settings, conversion)
                on |= refs
                changed[event] = paths
            elif event == "schedule":
                draft["schedule"] = _schedules_of(settings)
            elif event == "workflow_dispatch":
                inputs = as_mapping(as_mapping(settings, "inputs").get("inputs"))
                is_only_manual = events.keys() <= {"workflow_dispatch", "workflow_call"}
                _set_inputs(inputs, draft, contexts, is_only_manual=is_only_manual)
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


def _is_spare(event: str, events: dict[str, Node]) -> bool:
    """Return whether `event` can be dropped from a workflow that has `events`."""
    if event in {"release", "create"}:
        return _runs_on_pushed_tags(events)
    if event == "pull_request_target":
        return "pull_request" in events
    return event not in _CONVERTED


def _runs_on_pushed_tags(events: dict[str, Node]) -> bool:
    """Return whether pushing a tag starts the workflow. GitHub ignores tags if `push` filters only branches."""
    if "push" not in events:
        return False
    push = events["push"]
    filters = push.entries if isinstance(push, MapNode) else {}
    filters_tags = "tags" in filters or "tags-ignore" in filters
    filters_branches = any(name in filters for name in _BRANCH_FILTERS)
    return filters_tags or not filters_branches


def _is_named_in(text: str, event: str) -> bool:
    """Return whether `text` names `event`, as in `event_name == 'release'` or `github.event.release`."""
    return re.search(rf"(?:['\"]|event\.){re.escape(event)}\b", text) is not None


def _is_closed_pull_request(event: str, settings: Node) -> bool:
    """Return whether the event is `pull_request: {types: [closed]}`."""
    return event == "pull_request" and as_texts(as_mapping(settings).get("types")) == ["closed"]


def _schedules_of(settings: Node) -> list[Draft]:
    times = [as_mapping(item, "cron", "timezone").entries for item in as_items(settings)]
    return [{key: as_text(value) for key, value in entries.items()} for entries in times]


def _set_changed(on: Draft, changed: dict[str, list[str]]) -> None:
    """Set `on.changed`: one list if both events have the same path filter, and otherwise a list for each event."""
    lists = [changed.get(event, []) for event in ("push", "pull_request") if event in on]
    if any(lists):
        by_event = {event: files for event, files in changed.items() if files}
        are_all_equal = all(files == lists[0] for files in lists)
        on["changed"] = lists[0] if are_all_equal else by_event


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


def _set_inputs(inputs: MapNode, draft: Draft, contexts: WorkflowContexts, *, is_only_manual: bool) -> None:
    """Convert the inputs of `workflow_dispatch`.

    `is_only_manual` means that no event other than a manual start runs the workflow.
    """
    values: dict[str, Term] = {}
    for name, node in inputs.entries.items():
        settings = as_mapping(node, "description", "required", "default", "type", "options")
        declaration = _declaration_of(name, settings, is_only_manual=is_only_manual)
        identifier = re.sub(r"\W|^(?=\d)", "_", name, flags=re.ASCII)  # `2-way` becomes `_2_way`
        draft.setdefault("inputs", {})[identifier] = declaration
        is_boolean = declaration.get("type") == "boolean"
        typed, text = _terms_of_input(identifier, is_boolean=is_boolean, is_only_manual=is_only_manual)
        values |= {f"inputs.{name.lower()}": typed, f"github.event.inputs.{name.lower()}": text}
    contexts.values = {**contexts.values, **values}


def _declaration_of(name: str, settings: MapNode, *, is_only_manual: bool) -> Draft:
    """Convert the settings of one input to an entry of the pipeline's `inputs`."""
    kind = as_text(settings.get("type"))
    default = as_text(settings.get("default"))
    options = as_texts(settings.get("options"))
    declaration: dict[str, Any] = {}
    if settings.get("description"):
        declaration["description"] = as_text(settings.get("description"))
    if kind == "boolean":
        declaration |= {"type": kind, "default": default == "true"}
    elif kind == "choice" and options:
        declaration |= {"type": "enum", "options": options, "default": default or options[0]}
    elif kind in {"", "string", "environment", "number"}:
        is_required = not default and as_boolean(settings.get("required"))
        if is_required and is_only_manual:
            declaration["required"] = True
        elif is_required:  # runs for the other events still need a value
            declaration |= {"required": "manual", "default": default}
        else:
            declaration["default"] = default
    else:
        raise NotConvertedError(f"the input '{shortened(name)}' has a type that is not converted")
    return declaration


def _terms_of_input(identifier: str, *, is_boolean: bool, is_only_manual: bool) -> tuple[Term, Term]:
    """Translate `inputs.NAME`, which keeps a boolean's type, and `github.event.inputs.NAME`, which is always a string.

    On GitHub, an input is null unless the run is manual, even if the input has a default. If other events can start the
    workflow, the translations therefore test whether the run is manual.
    """
    reference = f".{identifier}"
    as_string = f"({reference} | string)" if is_boolean else reference
    text = planned_text(as_string if is_only_manual else f"{as_string} if {_IS_MANUAL} else ''")
    if not is_boolean:
        return text, text
    is_manual = "true" if is_only_manual else _IS_MANUAL
    return planned_condition(both([reference, is_manual])), text
