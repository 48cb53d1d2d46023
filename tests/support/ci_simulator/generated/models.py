"""Models of generated pipelines, and the files that define them."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from tests.support.ci_simulator.contents import Contents, FileModel, TaskModel

MODES = ("quick", "strict")
ACTION = "lib/tool.yaml"
CALLED = "all/"  # precedes the names of tasks that are in a called file
TEST_PREFIX = "test_"
CONDITIONS = {
    "push": ".git.event == 'push'",
    "pull request": ".git.event == 'pull_request'",
    "main": ".git.branch == 'main'",
    "push to main": ".git.event == 'push' and .git.branch == 'main'",
    "strict": ".mode == 'strict'",
    "not strict": ".mode != 'strict'",
}
#: The conditions of the tasks that deploy and retire previews, by their key.
PREVIEW_CONDITIONS = {
    "deploys": ".git.event == 'pull_request' and not .git.pull_request.is_fork",
    "retires": ".git.event == 'pull_request_closed'",
}
DEFAULT_OUTPUTS = {"stamp": "", "found": "no", "shards": []}
_OUTPUTS = {"stamp": {"default": ""}, "found": {"default": "no"}, "shards": {"type": "list", "default": []}}

Document = dict[str, Any]

RUNNER = 'cat "$PISTAGE_SPLIT" | xargs pytest '  # precedes the words of a step that runs test files


@dataclass(frozen=True)
class GeneratedStep:
    """A step that runs `command`, or that passes it to the repository's action with `dep`."""

    command: str = "check"
    when: str = ""
    may_fail: bool = False
    has_cache: bool = False
    calls_action: bool = False


