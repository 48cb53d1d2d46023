"""What a pipeline of GitLab has to change."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_hints import FOR_ONE_BRANCH, WAIT_FOR_APPROVAL, hint_for_condition
from pistage.core.definition.other_tools.documents import jobs_at_the_top
from pistage.core.definition.other_tools.rules import (
    Entries,
    ForeignKey,
    Rule,
    all_of,
    any_of,
    ask_for_events,
    gone,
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
    text_node,
    texts_of,
    with_entries,
)
from pistage.core.paths.selection import root_of
from pistage.core.values.nodes import MapNode, Node, ScalarNode, below, shortened
from pistage.value import replace

_STAGES: Final = ("build", "test", "deploy")
_EXTENDS_MAX: Final = 11  # as deep as GitLab goes
_PARTS_MAX: Final = 20  # rules of a job, and jobs that it extends, for which a hint is worked out
_NAMED_MAX: Final = 100  # jobs in one hint
_IS_TAG: Final = ".git.tag != ''"
_IS_BRANCH: Final = ".git.branch != ''"
_IS_MERGE: Final = ".git.pull_request"
_IS_PUSH: Final = ".git.event in ['push', 'tag']"
_IS_SCHEDULE: Final = ".git.event == 'schedule'"
_REFS: Final = {
    "tags": _IS_TAG,
    "branches": _IS_BRANCH,
    "merge_requests": _IS_MERGE,
    "pushes": _IS_PUSH,
    "schedules": _IS_SCHEDULE,
}
_IS_SET: Final = {"CI_COMMIT_TAG": _IS_TAG, "CI_COMMIT_BRANCH": _IS_BRANCH, "CI_MERGE_REQUEST_IID": _IS_MERGE}
_FACTS: Final = {"CI_COMMIT_BRANCH": ".git.branch", "CI_COMMIT_REF_NAME": ".git.branch", "CI_COMMIT_TAG": ".git.tag"}
_EVENTS: Final = {"merge_request_event": _IS_MERGE, "push": _IS_PUSH, "schedule": _IS_SCHEDULE}
_OF_CLONE: Final = {
    "GIT_DEPTH": "checkout: {depth: VALUE}",
    "GIT_SUBMODULE_STRATEGY": "checkout: {submodules: true}",
    "GIT_STRATEGY": "checkout: false for none; else remove it",
}
_SOURCES: Final = frozenset({"api", "chat", "external", "pipelines", "triggers", "web"})


def ported_pipeline(root: MapNode, report: DocumentReport) -> Node:
    """The definition that the pipeline is after all changes, which are reported."""
    found = jobs_at_the_top(root)
    assert found is not None, "by them it was recognised"
    jobs = {name: _extended(job, found) for name, job in found.entries.items() if not name.startswith(".")}
    first = root.keys[next(iter(jobs or found.entries))]
    has_merges = any("merge_request" in text_at(one).lower() for one in below(root))
    ask_for_events(first, f"push: true, tag: true{', pull_request: true' if has_merges else ''}", report)
    message = f"'{shortened(first.text, 40)}' has no effect in a pipeline file: jobs go under 'tasks'"
    report.error(first, "no-dialect", message, "write tasks: {test: {steps: […]}}, with a task for each job")
    hidden = [name for name in root.entries if name.startswith(".")]
    for name in hidden:
        hint = f"call it 'x-{shortened(name[1:])}', above the tasks that use it"
        report.warn(root.keys[name], "unknown-key", f"the key '{shortened(name)}' is not supported here", hint)
        ported(root.entries[name], _JOB, report)
    stages = _Stages(root, jobs)
    groups = {name: stages.group(root.keys[name], job, report) for name, job in jobs.items()}
    uses = replace(found, entries=groups or {"main": map_node(first, {"run": text_node(first, "true")})})
    top = ported(root.without(*found.entries, *hidden), _TOP, report)
    return with_entries(top, {"uses": with_entries(uses, uses.entries)}) if isinstance(top, MapNode) else top


def _extended(job: Node, jobs: MapNode) -> MapNode:
    """A job with the keys of those that it extends. Mappings are taken whole: each is checked where it is written."""
    assert isinstance(job, MapNode), "jobs are mappings"
    made, names = job, texts_of(job.get("extends"))
    for _ in range(_EXTENDS_MAX):
        bases = [base for name in reversed(names[:_PARTS_MAX]) if isinstance(base := jobs.get(name), MapNode)]
        for base in bases:
            made = replace(made, entries=base.entries | made.entries, keys=base.keys | made.keys)
        names = [name for base in bases for name in texts_of(base.get("extends"))]
    return made


class _Stages:
    """What jobs wait for and begin with. GitLab takes both from the stages, unless a job says it."""

    def __init__(self, root: MapNode, jobs: Mapping[str, MapNode]) -> None:
        order = [".pre", *(texts_of(root.get("stages") or root.get("types")) or _STAGES), ".post"]
        self._stages = {name: _stage_of(job, order) for name, job in jobs.items()}
        self._awaited = [name for name, job in jobs.items() if text_at(job, "when") != "manual"]
        self._bases = {name: base for name, job in jobs.items() if (base := _base_of_artifacts(job)) is not None}

    def group(self, at: ScalarNode, job: MapNode, report: DocumentReport) -> Node:
        """The job as a group."""
        earlier = [name for name in self._awaited if self._stages[name] < self._stages[at.text]]
        if "needs" in job.entries:
            earlier = [text_at(one) or text_at(one, "job") for one in items_of(job.get("needs"))]
        sources = texts_of(job.get("dependencies")) if "dependencies" in job.entries else earlier
        files = {name: self._bases[name] for name in sources if name in self._bases}
        if files:
            message = f"'{shortened(at.text, 40)}' begins with the artifacts of earlier jobs, and here with none"
            report.error(at, "no-files", message, _hint_for_files(files))
        if "needs" not in job.entries and earlier:
            last = max(self._stages[name] for name in earlier)
            needs = [name for name in earlier if self._stages[name] == last or name in files]
            message = f"'{shortened(at.text, 40)}' waits for earlier stages, and here tasks start at once"
            report.error(at, "no-needs", message, f"write needs: {listed(needs[:_NAMED_MAX])}")
            job = with_entries(job, {"needs": text_node(at, needs[0])})
        return ported_step(job, _JOB, report)


def _hint_for_files(bases: Mapping[str, str]) -> str:
    targets: dict[str, str] = {}
    for number, (name, base) in enumerate(islice(bases.items(), _NAMED_MAX), 1):
        targets[f"from-{number}" if base in targets else base] = listed([f"{name}.files"])[1:-1]
    said = ", ".join(f"{target}: {source}" for target, source in targets.items())
    moved = "" if targets.keys() == set(bases.values()) else "; a directory takes one, so a step has to move from-…"
    return f"write files: {{{said}}}, each with the directory that its paths share{moved}"


def _stage_of(job: MapNode, order: list[str]) -> int:
    stage = text_at(job, "stage") or text_at(job, "type") or "test"
    return order.index(stage) if stage in order else 0


def _base_of_artifacts(job: MapNode) -> str | None:
    """The directory that the artifact of a job begins at, if a name with an ending is a file; None without any."""
    paths = [posixpath.normpath(path).lstrip("/") for path in texts_of(node_at(job, "artifacts", "paths"))]
    tops = [
        posixpath.dirname(path) if root_of(path) == path and posixpath.splitext(path)[1] else root_of(path)
        for path in paths
    ]
    return (posixpath.commonpath(tops) or ".") if tops else None


def _artifacts(key: ForeignKey) -> Entries:
    hints = []
    if paths := texts_of(node_at(key.value, "paths")):
        parts = [f"paths: {listed(paths)}", "missing: ignore"]
        parts += [f"exclude: {listed(texts)}"] if (texts := texts_of(node_at(key.value, "exclude"))) else []
        parts += [f"when: {when.removeprefix('on_')}"] if (when := text_at(key.value, "when")) else []
        hints.append(f"write artifacts: {{files: {{{', '.join(parts)}}}}}")
        hints += ["'expire_in' is for example keep: 7d"] if node_at(key.value, "expire_in") else []
    if junit := texts_of(node_at(key.value, "reports", "junit")):
        hints.append(f"write reports: {{junit: {listed(junit)}}} in the task")
    if coverage := text_at(key.value, "reports", "coverage_report", "path"):
        hints.append(f"write reports: {{coverage: {listed([coverage])}}} in the task")
    if node_at(key.value, "reports", "dotenv"):
        hints.append("the values of 'dotenv' are 'outputs' of the task")
    key.changes("; ".join(hints) or "write for example artifacts: {site: public/}", "has another form here")
    kept = node_at(key.value, "paths")
    return {} if kept is None else {"artifacts": map_node(key.value, {"files": kept})}


def _cache(key: ForeignKey) -> Entries:
    for one in items_of(key.value):
        name = text_at(one, "key") or text_at(one, "key", "prefix") or "default"
        parts = [
            f"paths: {listed(texts_of(node_at(one, 'paths')))}",
            f"key: {'KEY' if '$' in name else listed([name])[1:-1]}",
        ]
        parts += [f"files: {listed(files)}"] if (files := texts_of(node_at(one, "key", "files"))) else []
        key.changes(f"write it in each step that uses it: cache: {{{', '.join(parts)}}}", "belongs to a step here")
    return {}


def _services(key: ForeignKey) -> Entries:
    for one in items_of(key.value):
        image = text_at(one) or text_at(one, "name")
        host = text_at(one, "alias").partition(",")[0] or image.partition(":")[0].replace("/", "-")
        hint = f"write services: {{{host}: {{image: '{image}'}}}}; the variables that it reads belong in its own 'env'"
        if "dind" in image:
            hint = "remove it: a step has no engine, and dep: Build and Push Image needs none"
        key.report.error(one, "wrong-kind", "a service has a name here, by which steps reach it", shortened(hint, 300))
    return {}


def _image(key: ForeignKey) -> Entries:
    if isinstance(key.value, MapNode):
        key.changes(f"write image: {shortened(text_at(key.value, 'name'), 200)}", "is only a name here")
    return {"image": node_at(key.value, "name") or key.value}


def _variables(key: ForeignKey) -> Entries:
    entries = key.value.entries if isinstance(key.value, MapNode) else {}
    values = {name: node_at(item, "value") or item for name, item in entries.items()}
    for name in filter(values.__contains__, _OF_CLONE):
        hint = f"write {_OF_CLONE[name].replace('VALUE', shortened(text_at(values[name])))}"
        key.report.error(entries[name], "no-effect", f"{name} changes no checkout here", hint)
    more = ", each with its 'value' alone" if values != entries else ""
    return key.is_called("env", f"write env: {{NAME: value}}{more}", map_node(key.value, values))


def _needs(key: ForeignKey) -> Entries:
    names = [found for one in items_of(key.value) if isinstance(found := node_at(one, "job") or one, ScalarNode)]
    if any(isinstance(one, MapNode) for one in items_of(key.value)):
        key.changes(f"write needs: {listed(name.text for name in names)}", "has only names here")
    return {"needs": list_node(key.value, names)}


def _parallel(key: ForeignKey) -> Entries:
    if isinstance(key.value, ScalarNode):
        return key.is_called(
            "matrix", "write matrix: {index: [1, 2, …]}, and env: {CI_NODE_INDEX: '{{ .matrix.index }}'}"
        )
    rows = [row for row in items_of(node_at(key.value, "matrix")) if isinstance(row, MapNode)]
    env = ", ".join(dict.fromkeys(f"{name}: '{{{{ .matrix.{name} }}}}'" for row in rows for name in row.entries))
    lists = ", ".join(f"{name}: {listed(texts_of(one))}" for row in rows[:1] for name, one in row.entries.items())
    more = "; each combination of the other items is an item of its 'include'" if len(rows) > 1 else ""
    return key.is_called("matrix", f"write matrix: {{{lists}}} and env: {{{env}}}{more}")


def _when(key: ForeignKey) -> Entries:
    hint = hint_for_condition(key.text)
    return key.changes(hint, f"cannot be '{key.text}' here") if hint else {"when": key.value}


def _refs(key: ForeignKey) -> Entries:
    """`only` and `except`."""
    has_more = isinstance(key.value, MapNode) and key.value.entries.keys() != {"refs"}
    names = [] if has_more else texts_of(node_at(key.value, "refs") or key.value)
    condition = any_of(None if name in _SOURCES else _REFS.get(name) or is_branch(name) for name in names)
    is_denial = key.at.text == "except"
    return key.is_condition(
        f"not ({condition})" if condition and is_denial else condition, [] if is_denial else _changes([key.value])
    )


def _rules(key: ForeignKey) -> Entries:
    """The first rule that holds decides, so each depends on the denials before it."""
    rules = items_of(node_at(key.value, "rules") or key.value)
    denials: list[str | None] = []
    ways: list[str | None] = []
    for rule in rules if len(rules) <= _PARTS_MAX else ():
        is_plain = isinstance(rule, MapNode) and rule.entries.keys() <= {"if", "when"}
        condition = _condition(text_at(rule, "if")) if is_plain else None
        if text_at(rule, "when") == "never":
            denials.append(condition and f"not ({condition})")
        else:
            is_usual = text_at(rule, "when") in {"", "on_success"} or key.at.text == "workflow"
            ways.append(all_of([*denials, condition]) if is_usual else None)
    notes = [WAIT_FOR_APPROVAL] if any(text_at(rule, "when") == "manual" for rule in rules) else []
    return key.is_condition(any_of(ways), [*notes, *_changes(rules)])


def _changes(rules: Iterable[Node]) -> list[str]:
    """What to write for `changes`, if the rules have any."""
    said = (node_at(rule, "changes", "paths") or node_at(rule, "changes") for rule in rules)
    paths = dict.fromkeys(path for one in said for path in texts_of(one))
    return [f"for 'changes' write paths: {listed(paths)}"] if paths else []


def _condition(text: str) -> str | None:
    ways = (all_of(_comparison(part.strip()) for part in way.split("&&")) for way in text.split("||"))
    return any_of(ways) if text else "true"


def _comparison(text: str) -> str | None:
    found = re.fullmatch(r"""\$\{?(\w+)\}?(?:\s*([=!]=)\s*(?:["']([\w./-]+)["']|(\$CI_DEFAULT_BRANCH)))?""", text)
    if found is None:
        return None
    name, sign = found[1], found[2]
    if sign is None:
        return _IS_SET.get(name)
    if name in _FACTS:
        return f"{_FACTS[name]} {sign} {'.git.default_branch' if found[4] else repr(found[3])}"
    event = _EVENTS.get(found[3]) if name == "CI_PIPELINE_SOURCE" else None
    return event if event is None or sign == "==" else f"not ({event})"


def _default(key: ForeignKey) -> Entries:
    ported(key.value, _JOB, key.report)
    return key.changes("write its keys in each task that has none of its own")


def _retry(key: ForeignKey) -> Entries:
    if isinstance(key.value, MapNode):
        return key.changes(f"write retry: {shortened(text_at(key.value, 'max')) or 0}", "has another form here")
    return {"retry": key.value}


def _may_fail(key: ForeignKey) -> Entries:
    hint = f"write may_fail: {key.text}" if key.text else "write may_fail: true, or let the script test the exit code"
    return key.is_called("may_fail", hint)


_ORDER: Final = gone("remove it: 'needs' of each task says what it waits for")
_SHARED: Final[Mapping[str, Rule]] = {
    "image": _image,
    "services": _services,
    "variables": _variables,
    "cache": _cache,
    "before_script": gone("put its lines first in 'run' of each job that has it: they run in the same shell"),
    "after_script": gone("write a last step with its lines as 'run', when: always and may_fail: true"),
}
_TOP: Final[Mapping[str, Rule]] = {
    **_SHARED,
    "stages": _ORDER,
    "types": _ORDER,
    "default": _default,
    "workflow": _rules,
    "include": gone("copy the jobs of those files into this one, and lint it again"),
}
_JOB: Final[Mapping[str, Rule]] = {
    **_SHARED,
    "script": lambda key: key.is_called("run", "write 'run', with all lines in one list", lines_of(key.value)),
    "stage": _ORDER,
    "type": _ORDER,
    "needs": _needs,
    "dependencies": gone("remove it: 'files' says which artifacts a task begins with"),
    "artifacts": _artifacts,
    "parallel": _parallel,
    "when": _when,
    "only": _refs,
    "except": _refs,
    "rules": _rules,
    "retry": _retry,
    "allow_failure": _may_fail,
    "extends": gone("give that an anchor and write <<: *NAME, or copy its keys; inner mappings are not merged"),
    "environment": gone(f"write deploys: NAME; approve: true waits for a person, and {FOR_ONE_BRANCH}"),
    "resource_group": gone("write deploys: NAME for one deployment at a time, or concurrency: 1 for the whole file"),
    "coverage": gone("remove it: reports: {coverage: FILE} reads a report"),
    "release": gone("write a step that makes the release by the Git provider's API"),
    "trigger": gone("port that pipeline to a file in .pistage/, and write dep: ./FILE"),
    "tags": gone("remove it, or choose a machine by its labels: agent: gpu=true"),
    "secrets": gone("write secrets: {VARIABLE: name}, and keep it by pistage secret set"),
}
