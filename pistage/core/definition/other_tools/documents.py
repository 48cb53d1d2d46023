"""Detection of files that were written for other tools.

These are either not pipelines at all (such as a Dockerfile), or pipelines of another CI system that can be ported.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import StrEnum
from typing import Final

from pistage.core.definition.document.declaration import NOTE
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.levels import DEFINITION, LEAF
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened

# --- files that are not YAML, or not a mapping ---------------------------------------------------------------

#: The start of a crontab line: five time fields and a command, as in `30 2 * * mon backup`, or a word such as `@daily`.
_CRON_LINE: Final = (
    r"(?:[\d*][\d*/,-]*[ \t]+){3}(?:[\w*][\w*/,-]*[ \t]+){2}[\w/.~]|@(?:reboot|hourly|daily|weekly)[ \t]"
)
#: For each file type: its description, a pattern that recognizes it, and a hint on doing its job in Pistage.
_FILES: Final = (
    (
        "a script",
        # A `#!` line that names a shell, Python or Node.js.
        re.compile(r"\A#![^\n]*\b(?:(?:ba|da|a)?sh|python[\d.]*|node)\b"),
        "run it with pistage script FILE, or write its commands as 'run' of a pipeline file",
    ),
    ("a script", re.compile(r"\A#!"), "run it in a step, whose 'image' has its interpreter"),
    (
        "Python code",
        re.compile(r"(?m)^(?:from [\w.]+ import |import [\w., ]+$|def \w+\()"),
        "run it with pistage script FILE; an Airflow task is a task here, too: {needs: extract, run: …}",
    ),
    (
        "a crontab",
        re.compile(rf"(?m)^(?:{_CRON_LINE})"),
        "convert it with pistage import FILE",
    ),
    (
        "a Dockerfile",
        # `FROM`, preceded only by comments, blank lines and `ARG`.
        re.compile(r"\A(?:#.*\n|[ \t]*\n|ARG .*\n)*FROM \S+"),
        "build it in a step: build: true",
    ),
    (
        "a Jenkinsfile",
        # `pipeline {`, `node {` or `node('linux') {`.
        re.compile(r"(?m)^(?:pipeline|node)\s*+(?:\([^)\n]*\)\s*+)?\{"),
        "write each stage as a task: tasks: {test: {needs: build, run: make test}}",
    ),
    (
        "an Ansible playbook",
        # A list whose first item starts with `hosts`, or with `name` and then `hosts`.
        re.compile(r"\A(?:---\n|#.*\n|[ \t]*\n)*-\s+(?:name:.*\n\s+)?hosts:"),
        "run it in a step: dep: Run Ansible",
    ),
    # A line such as `test: build`, followed by a line that is indented with a tab.
    ("a Makefile", re.compile(r"(?m)^[\w./%$(){} -]+:(?!//)[^\n]*\n\t\S"), "run it in a step: run: make test"),
)
#: Matches the top-level keys of a pipeline file. `LEAF` has those of a file that consists of a single step.
_OF_DEFINITION: Final = re.compile(rf"(?m)^[\"']?(?:{'|'.join(sorted(DEFINITION.keys | LEAF.keys))})[\"']?[ \t]*:")


def file_of_another_tool(text: str) -> tuple[str, str] | None:
    """Guess the type of a file that is not a pipeline file.

    Return its description and a hint, or None if it is unknown.
    """
    start = text[:20_000]
    if _OF_DEFINITION.search(start):
        return None
    for description, pattern, hint in _FILES:
        if pattern.search(start):
            return description, hint
    return None


# --- YAML of other tools -------------------------------------------------------------------------------------


class OtherTool(StrEnum):
    """Another CI tool, for whose files `lint` lists all the changes needed to port them."""

    GITHUB = "GitHub Actions"
    GITLAB = "GitLab"
    WOODPECKER = "Woodpecker"  # also covers Drone
    DAGU = "Dagu"
    UNKNOWN = "another tool"

    @property
    def is_of_repository(self) -> bool:
        """Return whether the tool's pipelines are stored in a Git repository and triggered by its events."""
        return self in {OtherTool.GITHUB, OtherTool.GITLAB, OtherTool.WOODPECKER}


#: Top-level keys of a GitLab CI file that are not jobs.
GITLAB_SETTINGS: Final = frozenset(
    {
        "default",
        "include",
        "stages",
        "types",
        "variables",
        "workflow",
        "spec",
        "image",
        "services",
        "cache",
        "before_script",
        "after_script",
    }
)
_OF_GITLAB_JOB: Final = ("script", "trigger", "extends")
#: Keys under which other tools list their jobs or steps.
WORK_KEYS: Final = ("jobs", "steps", "pipeline", "tasks", "pipelines", "workflows")


#: Reports the diagnostics of a file that `pistage import` converts. `pistage.importers.diagnostics` has the full check.
ImportCheck = Callable[[MapNode, OtherTool, DocumentReport], None]


def suggest_import(root: MapNode, tool: OtherTool, report: DocumentReport) -> None:
    """Reject a file of GitHub Actions or GitLab CI, and point to `pistage import`."""
    what = "a GitHub Actions workflow" if tool is OtherTool.GITHUB else "a GitLab CI pipeline"
    report.error(root, "no-dialect", f"this is {what}", "convert it with pistage import FILE")


