"""Converts a GitHub Actions workflow to a pipeline. This module handles its events, inputs and other top-level keys."""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_expressions import EXPRESSION, translated
from pistage.core.definition.importers.conversion import (
    Conversion,
    Draft,
    KeyRule,
    NotConvertedError,
    as_boolean,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    both,
    report_conversion,
)
from pistage.core.definition.importers.github_contexts import REF, WorkflowContexts
from pistage.core.definition.importers.github_expressions import (
    ExpressionScope,
    KnownTerm,
    Term,
    planned_condition,
    planned_text,
)
from pistage.core.definition.importers.github_jobs import WorkflowJobs, defaults_in, drop_permissions, set_variables
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, walk_nodes
from pistage.core.values.scalars import ScalarKind

_HINTS: Final = {
    "pull_request_target": "write pull_request: true; the run then uses the pull request's own commit",
    "release": "write tag: true; a tag starts the run, whether or not it has a release",
    "create": "write tag: true",
    "workflow_call": "other files call this one with dep: ./FILE; its inputs belong in 'inputs'",
    "workflow_run": "write both workflows as tasks of one file, with 'needs'",
}
_FILTERS: Final = ("branches", "branches-ignore", "paths", "paths-ignore")
_IS_MANUAL: Final = ".git.event in ['manual', 'local']"


def converted_workflow(root: MapNode, conversion: Conversion) -> Draft:
    """Convert a GitHub Actions workflow to an equivalent draft pipeline."""
    draft: Draft = {"compat": "github", "timeout": "6h"}
    contexts = WorkflowContexts(at=root)
    scope = ExpressionScope(conversion=conversion, look_up=contexts.look_up, step=draft)
    jobs = WorkflowJobs(conversion=conversion, contexts=contexts, defaults={})

    def set_name(node: Node) -> None:
        draft["name"] = contexts.workflow = shortened(as_text(node), 100)

    rules: dict[str, KeyRule] = {
        "name": set_name,
        "run-name": "it only names runs; see 'title'",
        "permissions": partial(drop_permissions, conversion=conversion),
        "on": lambda node: _set_events(node, root, scope, contexts),
        "env": lambda node: set_variables(node, scope, contexts),
        "defaults": lambda node: jobs.defaults.update(defaults_in(node)),
        "concurrency": lambda node: _set_concurrency(node, scope),
        "jobs": lambda node: draft.update(tasks=jobs.tasks_of(as_mapping(node))),
    }
    conversion.apply(root, rules, draft, {})
    for one in walk_nodes(root):
        if isinstance(one, ScalarNode) and one.kind is ScalarKind.FLOAT and one.text.endswith("0"):
            conversion.change(one, f"{one.text} is kept as written; GitHub reads it as a number and drops the last 0")
    if not draft.get("on"):
        draft["retry"] = 0  # no automatic retry, as in a file that has `on`
    if not draft.keys() & {"on", "schedule", "todo"}:
        conversion.todo(draft, root, "no event starts this workflow: write 'on'")
    return draft


def ported_workflow(root: MapNode, report: DocumentReport) -> Node:
    """Report, as `lint` diagnostics, the remarks that `pistage import` would make about a GitHub Actions workflow."""
    return report_conversion(root, report, converted_workflow, "a GitHub Actions workflow")


def as_template(text: str) -> str | None:
    """Replace the GitHub expressions in `text` with Pistage templates. Return None if any has no equivalent."""
    parts = EXPRESSION.split(text)
    here = [translated(source).text for source in parts[1::2]]
    parts[1::2] = [f"{{{{ {expression} }}}}" for expression in here]
    return None if None in here else "".join(parts)