@dataclass(frozen=True)
class GeneratedTask(TaskModel):
    """A task whose steps read the directories in `reads`. The fields that end in `_of` name earlier tasks."""

    steps: tuple[GeneratedStep, ...] = (GeneratedStep(),)
    options: tuple[str, ...] = ()  # options of each command
    image: str = ""
    pull: str = ""
    flag: str = ""
    has_day: bool = False  # it gets the date from a template
    has_checkout: bool = True
    reuse: str = ""  # "paths" or "commit"
    has_artifact: bool = False
    has_outputs: bool = False
    values: tuple[str, ...] = ()  # of a static matrix
    max_parallel: int = 0
    fails_fast: bool = False
    may_fail: bool = False
    retries: int | None = None
    waits_for: tuple[str, ...] = ()
    artifacts_of: tuple[str, ...] = ()
    stamp_of: str = ""  # an output in a variable
    found_of: str = ""  # an output in its condition
    shards_of: str = ""  # an output as its matrix
    split_jobs: int = 0  # its first step also runs the test files in `reads`
    reruns_failed: bool = False
    has_reports: bool = False
    preview: str = ""  # the key with which it names the preview of its pull request: "deploys" or "retires"

    @property
    def all_needs(self) -> list[str]:
        return sorted({*self.waits_for, *self.artifacts_of, self.stamp_of, self.found_of, self.shards_of} - {""})

    @property
    def is_matrix(self) -> bool:
        return bool(self.values or self.shards_of)

    @property
    def lock(self) -> str:
        """Return the concurrency group of the task, whose limit is 1, or ""."""
        return "database" if self.may_fail and self.flag else ""

    @property
    def has_docker(self) -> bool:
        return self.image == "debian" and not self.reuse

    @property
    def has_job_files(self) -> bool:
        """Return whether each matrix job also reads a directory that is named after its value."""
        return (
            bool(self.values and self.reads and self.flag)
            and self.has_checkout
            and not (self.found_of or self.deploys or self.preview)
        )

    def directories_of(self, value: str) -> list[str]:
        return [*self.reads, *[f"job{value}"] * self.has_job_files]

    def is_build(self, step: GeneratedStep) -> bool:
        """Return whether a step is written as `build`, whose arguments then carry its command and its stamp."""
        return (
            self.flag == "b" and step.command == "publish" and not (self.reuse or step.has_cache or step.calls_action)
        )

    def is_publish(self, step: GeneratedStep) -> bool:
        """Return whether a step is written as `publish`, whose image then carries its command."""
        is_plain = not (self.reuse or step.has_cache or step.calls_action or self.is_build(step))
        return is_plain and bool(self.flag) and step != self.steps[0]

    def arguments_of(self, step: GeneratedStep) -> str:
        return " ".join(
            (step.command, *self.options, *["--own"] * self.has_job_files, *(self.reads if self.has_checkout else ()))
        )

    def written(self) -> Document:
        conditions = [
            PREVIEW_CONDITIONS.get(self.preview) or CONDITIONS.get(self.when, self.when),
            self.found_of and f".needs.{self.found_of}.outputs.found == 'yes'",
        ]
        env = {
            "FLAG": self.flag,
            "DAY": self.has_day and "{{ .schedule.date }}",
            "STAMP": self.stamp_of and _output(self.stamp_of, "stamp"),
        }
        paths = self.directories_of("{{ .matrix.n }}")
        parameters = {"parameters": ["mode"] * ("--mode" in self.options)} if self.flag == "a" else {}
        keys: Document = {
            "needs": self.all_needs,
            "when": " and ".join(filter(None, conditions)),
            "image": self.image,
            "pull": self.pull,
            "docker": self.has_docker,
            "tools": self.image == "debian" and {"node": 22, "jq": "1.8" if self.flag else "*"},
            "env": _present(env),
            "paths": self.has_paths and paths,
            "reuse": {"paths": paths} | parameters if self.reuse == "paths" else bool(self.reuse),
            "artifacts": self.has_artifact and {"out": {"paths": "out", "touch": False} if self.has_reports else "out"},
            "files": {f"{one}/": f"{one}.out" for one in self.artifacts_of},
            "outputs": self.has_outputs and _OUTPUTS,
            "matrix": self.is_matrix and {"n": list(self.values) or _output(self.shards_of, "shards")},
            "max_parallel": self.max_parallel,
            "concurrency": self.lock,
            "fail_fast": self.fails_fast,
            "may_fail": self.may_fail,
            "deploys": self.deploys,
            "approve": self.is_gated,
            "wait": self.flag == "b" and not (self.reuse or self.deploys or self.preview) and "0s",
            "steps": [self._written_step(step) for step in self.steps],
        }
        if self.preview:
            keys[self.preview] = "review/{{ .git.pull_request.branch }}"
        if self.split_jobs:
            files = [f"{part}/{TEST_PREFIX}*" for part in self.reads]
            keys["split"] = {
                "files": files,
                "jobs": self.split_jobs,
                "retry": "failed" if self.reruns_failed else "all",
            }
            keys["steps"][0]["run"] = f"{RUNNER}{keys['steps'][0]['run']}"
        keys["reports"] = self.has_reports and {"junit": "junit.xml", "strict": self.is_matrix}
        retry = {} if self.retries is None else {"retry": self.retries}
        return _present(keys) | retry | ({} if self.has_checkout else {"checkout": False})

    def _written_step(self, step: GeneratedStep) -> Document:
        words = self.arguments_of(step)
        cache = {"paths": ["cache"], "key": "tools-{{ .matrix.n }}" if self.is_matrix else "tools-"}
        cache |= {"files": ["lock"], "fallback": False} if self.has_reports else {}
        has_variants = self.values and sum(self.name.encode()) % 2  # about half of the static matrices
        script = words + "{{ '' if .matrix.n else ' without a value' }}" * bool(has_variants)
        work = {"dep": f"./{ACTION}", "with": {"words": script}} if step.calls_action else {"run": script}
        if self.is_build(step):
            stamp = self.stamp_of and _output(self.stamp_of, "stamp")
            work = {"build": {"args": {"WORDS": words, "STAMP": stamp}}}
        elif self.is_publish(step):
            work = {"publish": {"image": words, "tags": f"shop:x{self.stamp_of and _output(self.stamp_of, 'stamp')}"}}
        when = CONDITIONS.get(step.when, step.when)
        return work | _present({"when": when, "may_fail": step.may_fail, "cache": step.has_cache and cache})