def tool_of(root: MapNode) -> OtherTool | None:
    """Return the tool that a YAML file was written for, or None if it is a Pistage pipeline file or has no jobs to
    port.
    """
    # A Pistage file has one of four forms: a single step, pipeline JSON, or tasks under `uses` or under `tasks`.
    if _is_single_step(root) or _is_pipeline_json(root) or "uses" in root.entries or _has_pistage_tasks(root):
        return None
    if jobs_at_the_top(root) is not None:
        return OtherTool.GITLAB
    key = work_key_of(root)
    return None if key is None else _tool_with(key, root)


def _is_single_step(root: MapNode) -> bool:
    """Return whether the top level is itself a step: it has a command, as in `run: make`, or a plugin's `settings`."""
    commands = (root.get(key) for key in ("run", "script", "command", "entrypoint", "dep"))
    # A mapping under one of these keys is no command. It may be a GitLab job with that name.
    has_command = any(one is not None and not isinstance(one, MapNode) for one in commands)
    return has_command or root.get("settings") is not None


def _is_pipeline_json(root: MapNode) -> bool:
    """Return whether the file is in "pipeline JSON", a second format of Pistage (docs/reference/pipeline-syntax.md)."""
    return "pipelineTasks" in root.entries or isinstance(root.get("pipeline"), ListNode)


def _has_pistage_tasks(root: MapNode) -> bool:
    """Return whether the top-level key `tasks` has its Pistage meaning: a mapping of tasks by name.

    In other tools' files it is a list, or a GitLab job that happens to be named `tasks`.
    """
    tasks = root.get("tasks")
    if not isinstance(tasks, MapNode):
        return False
    for key in _OF_GITLAB_JOB:
        value = tasks.get(key)
        items = value.items if isinstance(value, ListNode) else (value,)
        if any(isinstance(item, ScalarNode) for item in items):  # as in `tasks: {script: make}`, a GitLab job
            return False
    return True


def _tool_with(key: str, root: MapNode) -> OtherTool | None:
    """Identify a tool by the keys of the jobs or steps under `key`. Return None if there are none to port."""
    work = root.entries[key]
    items = _children_of(work)
    job_keys = {name for item in items if isinstance(item, MapNode) for name in item.entries}
    if key == "jobs" and ("on" in root.entries or "runs-on" in job_keys):
        return OtherTool.GITHUB
    has_woodpecker_keys = bool(job_keys & {"commands", "image"})
    has_pistage_keys = bool(job_keys & {"run", "dep"})
    if key in {"steps", "pipeline"} and has_woodpecker_keys and not has_pistage_keys:
        return OtherTool.WOODPECKER
    if key == "steps" and job_keys & {"command", "depends", "executor"}:
        return OtherTool.DAGU
    if not items or (key == "pipeline" and not job_keys):  # `pipeline` counts only if it holds steps with keys
        return None
    return OtherTool.UNKNOWN


def _children_of(node: Node) -> tuple[Node, ...]:
    if isinstance(node, MapNode):
        return tuple(node.entries.values())
    return node.items if isinstance(node, ListNode) else ()


def work_key_of(root: MapNode) -> str | None:
    """Return the key under which another tool's file lists its jobs or steps, or None."""
    return next((key for key in WORK_KEYS if isinstance(root.get(key), ListNode | MapNode)), None)


def jobs_at_the_top(root: MapNode) -> MapNode | None:
    """Return the jobs of a GitLab CI file, which are top-level keys alongside the settings, or None if there are none.

    The result includes job templates, whose names start with a dot.
    """
    jobs = {}
    for key, node in root.entries.items():
        may_name_job = key not in GITLAB_SETTINGS and not re.match(NOTE, key)  # `NOTE` matches `x-…` and `$schema`
        if may_name_job and isinstance(node, MapNode):
            jobs[key] = node
    has_gitlab_job = any(map(_is_gitlab_job, jobs.values()))
    has_gitlab_settings = bool(root.entries.keys() & {"include", "stages"}) and work_key_of(root) is None
    is_gitlab = has_gitlab_job or (bool(jobs) and has_gitlab_settings)
    if not is_gitlab:
        return None
    return MapNode(entries={**jobs}, keys={key: root.keys[key] for key in jobs}, line=root.line)


def _is_gitlab_job(node: MapNode) -> bool:
    """Return whether a mapping has `script`, `trigger` or `extends` with a string or a list as its value.

    A mapping as the value proves nothing, because in a Pistage file it may be a task that is named `script`.
    """
    values = (node.get(key) for key in _OF_GITLAB_JOB)
    return any(value is not None and not isinstance(value, MapNode) for value in values)


_OF_COMPOSE: Final = frozenset({"services", "volumes", "networks", "version", "name", "configs", "secrets"})


def note_resource(root: MapNode, report: DocumentReport) -> bool:
    """Report an error if the file is a Docker Compose file or a Kubernetes resource instead of a pipeline.

    Return whether the error was reported. An Argo workflow, for example, is a Kubernetes resource.
    """
    services = root.get("services")
    if isinstance(services, MapNode) and root.entries.keys() <= _OF_COMPOSE:
        hint = "services only run while a task's steps do: add 'run: …' with the commands to run"
        report.error(root.keys["services"], "no-dialect", "this is a Compose file, not a pipeline file", hint)
        return True
    if "apiVersion" not in root.entries or "kind" not in root.entries:
        return False
    kind = shortened(getattr(root.entries["kind"], "text", ""), 40)
    hint = "write tasks: {test: {image: …, needs: …, run: …}}, with a task for each template or task"
    report.error(root.keys["kind"], "no-dialect", f"this is a Kubernetes resource ({kind}), not a pipeline file", hint)
    return True