def _set_events(node: Node, root: MapNode, scope: ExpressionScope, contexts: WorkflowContexts) -> None:
    draft, conversion = scope.step, scope.conversion
    events = node.entries if isinstance(node, MapNode) else dict.fromkeys(as_texts(node), as_mapping(None))
    on: Draft = {}
    paths: list[list[str]] = []
    for event, said in events.items():
        with conversion.attempt(draft, node.keys[event] if isinstance(node, MapNode) else node, f"on.{event}"):
            if event == "push":
                filters = as_mapping(said, *_FILTERS, "tags", "tags-ignore")
                refs = {"push": _patterns(filters, "branches"), "tag": _patterns(filters, "tags")}
                on |= {key: some or True for key, some in refs.items() if some or not any(refs.values())}
                paths += [_patterns(filters, "paths")] if "push" in on else []
            elif event == "pull_request":
                filters = as_mapping(said, *_FILTERS, "types")
                _check_types(filters.get("types"), conversion)
                on[event] = _patterns(filters, "branches") or True
                paths.append(_patterns(filters, "paths"))
            elif event == "schedule":
                times = [as_mapping(one, "cron", "timezone").entries for one in as_items(said)]
                draft[event] = [{key: as_text(value) for key, value in one.items()} for one in times]
            elif event == "workflow_dispatch":
                on["manual"] = True
                _set_inputs(
                    as_mapping(as_mapping(said, "inputs").get("inputs")), draft, contexts, is_alone=len(events) == 1
                )
            elif event == "merge_group" and "pull_request" in events:
                conversion.change(node, "'merge_group': a merge queue runs the file as a pull request")
            else:
                raise NotConvertedError(_HINTS.get(event, "see pistage webhook add for events that have no commit"))
    draft["on"] = on
    if any(one != paths[0] for one in paths):
        if any("secrets." in one.text for one in walk_nodes(root) if isinstance(one, ScalarNode)):
            raise NotConvertedError("'paths' applies to all events of a file: write one list, or a file for each event")
        conversion.change(
            node, "'paths' differs between the events, so the file runs regardless of which files changed"
        )
    elif paths and paths[0]:
        on["paths"] = paths[0]
    if "pull_request" in on:
        conversion.change(node, "'pull_request': the run checks out the pull request's head, not a merge with its base")


def _patterns(filters: MapNode, key: str) -> list[str]:
    patterns = [*as_texts(filters.get(key)), *(f"!{one}" for one in as_texts(filters.get(f"{key}-ignore")))]
    if odd := [one for one in patterns if re.search(r"[?+]|^!(?:.*/)?\.?\*$" if key == "paths" else "[?+]", one)]:
        raise NotConvertedError(f"the pattern '{shortened(odd[0])}' matches different names in Pistage: rewrite it")
    return patterns


def _check_types(node: Node | None, conversion: Conversion) -> None:
    if node is None:
        return
    types = set(as_texts(node))
    if not {"opened", "synchronize"} <= types <= {"opened", "synchronize", "reopened", "ready_for_review"}:
        raise NotConvertedError(
            "a pull request runs when it is opened or reopened, and at each commit: no other 'types'"
        )
    conversion.drop(node, "'types': a pull request runs when it is opened or reopened, and at each commit")


def _set_inputs(inputs: MapNode, draft: Draft, contexts: WorkflowContexts, *, is_alone: bool) -> None:
    """Convert the inputs of `workflow_dispatch`.

    On GitHub, input defaults apply only to manual runs, and inputs are null in all other runs. The conversion preserves
    this behavior.
    """
    values: dict[str, Term] = {}
    for name, node in inputs.entries.items():
        said = as_mapping(node, "description", "required", "default", "type", "options")
        kind, default, options = as_text(said.get("type")), as_text(said.get("default")), as_texts(said.get("options"))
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
            is_required = is_alone and not default and as_boolean(said.get("required"))
            made |= {"required": True} if is_required else {"default": default}
        else:
            raise NotConvertedError(f"the input '{shortened(name)}' has a type that is not converted")
        draft.setdefault("inputs", {})[plain] = made
        values |= {f"inputs.{name.lower()}": term, f"github.event.inputs.{name.lower()}": text}
    contexts.values = values


def _set_concurrency(node: Node, scope: ExpressionScope) -> None:
    said = as_mapping(node, "group", "cancel-in-progress") if isinstance(node, MapNode) else None
    source = as_text(said.get("group") if said else node)
    cancels = scope.term(as_text(said.get("cancel-in-progress")) if said else "")
    # In a group name, these values only serve to distinguish runs and pull requests, so a substitute will do.
    plain = re.sub(r"\bgithub\.run_(?:id|number)\b", "github.sha", source).replace(".head.label", ".number")
    if plain != source:
        scope.conversion.change(node, "'concurrency': the group uses the commit or the pull request's number instead")
    group = scope.template(plain).replace(REF, ".git.ref")
    overflow = "cancel-old" if isinstance(cancels, KnownTerm) and cancels.texts[0] == "true" else "queue"
    if overflow == "queue" or ".git." not in group:
        scope.conversion.change(
            node, "'concurrency': runs are queued, never dropped, unless a newer run of their ref cancels them"
        )
    if not isinstance(cancels, KnownTerm):
        overflow = f"{{{{ 'cancel-old' if {scope.planned(cancels).truth} else 'queue' }}}}"
    scope.step["concurrency"] = {"group": group, "overflow": overflow}
