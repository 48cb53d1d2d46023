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
_FILTERS: Final = ("branches", "branches-ignore", "paths", "paths-ignore")
_IS_MANUAL: Final = ".git.event in ['manual', 'local']"


def events_in(node: Node | None) -> dict[str, Node]:
    """Return the events in `on` with their filters."""
    return node.entries if isinstance(node, MapNode) else dict.fromkeys(as_texts(node), as_mapping(None))


def without_spare_events(workflow: MapNode, conversion: Conversion) -> MapNode:
    """Drop the events without an equivalent that only repeat the jobs of a push or pull request.

    An event is kept, and becomes a `todo`, if the workflow's other keys name it.
    """
    on = workflow.get("on")
    scalars = (one for one in walk_nodes(workflow.without("on")) if isinstance(one, ScalarNode))
    rest = " ".join(one.text for one in scalars).lower()
    events = events_in(on)
    if on is None or events.keys().isdisjoint({"push", "pull_request"}) or "github_event_" in rest:
        return workflow
    filters = getattr(events.get("push"), "entries", {}).keys()
    has_tags = "push" in events and bool(filters & {"tags", "tags-ignore"} or not filters & set(_FILTERS[:2]))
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
    changed: dict[str, list[str]] = {}
    for event in sorted(events, key=lambda one: one in {"release", "merge_group"}):  # these two extend the others
        said = events[event]
        with conversion.attempt(draft, node.keys[event] if isinstance(node, MapNode) else node, f"on.{event}"):
            if event == "pull_request" and len(events) == 1 and as_texts(as_mapping(said).get("types")) == ["closed"]:
                _set_closed(as_mapping(said, "types", *_FILTERS[:2]), scope, contexts)
            elif event in {"push", "pull_request"}:
                refs, changed[event] = _filters_of(event, said, conversion)
                on |= refs
            elif event == "schedule":
                times = [as_mapping(one, "cron", "timezone").entries for one in as_items(said)]
                draft[event] = [{key: as_text(value) for key, value in one.items()} for one in times]
            elif event == "workflow_dispatch":
                inputs = as_mapping(as_mapping(said, "inputs").get("inputs"))
                _set_inputs(inputs, draft, contexts, is_alone=events.keys() <= {event, "workflow_call"})
                on["manual"] = True
            elif event == "release":
                _set_release(node, said, scope, contexts)
            elif event == "merge_group":
                on.setdefault("pull_request", patterns_in(as_mapping(said), "branches", conversion) or True)
                conversion.change(
                    node, "'merge_group': a merge queue runs the file as a pull request, with its filters"
                )
            elif event != "workflow_call":
                raise NotConvertedError(_HINTS.get(event, "see pistage webhook add for events that have no commit"))
    lists = [changed.get(event, []) for event in ("push", "pull_request") if event in on]
    if any(lists):
        by_event = {event: files for event, files in changed.items() if files}
        on["changed"] = lists[0] if lists[0] == lists[-1] else by_event
    special = {name: when for name, when in (("release", IS_TAG), ("merge_group", IS_QUEUED)) if name in events}
    if special:
        rest = {name: both([when, *(f"not ({one})" for one in special.values())]) for name, when in EVENT_NAMES.items()}
        contexts.values = {**contexts.values, "github.event_name": planned_choice(special | rest, "push")}
        conversion.change(node, "$GITHUB_EVENT_NAME is 'push' for a release, and 'pull_request' in a merge queue")


def _filters_of(event: str, node: Node, conversion: Conversion) -> tuple[Draft, list[str]]:
    """Convert the filters of `push` or `pull_request`, and return the entries for `on` and the changed files."""
    filters = as_mapping(node, *_FILTERS, *(("tags", "tags-ignore") if event == "push" else ("types",)))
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
        if not {"opened", "synchronize"} <= types:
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
    if "tag" in scope.step["on"] or (types and types.isdisjoint({"published", "released", "prereleased", "created"})):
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
    this behavior.
    """
    values: dict[str, Term] = {}
    for name, node in inputs.entries.items():
        said = as_mapping(node, "description", "required", "default", "type", "options")
        kind = as_text(said.get("type"))
        default = as_text(said.get("default"))
        options = as_texts(said.get("options"))
        made: dict[str, Any] = {"description": as_text(said.get("description"))} if said.get("description") else {}
        plain = re.sub(r"\W|^(?=\d)", "_", name, flags=re.ASCII)
        term = text = planned_text(f".{plain}" if is_alone else f".{plain} if {_IS_MANUAL} else ''")
        if kind == "boolean":
            made |= {"type": kind, "default": default == "true"}
            term = planned_condition(both([f".{plain}", "true" if is_alone else _IS_MANUAL]))
            text = planned_text(text.expression.replace(f".{plain}", f"(.{plain} | string)", 1))
        elif kind == "choice" and options:
            made |= {"type": "enum", "options": options, "default": default or options[0]}
        elif kind in {"", "string", "environment", "number"}:
            is_required = not default and as_boolean(said.get("required"))
            if is_required:
                made["required"] = is_alone or "manual"
            if not (is_required and is_alone):
                made["default"] = default
        else:
            raise NotConvertedError(f"the input '{shortened(name)}' has a type that is not converted")
        draft.setdefault("inputs", {})[plain] = made
        values |= {f"inputs.{name.lower()}": term, f"github.event.inputs.{name.lower()}": text}
    contexts.values = {**contexts.values, **values}
