"""The pipelines to compare, rewritten so that they need only `busybox` and no network."""

from __future__ import annotations

import json
from base64 import b64encode
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

import yaml

from tests.support.ci_simulator.generated import generator
from tests.support.ci_simulator.generated.models import ACTION, GeneratedContents, action_document
from tests.support.git.watched import FILE
from tests.support.manual_examples import Example

Document = dict[str, Any]

SECRETS = ("deploy-key", "preview-token")
_PROGRAMS = "check publish git go go-junit-report gotestsum ls make mvn npm npx pip pytest python"
#: Each step installs the stand-ins itself, because a task with `reuse` or without a checkout lacks the tree's files.
_STAND_IN = b64encode(Path(__file__).with_name("stand_in.sh").read_bytes()).decode()
_INSTALL = f"""mkdir -p /tmp/stand-ins; echo {_STAND_IN} | base64 -d >/tmp/stand-ins/any; chmod +x /tmp/stand-ins/any
for name in {_PROGRAMS}; do ln -sf any /tmp/stand-ins/$name; done
export PATH=/tmp/stand-ins:$PATH
"""
#: A task with one of these keys needs a registry, a cloud account or a provider's API, so it is left out.
_EXTERNAL_KEYS = {"build", "publish", "services", "id_tokens", "provider_token", "settings", "dep"}
#: These keys need a network, a person or another image, or they make the result depend on timing.
_DROPPED_KEYS = {"image", "pull", "tools", "docker", "shell", "approve", "schedule", "fail_fast"}
#: A remote run skips the tasks that have one of these keys.
_RESTRICTED_KEYS = {"deploys", "retires", "secrets"}
_FILES_OF_EXAMPLES = (
    *("go.mod", "go.sum", "package.json", "package-lock.json", "pom.xml", "pyproject.toml", "VERSION", "week.txt"),
    *("api/a_test.go", "web/b_test.go", "packages/api/package.json", "packages/web/package.json", "db/schema.sql"),
    *("src/a.test.js", "src/b.test.js", "tests/test_a.py", "tests/unit/test_b.py", "art/logo.txt"),
)


@dataclass(frozen=True)
class Case:
    """The files that the default branch has, those that a developer writes, and the event to compare."""

    base: dict[str, str]
    edited: dict[str, str]
    event: str = "push:main"
    has_history: bool = False  # a colleague's commit follows that of `base`

    @property
    def is_warm(self) -> bool:
        """Return whether the default branch has a pipeline, which leaves caches and results."""
        return FILE in self.base

    @property
    def restricted_tasks(self) -> set[str]:
        return {name for name, task in self._tasks.items() if _has_key(task, _RESTRICTED_KEYS)}

    def downstream_of(self, names: set[str]) -> set[str]:
        """Return these tasks, and all that need them."""
        return _with_dependents(self._tasks, names)

    @property
    def _tasks(self) -> Document:
        return json.loads(self.edited[FILE]).get("tasks", {})


def case_of_example(example: Example) -> Case | None:
    """Return the case for a repository's pipeline in the manual, or None if all its tasks need external services."""
    text = example.text.replace("$PISTAGE_RUN_URL", "$PISTAGE_GIT_BRANCH")  # each run has its own URL
    document = {"on" if key is True else key: value for key, value in yaml.safe_load(text).items()}
    if "tasks" in document:
        tasks = document["tasks"]
        external = _with_dependents(tasks, {name for name in tasks if _has_key(tasks[name], _EXTERNAL_KEYS)})
        document["tasks"] = {name: task for name, task in tasks.items() if name not in external}
    if document.get("tasks") == {} or _has_key(document, _EXTERNAL_KEYS):
        return None
    events = [document["on"]] if isinstance(document["on"], str) else document["on"]
    event = next(one for one in ("push:main", "tag:v1.0", "pull_request") if one.partition(":")[0] in events)
    scripts = {f"{name}.sh": '#!/bin/sh\nexec check "$0" "$@"\n' for name in ("build", "deploy", "smoke", "release")}
    scripts["preview.sh"] = '#!/bin/sh\nexec check "$1"\n'  # a simulated pull request has no number
    edited = dict.fromkeys(_FILES_OF_EXAMPLES, "edited\n") | scripts | {FILE: _runnable(document)}
    return Case(dict.fromkeys(_FILES_OF_EXAMPLES, "first\n"), edited, event)


