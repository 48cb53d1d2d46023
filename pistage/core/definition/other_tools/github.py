"""What a workflow of GitHub Actions has to change."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_expressions import EXPRESSION, translated
from pistage.core.definition.document.foreign_hints import (
    FOR_ONE_BRANCH,
    IN_REPOSITORY,
    NO_CLONE,
    hint_for_action,
    hint_for_condition,
)
from pistage.core.definition.other_tools.rules import (
    Entries,
    ForeignKey,
    Rule,
    called,
    gone,
    items_of,
    list_node,
    listed,
    node_at,
    ported,
    ported_step,
    text_at,
    text_node,
    texts_of,
    with_entries,
    workdir,
)
from pistage.core.definition.repository.events import BY_HAND
from pistage.core.definition.repository.filters import paths_field, refs_field
from pistage.core.definition.templates.template import is_template
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened
from pistage.core.values.scalars import ScalarKind
from pistage.value import replace

_FILTERED: Final = ("push", "pull_request")
_OTHER_EVENTS: Final = {
    "pull_request_target": "write pull_request: true; the run is of the pull request's own commit",
    "release": "write tag: true",
    "create": "write tag: true",
    "merge_group": "write push: with the pattern of the merge queue's branches",
    "workflow_dispatch": BY_HAND,
    "workflow_call": "remove it: other files use this one by dep: ./FILE; its inputs belong in 'inputs'",
    "workflow_run": "write both as tasks of one file, with 'needs'",
}
_OF_STATES: Final = re.compile(r"\b(?:always|failure|cancelled)\(\)")
_IMAGES: Final = {
    "actions/setup-python": ("python", "python"),
    "actions/setup-node": ("node", "node"),
    "actions/setup-go": ("go", "golang"),
    "actions/setup-java": ("java", "eclipse-temurin"),
    "actions/setup-dotnet": ("dotnet", "mcr.microsoft.com/dotnet/sdk"),
    "ruby/setup-ruby": ("ruby", "ruby"),
}


def ported_workflow(root: MapNode, report: DocumentReport) -> Node:
    """The definition that the workflow is after all changes, which are reported."""
    return ported(root, _WORKFLOW, report)


def as_template(text: str) -> str | None:
    """The text with templates for its expressions; None if one of them has none."""
    parts = EXPRESSION.split(text)
    here = [translated(source).text for source in parts[1::2]]
    parts[1::2] = [f"{{{{ {expression} }}}}" for expression in here]
    return None if None in here else "".join(parts)


def _events(key: ForeignKey) -> Entries:
    said = key.value.entries if isinstance(key.value, MapNode) else dict.fromkeys(texts_of(key.value), key.value)
    for event in (event for event in said if event not in _FILTERED):
        at = key.value.keys[event] if isinstance(key.value, MapNode) else key.at
        message = f"'{shortened(event)}' in 'on' starts nothing here"
        key.report.error(at, "unknown-key", message, _hint_for_event(event, said[event]))
    filters = _filters({event: said[event] for event in _FILTERED if event in said}, key.report)
    if filters:
        written = (
            f"{name}: {listed(texts_of(list_node(key.value, one))) if one else 'true'}" for name, one in filters.items()
        )
        key.changes(f"write on: {{{', '.join(written)}}}, and {IN_REPOSITORY}", "has another form here")
    elif not said:
        key.changes(f"write on: {{push: true}}, and {IN_REPOSITORY}", "names no event")
    for name, patterns in filters.items():
        if patterns:
            (paths_field if name == "paths" else refs_field)(key.report, list_node(key.value, patterns), f"on.{name}")
    return {}


def _hint_for_event(event: str, node: Node) -> str:
    if event == "schedule":
        times = ", ".join(repr(text_at(one, "cron")) for one in items_of(node))
        return f"write schedule: {times if len(items_of(node)) == 1 else f'[{times}]'} beside 'on'"
    actions = "".join(f" --when action={action}" for action in texts_of(node_at(node, "types")))
    by_webhook = f"pistage webhook add NAME FILE --event {shortened(event)}{actions} starts a run, without a checkout"
    return _OTHER_EVENTS.get(event, by_webhook)


def _filters(events: Mapping[str, Node], report: DocumentReport) -> dict[str, list[Node]]:
    """The keys of `on` for pushes and pull requests, each with its patterns; none for all."""
    made: dict[str, list[Node]] = {}
    if (push := events.get("push")) is not None:
        named = {"push": _patterns(push, "branches"), "tag": _patterns(push, "tags")}
        made |= {name: patterns for name, patterns in named.items() if patterns} or named
    if (pull := events.get("pull_request")) is not None:
        made["pull_request"] = _patterns(pull, "branches")
        if isinstance(pull, MapNode) and "types" in pull.keys:
            hint = "remove it: a pull request runs when it is opened, and at each new commit"
            report.error(pull.keys["types"], "unknown-key", "'types' is not supported here", hint)
    paths = [_patterns(node, "paths") for node in events.values()]
    if len({tuple(map(text_at, one)) for one in paths}) > 1:
        hint = "write one list that does for both, or a file for each"
        report.error(next(filter(None, paths))[0], "unknown-key", "'paths' is for all events of a file here", hint)
    elif paths and paths[0]:
        made["paths"] = paths[0]
    return made


def _patterns(event: Node, name: str) -> list[Node]:
    ignored = (text_node(one, f"!{text_at(one)}") for one in items_of(node_at(event, f"{name}-ignore")))
    return [*items_of(node_at(event, name)), *ignored]


def _jobs(key: ForeignKey) -> Entries:
    jobs = key.value.entries if isinstance(key.value, MapNode) else {}
    groups = {name: _job(job, key.report) for name, job in jobs.items()}
    for job in jobs.values():
        _check_skipped_needs(job, jobs, key.report)
    return key.is_called("tasks", "write tasks: {build: […]}, with the steps of each task", _beside(key.value, groups))


def _check_skipped_needs(job: Node, jobs: Mapping[str, Node], report: DocumentReport) -> None:
    """A job is skipped there if one that it needs is, unless it asks for their states."""
    own = text_at(job, "if")
    for need in () if _OF_STATES.search(own) else items_of(node_at(job, "needs")):
        condition = text_at(jobs.get(text_at(need)), "if")
        if condition not in {"", own} and hint_for_condition(condition) != hint_for_condition("always()"):
            name = shortened(text_at(need), 40)
            hint = f"add the condition of '{name}' to 'when' of this task, and of all that come after it"
            report.error(need, "no-condition", f"this job is skipped there if '{name}' is, and here it runs", hint)


def _beside(node: Node, entries: Mapping[str, Node]) -> Node:
    return with_entries(node, entries) if isinstance(node, MapNode) else node


def _job(node: Node, report: DocumentReport) -> Node:
    if node_at(node, "uses") is None:
        return ported(node, _JOB, report)
    return ported_step(node, {**_JOB, "uses": _workflow, "with": _unchecked, "secrets": _unchecked}, report)


def _workflow(key: ForeignKey) -> Entries:
    hint = "port that workflow to a file in .pistage/, and write dep: ./FILE; 'secrets' names those for it"
    return key.is_called("dep", hint)


def _unchecked(_: ForeignKey) -> Entries:
    return {}


def _steps(key: ForeignKey) -> Entries:
    steps = (ported_step(step, _STEP, key.report) for step in items_of(key.value))
    return {"steps": list_node(key.value, steps)}


def _action(key: ForeignKey) -> Entries:
    name, given = key.text.partition("@")[0], key.owner.get("with")
    hint = hint_for_action(key.text) or "write the commands that it runs as 'run'"
    paths = listed(text_at(given, "path").split() or ["…"])
    if name in _IMAGES:
        language, image = _IMAGES[name]
        version = as_template(text_at(given, f"{language}-version").removesuffix(".x")) or "VERSION"
        hint = f"give the task or the next step an image that has it, image: {image}:{version}"
        hint += ". A version such as 20.x is 20 in a tag" if is_template(version) else ""
    elif name == "actions/checkout" and not text_at(given, "repository"):
        hint = _instead_of_checkout(given)
    elif name == "actions/upload-artifact":
        if when := re.search(r"(?<!!)\b(failure)\(\)|\balways\(\)|!\s*cancelled\(\)", text_at(key.owner, "if")):
            is_always = not when[1] or "success()" in when.string
            paths = f"{{paths: {paths}, when: {'always' if is_always else 'failure'}, missing: ignore}}"
        hint = f"write it in the task: artifacts: {{{shortened(text_at(given, 'name')) or 'artifact'}: {paths}}}"
    elif name == "actions/download-artifact" and text_at(given, "name"):
        source = f"GROUP.{shortened(text_at(given, 'name'))}"
        hint = f"write it in the task, which needs the other: files: {{{text_at(given, 'path') or '.'}: {source}}}"
    elif name == "actions/cache":
        hint = f"write it in the step that fills it: cache: {{paths: {paths}, key: KEY, files: [those of hashFiles]}}"
    message = f"'{shortened(key.text)}' is an action of GitHub"
    key.report.error(
        key.at, "unknown-key", message, hint if given is None else f"{hint}. This 'with' goes with the step"
    )
    return {}


def _instead_of_checkout(given: Node | None) -> str:
    depth = text_at(given, "fetch-depth")
    asked = [f"depth: {shortened(depth)}"] if depth not in {"", "1"} else []
    asked += [f"{name}: true" for name in ("submodules", "lfs") if text_at(given, name) not in {"", "false"}]
    hint = f"{NO_CLONE}; write checkout: {{{', '.join(asked)}}} in the task" if asked else NO_CLONE
    return f"{hint}. They are in /workspace itself" if text_at(given, "path") else hint


def _condition(key: ForeignKey) -> Entries:
    if hint := hint_for_condition(key.text):
        return key.is_called("when", hint)
    here = translated(key.text.strip().removeprefix("${{").removesuffix("}}"))
    is_mixed = _OF_STATES.search(key.text)
    both = ("'when' is either a condition or one of failure and always: let the script test the rest",)
    return key.is_condition(here.text, (*here.notes, *(both if is_mixed else ())))


def _runner(key: ForeignKey) -> Entries:
    labels = " ".join(texts_of(key.value))
    hint = "remove it: 'image' says what it runs in, and has to have the tools; agent: gpu=true chooses a machine"
    return key.changes(f"{hint}. Agents run on Linux" if re.search("windows|macos", labels, re.IGNORECASE) else hint)


def _strategy(key: ForeignKey) -> Entries:
    is_fast = text_at(key.value, "fail-fast").lower() != "false"
    most = text_at(key.value, "max-parallel")
    more = [*(["fail_fast: true"] if is_fast else []), *([f"max_parallel: {shortened(most)}"] if most else [])]
    hint = f"write its matrix: {{…}} in the task{', with ' if more else ''}{' and '.join(more)}"
    matrix = node_at(key.value, "matrix")
    lists = matrix.without("include", "exclude").entries.values() if isinstance(matrix, MapNode) else ()
    if any(isinstance(item, MapNode) for one in lists for item in items_of(one)):
        hint = f"{hint}; its lists have single values, so write each mapping as an item of 'include'"
    if isinstance(matrix, ScalarNode):
        hint = f"{hint}; a list in it can be an output, the whole matrix cannot"
    return key.is_called("matrix", hint, matrix and _with_plain_names(matrix, key.report))


def _with_plain_names(node: Node, report: DocumentReport) -> Node:
    """A matrix, the rows of its `include`, or its outputs, with names that can be those of variables."""
    if isinstance(node, ListNode):
        return list_node(node, (_with_plain_names(item, report) for item in node.items))
    if not isinstance(node, MapNode):
        return node
    made = replace(node, entries={}, keys={})
    for name, item in node.entries.items():
        plain = name.replace("-", "_")
        if plain != name:
            report.error(node.keys[name], "bad-name", f"'{shortened(name)}' cannot be a name here", f"write {plain}")
        made.entries[plain] = _with_plain_names(item, report) if name in {"include", "exclude"} else item
        made.keys[plain] = node.keys[name]
    return made


def _outputs(key: ForeignKey) -> Entries:
    named = _with_plain_names(key.value, key.report)
    names = list(named.entries) if isinstance(named, MapNode) else []
    first = next(iter(names), "NAME")
    key.changes(
        f'write outputs: {listed(names)}, and in a step echo … >"$PISTAGE_OUTPUTS/{first}"', "has only names here"
    )
    return {"outputs": list_node(key.value, (text_node(key.value, name) for name in names))}


def _container(key: ForeignKey) -> Entries:
    image = node_at(key.value, "image") or key.value
    hint = f"write image: {shortened(as_template(text_at(image)) or 'NAME', 200)}"
    rest = "; 'env' and 'volumes' belong in the task" if isinstance(key.value, MapNode) else ""
    return key.is_called("image", hint + rest, image)


def _timeout(key: ForeignKey) -> Entries:
    return key.is_called("timeout", f"write timeout: {shortened(as_template(key.text) or '10')}m")


def _may_fail(key: ForeignKey) -> Entries:
    if isinstance(key.value, ScalarNode) and key.value.kind is ScalarKind.BOOLEAN:
        return key.is_called("may_fail", f"write may_fail: {key.text}")
    return key.is_called(
        "may_fail", "it is true or false; for one matrix job write may_fail: true in its item of 'include'"
    )


def _shell(key: ForeignKey) -> Entries:
    if key.text == "sh":
        return key.changes("remove it: 'run' is a script for /bin/sh")
    language = shortened(key.text.partition(" ")[0])
    first = ", and set -eo pipefail in its first line" if language == "bash" else ""
    return key.changes(f"write the code as 'script', with language: {language}{first}; 'run' is a script for /bin/sh")


def _defaults(key: ForeignKey) -> Entries:
    ported(node_at(key.value, "run") or key.at, {"shell": _shell, "working-directory": workdir}, key.report)
    return key.changes("remove it; write its 'workdir' in each step")


_WORKFLOW: Final[Mapping[str, Rule]] = {"on": _events, "jobs": _jobs, "defaults": _defaults}
_OF_BOTH: Final[Mapping[str, Rule]] = {"if": _condition, "timeout-minutes": _timeout, "continue-on-error": _may_fail}
_JOB: Final[Mapping[str, Rule]] = {
    **_OF_BOTH,
    "name": called("description", "write description: …; a task is called by its key"),
    "runs-on": _runner,
    "strategy": _strategy,
    "container": _container,
    "outputs": _outputs,
    "defaults": _defaults,
    "environment": gone(f"write deploys: NAME; its reviewers are approve: {{by: […]}}, and {FOR_ONE_BRANCH}"),
    "steps": _steps,
}
_STEP: Final[Mapping[str, Rule]] = {
    **_OF_BOTH,
    "uses": _action,
    "with": _unchecked,
    "shell": _shell,
    "working-directory": workdir,
}
