"""Converts the files that a GitLab CI job stores: its `cache` and its `artifacts`, which include its reports.

The functions write to `task`, the draft of the job's task. `variables.template` turns a string with `$NAME` references
into a Pistage template. `as_mapping(node, *keys)` rejects any key but `keys`.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import Draft, as_items, as_mapping, as_text, as_texts
from pistage.importers.gitlab.rules import JobVariables

_UNIT_SECONDS: Final = {"d": 86_400, "h": 3_600, "m": 60, "s": 1, "w": 604_800, "mo": 2_592_000, "y": 31_536_000}


def set_cache(task: Draft, variables: JobVariables, job_name: str, node: Node) -> None:
    """Merge a job's caches into one cache of its first step, which has all their paths and their joined keys."""
    caches = [as_mapping(one, "paths", "key", "policy", "when", "fallback_keys") for one in as_items(node)]
    paths = [variables.template(path) for one in caches for path in as_texts(one.get("paths"))]
    if not paths or not task.get("steps"):
        return
    keys = [one.get("key") for one in caches]
    files: list[str] = []
    falls_back = True  # whether each cache with `files` may be replaced by another
    for one, key in zip(caches, keys, strict=True):
        if isinstance(key, MapNode):
            files += as_texts(as_mapping(key, "files", "prefix").get("files"))
            falls_back &= bool(one.get("fallback_keys") or variables.written.get("CACHE_FALLBACK_KEY"))
    cache = {"paths": paths, "key": _joined_cache_key(variables, job_name, keys)}
    task["steps"][0]["cache"] = cache | ({"files": files, "fallback": falls_back} if files else {})
    variables.conversion.change(node, "'cache': it is saved after each success, whatever its 'policy' and 'when'")


def set_artifacts(task: Draft, variables: JobVariables, node: Node) -> None:
    """Convert `artifacts` to one artifact with all its paths, and to the task's reports."""
    mapping = as_mapping(node, "paths", "exclude", "when", "expire_in", "reports", "name", "expose_as")
    keep = as_text(mapping.get("expire_in"))
    when = as_text(mapping.get("when")).removeprefix("on_")
    settings: Draft = {
        key: [variables.template(one) for one in as_texts(mapping.get(key))] for key in ("paths", "exclude")
    }
    settings["when"] = when.removesuffix("success")  # "success" is the default, so it becomes "" and is omitted below
    settings["keep"] = convert_duration(keep) if keep else ""
    settings["missing"] = "ignore"
    artifact = {key: value for key, value in settings.items() if value}
    task["artifacts"] = {"files": artifact} if settings["paths"] else {}  # one artifact, named "files"
    for kind, report in as_mapping(mapping.get("reports")).entries.items():
        if kind == "dotenv":
            _add_outputs_step(task, [variables.template(file) for file in as_texts(report)])
        elif kind in {"junit", "coverage_report"}:
            paths = as_texts(report.get("path") if isinstance(report, MapNode) else report)
            reports = task.setdefault("reports", {"strict": False})  # at GitLab, a report never fails its job
            reports[kind.removesuffix("_report")] = list(map(variables.template, paths))
        else:
            variables.conversion.drop(report, f"the report '{shortened(kind)}': it is only for display")
    if mapping.entries.keys() & {"name", "expose_as"}:
        variables.conversion.drop(node, "'name' and 'expose_as' of artifacts: they only name downloads")


def convert_duration(text: str) -> str:
    """Convert a duration such as "1 hour and 30 min" to the largest exact unit: "90m". Keep any other text."""
    if text == "never":
        return "forever"
    # Each part is a number and the start of its unit: "mo" for months, otherwise one letter, or "" for seconds.
    parts = re.findall(r"([0-9]{1,9}) *(?:(mo|[dhmswy])[a-z]*)?(?:[ ,]|and)*", text.lower())
    if not parts or re.search(r"[^\w ,]", text):
        return text
    seconds = sum(int(number) * _UNIT_SECONDS[unit or "s"] for number, unit in parts)
    return next(f"{seconds // _UNIT_SECONDS[unit]}{unit}" for unit in "dhms" if seconds % _UNIT_SECONDS[unit] == 0)


def _joined_cache_key(variables: JobVariables, job_name: str, keys: list[Node | None]) -> str:
    """Join the keys of a job's caches into one template. A key is a string, or a mapping with a `prefix`."""
    name = "-".join(as_text(key.get("prefix") if isinstance(key, MapNode) else key) for key in keys)
    name = re.sub(r"\$\{?CI_JOB_NAME(?:_SLUG)?\}?", lambda _: job_name, name)
    # Remove the ref from the key, since Pistage already scopes caches by ref.
    name = re.sub(r"\$\{?CI_COMMIT_REF_(?:SLUG|NAME)\}?", "", name)
    name = name.replace("CI_COMMIT_SHORT_SHA", "CI_COMMIT_SHA")
    return variables.template(name.strip("-")) or "default"


def _add_outputs_step(task: Draft, files: list[str]) -> None:
    """Add a step that copies the last value of each output from the dotenv `files` to $PISTAGE_OUTPUTS."""
    if names := task.get("outputs"):
        listed = " ".join(map(shlex.quote, files))
        copy = f'cat {listed} 2>/dev/null | sed -n "s/^$name=//p" | tail -n 1 >"$PISTAGE_OUTPUTS/$name" || true'
        task.setdefault("steps", []).append(
            {"name": "dotenv", "run": f"for name in {' '.join(names)}; do\n  {copy}\ndone"}
        )