def case_of_git_commands() -> Case:
    """Return a pull request whose tasks ask Git about the commit, and one of which needs files that are not edited."""
    changed = "git diff --name-status --no-renames"
    scripts = {
        "branch": f'{changed} "origin/$PISTAGE_GIT_DEFAULT_BRANCH...HEAD"',
        "base": f'{changed} "{{{{ .git.pull_request.base_commit }}}}" "$PISTAGE_GIT_COMMIT"',
        "clean": 'git status --porcelain; test "$(git rev-parse HEAD)" = "{{ .git.commit }}"; echo clean',
        "archive": "git archive HEAD api/staged web/plain | tar -xO",
    }
    tasks: Document = {name: {"checkout": {"depth": 0}, "run": script} for name, script in scripts.items()}
    tasks["shallow"] = {"run": "git log --format=%T; cat web/plain web/link"}
    tasks["reused"] = {"reuse": {"paths": ["web"]}, "run": "cat web/plain"}
    document = {"on": {"pull_request": "main"}, "image": "busybox", "retry": 0, "tasks": tasks}
    return Case({}, {FILE: json.dumps(document)}, "pull_request", has_history=True)


def generated_case(seed: int) -> Case:
    """Return the case of a seed.

    With an even seed, the default branch has run the pipeline before. Otherwise the file is new, and may use `split`.
    """
    rng = Random(seed)
    has_splits = seed % 4 == 3
    first = generator.generate_splitting_contents(rng) if has_splits else generator.generate_contents(rng)
    edit = generator.edit_splitting_contents if has_splits else generator.edit_contents
    edited = edit(edit(first, rng), rng)
    base = _files_of(first)
    if seed % 2 == 1:
        del base[FILE]
    return Case(base, _files_of(edited))


def _files_of(contents: GeneratedContents) -> dict[str, str]:
    pipeline = contents.files[0]
    tasks = [replace(one, has_day=False, retries=0) for one in pipeline.tasks]
    document = replace(pipeline, tasks=tuple(tasks), has_paths=False).document()
    for task in document["tasks"].values():
        task["steps"] = [{"run": "publish"} if _has_key(one, {"build", "publish"}) else one for one in task["steps"]]
        if "outputs" in task:
            task["env"] = task.get("env", {}) | {"HAS_OUTPUTS": "yes"}
    action = _with_stand_ins(action_document(contents.tool))
    return contents.texts() | {FILE: _runnable(document), f".pistage/{ACTION}": json.dumps(action)}


def _runnable(document: Document) -> str:
    settings = {"image": "busybox", "retry": 0}
    return json.dumps(_with_stand_ins(document) | settings)


def _with_stand_ins(node: Any) -> Any:
    if isinstance(node, list):
        return [_with_stand_ins(item) for item in node]
    if not isinstance(node, dict):
        return node
    kept = {key: value for key, value in node.items() if key not in _DROPPED_KEYS}
    for key in kept.keys() & {"steps"}:
        kept[key] = _with_stand_ins(kept[key])
    if "tasks" in kept:
        kept["tasks"] = {name: _with_stand_ins(task) for name, task in kept["tasks"].items()}
    if "run" in kept:
        kept["run"] = _INSTALL + kept["run"]
    return kept


def _has_key(task: Any, keys: set[str]) -> bool:
    """Return whether a task or one of its steps has one of these keys."""
    if isinstance(task, list):
        return any(_has_key(step, keys) for step in task)
    return not keys.isdisjoint(task) or _has_key(task.get("steps", []), keys)


def _with_dependents(tasks: Document, names: set[str]) -> set[str]:
    found = set(names)
    for _ in tasks:  # a file can list a task before those that it needs
        found |= {name for name, task in tasks.items() if not found.isdisjoint(_needs_of(task))}
    return found


def _needs_of(task: Any) -> list[str]:
    needs = task.get("needs", []) if isinstance(task, dict) else []
    return [needs] if isinstance(needs, str) else needs
