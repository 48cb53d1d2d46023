"""Porting hints for Woodpecker and Drone: the changes, reported by `lint`, that turn a workflow into a pipeline
file.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.definition.document.declaration import NOTE
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_hints import BY_PATHS
from pistage.core.definition.keys.levels import STEP
from pistage.core.definition.other_tools.documents import work_key_of
from pistage.core.definition.other_tools.rules import (
    Entries,
    ForeignKey,
    Rule,
    all_of,
    any_of,
    ask_for_events,
    is_branch,
    items_of,
    lines_of,
    list_node,
    listed,
    map_node,
    node_at,
    ported,
    ported_step,
    text_at,
    texts_of,
    unsupported_key,
    with_entries,
    workdir,
)
from pistage.core.values.nodes import MapNode, Node, shortened

_EVENTS: Final = {
    "push": ".git.event == 'push'",
    "tag": ".git.event == 'tag'",
    "pull_request": ".git.pull_request",
    "cron": ".git.event == 'schedule'",
    "manual": ".git.event == 'manual'",
}
_BASE_OR_BRANCH: Final = "(.git.pull_request.base if .git.pull_request else .git.branch)"
#: Maps the sorted values of a `status` filter to Pistage's `when`.
_STATES: Final = {("success",): "success", ("failure",): "failure", ("failure", "success"): "always"}


def ported_workflow(root: MapNode, report: DocumentReport) -> Node:
    """Report the changes that a Woodpecker workflow needs, and return the pipeline that results from them."""
    return ported(root, _TOP, report)


# Most functions below are rules, which the tables `_TOP` and `_STEP` at the end assign to Woodpecker's keys. A rule
# gets one key, with its `value` and the mapping that contains it (`owner`). It reports what the author must change, and
# returns the Pistage keys that replace the key. Three methods of the key do both; despite their names, none is a test:
#
# - `is_called(name, hint, value)` reports that Pistage calls the key `name`. It returns `{name: value}`, or no keys if
#   there is no `value`.
# - `is_condition(condition, notes)` reports how to write the key as `when`, and returns that `when`. If `condition` is
#   None, the author must translate it, and no keys are returned.
# - `changes(hint, why)` reports that the key cannot stay as it is, and returns no keys.


def _steps(key: ForeignKey) -> Entries:
    if "true" in (text_at(key.owner, "skip_clone"), text_at(key.owner, "clone", "disable")):
        hint = "write checkout: false and workspace: shared"
        key.report.error(key.at, "own-workspace", "the original steps share a workspace that starts empty", hint)
    if "on" not in key.owner.entries:
        ask_for_events(key.at, "Woodpecker and Drone", "push: true, tag: true, pull_request: true", key.report)
    is_named = isinstance(key.value, MapNode)
    written = key.value.entries.values() if isinstance(key.value, MapNode) else items_of(key.value)
    steps = list_node(key.value, [_step(one, key.report) for one in written])
    group: Entries = {"steps": steps}
    if matrix := key.owner.get("matrix"):
        group["matrix"] = matrix
    hint = "write tasks: {main: […]}, with the steps in it" + (" as a list, each with its 'name'" if is_named else "")
    return key.is_called("tasks", hint, map_node(key.value, {"main": map_node(key.value, group)}))


def _step(node: Node, report: DocumentReport) -> Node:
    if not isinstance(node, MapNode) or node.entries.keys() & {"commands", "settings", "command", "entrypoint"}:
        return ported_step(node, _STEP, report)
    # In older files, a plugin's settings are on the same level as its image.
    step_keys = {*_STEP, *STEP.keys, "privileged"}
    # Any other key is a setting, unless it matches `NOTE`, as `x-comment` does. Pistage ignores such keys.
    own = [key for key in node.entries if key not in step_keys and not re.match(NOTE, key)]
    hint = f"move {shortened(', '.join(own), 200)} into 'settings'" if own else "write settings: {}"
    report.error(node, "no-run", "a step without commands needs 'settings' to run as a plugin", hint)
    return ported_step(node.without(*own), _STEP, report)


def _environment(key: ForeignKey) -> Entries:
    if not isinstance(key.value, MapNode):
        return key.is_called("env", "write env: {NAME: value}")
    sources = {name: text_at(value, "from_secret") for name, value in key.value.entries.items()}
    secret = {name: source for name, source in sources.items() if source}
    for name, source in secret.items():
        hint = f"write secrets: {{{shortened(name)}: {shortened(source)}}}, and store it with pistage secret set"
        key.report.error(key.value.keys[name], "secret-value", "a secret belongs in 'secrets' here", hint)
    return key.is_called("env", "write env: {NAME: value}", key.value.without(*secret))


def _secrets(key: ForeignKey) -> Entries:
    pairs = []
    for item in items_of(key.value):  # each is a name, or a mapping with `source` and `target`
        variable = text_at(item) or text_at(item, "target")
        name = text_at(item) or text_at(item, "source")
        pairs.append(f"{variable.upper()}: {name}")
    mapping = ", ".join(pairs)
    return key.changes(f"write secrets: {{{mapping}}}, and store them with pistage secret set", "is a mapping here")


def _when(key: ForeignKey) -> Entries:
    alternatives = [entry for entry in items_of(key.value) if isinstance(entry, MapNode)]
    if len(alternatives) == 1 and alternatives[0].entries.keys() == {"status"}:
        statuses = sorted(texts_of(alternatives[0].get("status")))
        return key.is_condition(_STATES.get(tuple(statuses)))
    is_of_file = work_key_of(key.owner) is not None  # only the top level has a key that lists the steps
    filters = {name for entry in alternatives for name in entry.entries}
    notes = []
    if "status" in filters:
        notes.append("'when' is either a condition or one of failure and always")
    if is_of_file:
        notes.append("prefer listing events and branches in 'on', so that other events start no run")
    if "path" in filters:
        notes.append(f"for 'path' {BY_PATHS}")
    if "cron" in filters:
        notes.append("for 'cron' write schedule: '30 2 * * *'")
    return key.is_condition(any_of(map(_condition_of, alternatives)), notes)


def _condition_of(entry: MapNode) -> str | None:
    """Convert one entry of a Woodpecker `when` list to a Pistage condition.

    If the entry covers pull requests, its `branch` filter is applied to their target branch.
    """
    filters = {name: _filter(name, node) for name, node in entry.entries.items()}
    if (branch := filters.get("branch")) and "pull_request" in texts_of(entry.get("event")):
        filters["branch"] = branch.replace(".git.branch", _BASE_OR_BRANCH)
    return all_of(filters.values())


def _filter(name: str, node: Node) -> str | None:
    """Convert one filter, such as `branch: {exclude: main}`, to a condition. Return None if that is not possible."""
    if isinstance(node, MapNode) and name != "matrix":
        parts: list[str | None] = []
        if "include" in node.entries:
            parts.append(_filter(name, node.entries["include"]))
        if "exclude" in node.entries:
            excluded = _filter(name, node.entries["exclude"])
            parts.append(None if excluded is None else f"not ({excluded})")
        return all_of(parts)
    if isinstance(node, MapNode):
        return all_of(f".matrix.{inner} == {text_at(one)!r}" for inner, one in node.entries.items())
    if name == "event":
        return any_of(map(_EVENTS.get, texts_of(node)))
    return any_of(map(is_branch, texts_of(node))) if name == "branch" else None


def _matrix(key: ForeignKey) -> Entries:
    rows = items_of(node_at(key.value, "include")) or (key.value,)
    names = dict.fromkeys(name for row in rows if isinstance(row, MapNode) for name in row.entries)
    env = ", ".join(f"{name}: '{{{{ .matrix.{name} }}}}'" for name in names)  # such as GO: '{{ .matrix.GO }}'
    hint = f"move it there, with env: {{{env}}}; outside of scripts write {{{{ .matrix.NAME }}}} for ${{NAME}}"
    return key.changes(hint, "is a task key in Pistage")


def _services(key: ForeignKey) -> Entries:
    rules = {
        "environment": _environment,
        "commands": unsupported_key("write command: [sh, -c, …]"),
        "when": unsupported_key("remove it"),
    }
    if isinstance(key.value, MapNode):
        named = {name: ported(one, rules, key.report) for name, one in key.value.entries.items()}
        return {"services": with_entries(key.value, named)}
    return {"services": list_node(key.value, [ported(one, rules, key.report) for one in items_of(key.value)])}


def _order(key: ForeignKey) -> Entries:
    hint = (
        f"remove it, and put the step below {listed(texts_of(key.value))}: separate tasks with 'needs' share no files"
    )
    return key.changes(hint, "is not needed: the steps of a task run in order")


_REMOVE: Final = unsupported_key("remove it")
_TOP: Final[Mapping[str, Rule]] = {
    "steps": _steps,
    "pipeline": _steps,
    "when": _when,
    "trigger": _when,
    "matrix": _matrix,
    "services": _services,
    "environment": _environment,
    "variables": lambda key: key.is_called("x-variables", "keys that start with x- are notes, and may have anchors"),
    "clone": unsupported_key("for example, write checkout: {depth: 0, submodules: true, lfs: true}"),
    "skip_clone": _REMOVE,
    "workspace": unsupported_key("remove it: the steps of a task share the checkout in /workspace"),
    "volumes": unsupported_key("write volumes: ['name:/path'] in the steps that mount it"),
    "depends_on": unsupported_key("merge both files into one, as tasks with 'needs'"),
    "labels": unsupported_key("remove it, or choose a machine by its labels: agent: gpu=true"),
}
_STEP: Final[Mapping[str, Rule]] = {
    "commands": lambda key: key.is_called("run", "write run: with the commands as one flat list", lines_of(key.value)),
    "environment": _environment,
    "secrets": _secrets,
    "when": _when,
    "depends_on": _order,
    "group": unsupported_key("remove it: the steps of a task run in order"),
    "directory": workdir,
    "failure": lambda key: key.is_called("may_fail", f"write may_fail: {str(key.text == 'ignore').lower()}"),
    "detach": unsupported_key("write it as one of 'services', which are reached by their names and end with the task"),
    "pull": unsupported_key("remove it: tags are resolved for every task"),
}