@dataclass(frozen=True)
class GeneratedPipeline(FileModel):
    """A repository's pipeline, or with `follows` a registered one. `tasks` are in topological order."""

    tasks: tuple[GeneratedTask, ...]
    follows: str = ""  # the state of the runs that it follows
    scheduled_mode: str = ""  # without one, it has no schedule
    group: str = ""  # the `concurrency` group
    overflow: str = "queue"
    is_reversed: bool = False  # the file lists the tasks in reverse order

    def task_of(self, job: str) -> GeneratedTask:
        """Return a task by its name, or by that of one of its matrix jobs."""
        return next(one for one in self.tasks if one.name == job.partition(":")[0])

    def is_behind_gate(self, name: str) -> bool:
        task = self.task_of(name)
        return bool(task.is_gated and task.deploys) or any(map(self.is_behind_gate, task.all_needs))

    def upstream_of(self, name: str) -> set[str]:
        """Return the tasks that a task needs, directly or indirectly."""
        return {one for need in self.task_of(name).all_needs for one in (need, *self.upstream_of(need))}

    def tests_of(self, deployment: str) -> set[str]:
        """Return the tasks that test a deployment.

        These need it without another deployment in between. Cleanup that also follows a later deployment is no test.
        """
        found = {deployment}
        for task in self.tasks:
            if not task.deploys and not found.isdisjoint(task.all_needs):
                found.add(task.name)
        later = {one.name for one in self.tasks if one.deploys and deployment in self.upstream_of(one.name)}
        cleanup = (one.name for one in self.tasks if one.when in {"always", "failure"})
        return found - {deployment, *(name for name in cleanup if later & self.upstream_of(name))}

    def document(self) -> Document:
        paths = self.has_paths and sorted({part for task in self.tasks for part in task.directories_of("*")})
        events = {"push": self.push, "pull_request": self.pull_request, "tag": True, "manual": True, "paths": paths}
        events["pull_request_closed"] = any(task.preview for task in self.tasks)
        tasks = self.tasks[::-1] if self.is_reversed else self.tasks
        keys = {
            "name": self.stem,
            "on": not self.follows and _present(events),
            "after": self.follows and {"pipeline": "shop/app/ci", "state": self.follows},
            "schedule": self.scheduled_mode and {"cron": "0 3 * * *", "with": {"mode": self.scheduled_mode}},
            "concurrency": self.group and {"group": self.group, "overflow": self.overflow},
            "inputs": {"mode": {"options": list(MODES), "default": "quick"}},
            "image": "alpine",
            "tasks": {task.name: task.written() for task in tasks},
        }
        return _present(keys)

    def written(self) -> str:
        return self._text

    @cached_property
    def _text(self) -> str:
        call = {"all": {"call": "./lib/all.yaml", "with": {"mode": "{{ .mode }}"}}}
        return json.dumps(self.document() | ({"tasks": call} if self.called_files else {}))

    @cached_property
    def called_files(self) -> dict[str, str]:
        if not self.tasks[0].name.startswith(CALLED):
            return {}
        text = json.dumps({key: self.document()[key] for key in ("inputs", "image", "tasks")})
        # The directories in `files` keep the prefix.
        return {".pistage/lib/all.yaml": re.sub(rf"{CALLED}(?!\w/)", "", text).replace("./lib/", "./")}


@dataclass(frozen=True)
class GeneratedContents(Contents):
    """A commit with one pipeline and one action. The action appends `tool` to the command that it receives."""

    files: tuple[GeneratedPipeline, ...]
    tool: str = "--tool-1"
    tests: tuple[tuple[str, str], ...] = ()  # paths and contents of test files

    def tests_in(self, part: str) -> dict[str, str]:
        return {path: text for path, text in self.tests if path.startswith(f"{part}/")}

    def texts(self) -> dict[str, str]:
        return self._texts

    @cached_property
    def _texts(self) -> dict[str, str]:
        of_jobs = {f"job{value}/code": version for value, version in enumerate(self.parts, 1)}
        return (
            super().texts()
            | self.files[0].called_files
            | of_jobs
            | dict(self.tests)
            | {f".pistage/{ACTION}": json.dumps(action_document(self.tool))}
        )


def action_document(tool: str) -> Document:
    """Return the repository's action. It has effects if its command is `publish`."""
    return {"with": {"words": "check"}, "effects": "'publish' in .words", "run": f"{{{{ .words | raw }}}} {tool}"}


def _output(task: str, name: str) -> str:
    return f"{{{{ .needs.{task}.outputs.{name} }}}}"


def _present(keys: Document) -> Document:
    return {key: value for key, value in keys.items() if value}
