"""Generates pipelines that call each other, and predicts their results by running each called pipeline on its own."""

import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

ITEMS = ["a", "b"]


def digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()


@dataclass
class ModelTask:
    name: str
    needs: list[ModelTask]
    when: str  # a keyword, "planned off", or "late off"
    may_fail: bool
    matrix: str  # "", "written" or "late"
    max_parallel: int
    callee: list[ModelTask] | None

    @property
    def export(self) -> str:
        """Return the name of the output and the artifact that dependents read."""
        return self.callee[-1].export if self.callee else self.name


def generated_tasks(rng: Random, depth: int = 2, *, is_in_late_item: bool = False) -> list[ModelTask]:
    """Return a pipeline. Its first task never fails, and lists the items."""
    tasks = [ModelTask("list", [], "success", False, "", 0, None)]
    for _ in range(rng.randint(2, 4)):
        is_call = depth > 0 and rng.random() < 0.45
        matrix = rng.choice(["", "", "written", "written" if is_call and is_in_late_item else "late"])
        needs = [one for one in tasks[1:] if rng.random() < 0.6]
        when = rng.choice(["success"] * 6 + ["planned off", "late off"] + ["always", "failure"] * bool(needs))
        needs += tasks[:1] * (matrix == "late" or when == "late off")
        callee = is_call and generated_tasks(rng, depth - 1, is_in_late_item=is_in_late_item or matrix == "late")
        name = f"t{rng.getrandbits(24):x}"
        tasks.append(ModelTask(name, needs, when, rng.random() < 0.15, matrix, rng.randint(1, 2), callee or None))
    return tasks


def documents_of(name: str, tasks: list[ModelTask]) -> dict[str, str]:
    """Return the text of a pipeline and of all that it calls, by name."""
    found, written = {}, {}
    for task in tasks:
        read = (f"{{{{ .needs.{one.name}.state }}}}" + _output_template(one) for one in task.needs)
        seen = "{{ .given }}" + "{{ .matrix.n }}" * bool(task.matrix) + "".join(read)
        when = {"planned off": False, "late off": ".needs.list.outputs.list == ''"}.get(task.when, task.when)
        own: dict[str, Any] = {"needs": [one.name for one in task.needs], "when": when, "may_fail": task.may_fail}
        own["files"] = {one.name + task.name: f"{one.name}.{one.export}" for one in task.needs}
        if task.matrix:
            items = ITEMS if task.matrix == "written" else "{{ .needs.list.outputs.all }}"
            own |= {"matrix": {"n": items}, "max_parallel": task.max_parallel}
        if task.callee:
            own |= {"call": task.name, "with": {"given": seen}}
            found |= documents_of(task.name, task.callee)
        else:
            outputs = {task.name: {}, "all": {"type": "list"}}
            artifacts = {task.name: {"paths": "file", "missing": "ignore"}}  # dependents run after a skip too
            own |= {"run": "work", "env": {"SEEN": seen}, "outputs": outputs, "artifacts": artifacts}
        written[task.name] = own
    document = {"name": name, "image": "i", "retry": {"limit": 9, "on": ["lost"]}, "with": {"given": "-"}}
    return found | {name: json.dumps(document | {"tasks": written})}


def _is_single(task: ModelTask) -> bool:
    return not task.matrix and (not task.callee or _is_single(task.callee[-1]))


def _output_template(task: ModelTask) -> str:
    return f"{{{{ .needs.{task.name}.outputs.{task.export} | default('') }}}}" * _is_single(task)


@dataclass
class Outcome:
    state: str = "skipped"
    blocks: bool = False  # dependents with `when: success` are skipped
    has_failed: bool = False  # dependents with `when: failure` run
    results: dict[str, str] = field(default_factory=dict)  # of the exported task, by subdirectory


class CallModel:
    """`results` maps each task that runs to a digest of all that it receives, or to None if it fails."""

    def __init__(self, tasks: list[ModelTask], fails: Callable[[str], bool]) -> None:
        self.results: dict[str, str | None] = {}
        self._fails = fails
        self.state = self._pipeline(tasks, "", "-", {}).state

    def _pipeline(self, tasks: list[ModelTask], prefix: str, given: str, files: dict[str, str]) -> Outcome:
        ended: dict[str, Outcome] = {}
        for task in tasks:
            ended[task.name] = self._task(task, prefix + task.name, given, files, ended)
        has_failed = any(ended[one.name].state == "failed" and not one.may_fail for one in tasks)
        return Outcome("failed" if has_failed else "succeeded", results=ended[tasks[-1].name].results)

    def _task(self, task: ModelTask, name: str, given: str, files: dict[str, str], ended: dict) -> Outcome:
        before = [ended[one.name] for one in task.needs]
        blocks, has_failed = any(one.blocks for one in before), any(one.has_failed for one in before)
        if task.when.endswith("off"):
            return Outcome(blocks=blocks, has_failed=has_failed)
        if not {"success": not blocks, "failure": has_failed, "always": True}[task.when]:
            return Outcome(blocks=True, has_failed=has_failed)
        pairs = list(zip(task.needs, before, strict=True))
        read = "".join(it.state + it.results.get("", "") for _, it in pairs)
        files = files | {one.name + task.name + at: text for one, it in pairs for at, text in it.results.items()}
        jobs = {
            item and f"/{item}": self._job(task, name + (item and f":{item}"), given + item + read, files)
            for item in (ITEMS if task.matrix else [""])
        }
        results = {top + at: text for top, job in jobs.items() for at, text in job.results.items()}
        if any(job.state == "failed" for job in jobs.values()):
            return Outcome("failed", not task.may_fail, not task.may_fail, results)
        return Outcome("succeeded", results=results)

    def _job(self, task: ModelTask, name: str, seen: str, files: dict[str, str]) -> Outcome:
        if task.callee:
            return self._pipeline(task.callee, f"{name}/", seen, files)
        result = self.results[name] = None if self._fails(name) else digest(name, seen, sorted(files.items()))
        return Outcome("succeeded", results={"": result}) if result else Outcome("failed")
