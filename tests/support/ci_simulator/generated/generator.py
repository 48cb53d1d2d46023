"""Generates random valid pipelines, and random edits of commits and pipelines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields, replace
from random import Random

from tests.support.ci_simulator.contents import PARTS, TaskModel
from tests.support.ci_simulator.generated.models import (
    CONDITIONS,
    MODES,
    PREVIEW_CONDITIONS,
    TEST_PREFIX,
    GeneratedContents,
    GeneratedPipeline,
    GeneratedStep,
    GeneratedTask,
)
from tests.support.ci_simulator.generated.program import VERSIONS

ENVIRONMENTS = ("staging", "production")
_NAMES = tuple("abcdef")
_INHERITED = {one.name for one in fields(TaskModel)} - {"reads", "has_paths", "when", "deploys", "is_gated"} | {
    "preview"
}
_EDITED = [one.name for one in fields(GeneratedTask) if one.name not in _INHERITED]
_EDITED_SETTINGS = ("scheduled_mode", "group", "overflow", "is_reversed", "has_paths")


def generate_contents(rng: Random) -> GeneratedContents:
    """Generate the first commit of a repository."""
    return GeneratedContents((VERSIONS[0],) * len(PARTS), (_pipeline(rng, "ci", rng.randint(3, 5)),))


def generate_releasing_contents(rng: Random) -> GeneratedContents:
    """Generate a first commit whose pipeline builds, deploys to staging, tests, deploys to production and tests."""
    roles = ["", "staging", *[""] * rng.randint(1, 2), "production", *[""] * rng.randint(0, 1)]
    tasks: list[GeneratedTask] = []
    for name, deploys in zip(_NAMES, roles, strict=False):
        task = _task(rng, name, [one.name for one in tasks])
        when = rng.choice(("main", "main", "push to main")) if deploys else task.when if rng.random() < 0.3 else ""
        task = replace(task, when=when, deploys=deploys, is_gated=bool(tasks) and rng.random() < 0.2)
        task = replace(task, steps=tuple(replace(step, command="check") for step in task.steps))
        if not tasks:
            task = replace(task, when="", has_artifact=True)
        elif deploys:
            task = replace(task, artifacts_of=("a",) * (rng.random() < 0.75), has_checkout=rng.random() < 0.5)
        tasks.append(replace(task, waits_for=tuple(one.name for one in tasks[-1:])))
    return GeneratedContents((VERSIONS[0],) * len(PARTS), (_with_tasks(_pipeline(rng, "ci", 0), tasks),))


def edit_releasing_contents(contents: GeneratedContents, rng: Random) -> GeneratedContents:
    """Edit a commit like `edit_contents`, but keep its deployments."""
    while True:
        edited = edit_contents(contents, rng)
        if {task.deploys for task in edited.files[0].tasks} >= set(ENVIRONMENTS):
            return edited


def generate_previewing_contents(rng: Random) -> GeneratedContents:
    """Generate a first commit whose pipeline also deploys a preview of each pull request, and retires it."""
    contents = generate_contents(rng)
    return replace(contents, files=(with_previews(contents.files[0], rng),))


def edit_previewing_contents(contents: GeneratedContents, rng: Random) -> GeneratedContents:
    """Edit a commit like `edit_contents`. If that changes its other tasks, generate new tasks for previews."""
    pipeline = contents.files[0]
    bare = replace(pipeline, tasks=tuple(task for task in pipeline.tasks if not task.preview))
    edited = edit_contents(replace(contents, files=(bare,)), rng)
    return replace(edited, files=(pipeline if edited.files[0] == bare else with_previews(edited.files[0], rng),))


def with_previews(pipeline: GeneratedPipeline, rng: Random) -> GeneratedPipeline:
    """Add a task that deploys a preview, and one that retires it."""
    names = [task.name for task in pipeline.tasks]
    tasks = [
        replace(_task(rng, key, names * (rng.random() < 0.5)), preview=key, when="", deploys="", reuse="")
        for key in PREVIEW_CONDITIONS
    ]
    tasks = [replace(task, has_reports=rng.random() < 0.3, found_of="") for task in tasks]
    return _with_tasks(replace(pipeline, push="main"), [*pipeline.tasks, *tasks])


def generate_splitting_contents(rng: Random) -> GeneratedContents:
    """Generate a first commit with test files, in which most tasks have `split`."""
    contents = generate_contents(rng)
    tests = [(f"{part}/{TEST_PREFIX}{at}.py", "passes") for part in PARTS for at in range(rng.randint(3, 5))]
    return replace(contents, files=(with_splits(contents.files[0], rng),), tests=tuple(tests))


def edit_splitting_contents(contents: GeneratedContents, rng: Random) -> GeneratedContents:
    """Add, rename, remove or change a test file, or make another edit. Failing tests are fixed soon."""
    chance, tests = rng.random(), dict(contents.tests)
    if chance < 0.07:
        return replace(contents, files=(with_splits(contents.files[0], rng),))
    if chance < 0.2:  # the same inputs get another partition
        tasks = [replace(one, split_jobs=one.split_jobs and one.split_jobs % 2 + 1) for one in contents.files[0].tasks]
        return replace(contents, files=(_with_tasks(contents.files[0], tasks),))
    if chance < 0.45:
        return edit_contents(contents, rng)
    part = min(rng.sample(PARTS, 2), key=lambda one: len(contents.tests_in(one)))
    new = f"{part}/{TEST_PREFIX}{rng.randrange(8)}.py"
    old = rng.choice([path for path in tests if tests[path] == "fails"] or list(tests) or [new])
    if chance < 0.8:
        tests[new if chance < 0.6 else old] = rng.choice(("passes", "passes", "passes slowly", "fails"))
    elif chance < 0.9:
        tests[new] = tests.pop(old, "passes")
    elif chance < 0.98:
        tests.pop(old, None)
    else:
        tests = {path: text for path, text in tests.items() if path not in contents.tests_in(part)}
    return replace(contents, tests=tuple(sorted(tests.items())))


def with_splits(pipeline: GeneratedPipeline, rng: Random) -> GeneratedPipeline:
    """Choose `split` and `reports` for each task."""
    tasks = [
        replace(
            task,
            split_jobs=rng.choice((0, 0, 1, 1, 2, 2, 2, 4)),
            reruns_failed=rng.random() < 0.85,
            has_reports=rng.random() < 0.9,
            retries=rng.choice((None, 1, 2, 2)),
        )
        for task in pipeline.tasks
    ]
    return _with_tasks(pipeline, tasks)


def generate_follower(rng: Random) -> GeneratedPipeline:
    """Generate a registered pipeline that runs after the repository's."""
    return _pipeline(rng, "follower", rng.randint(1, 2), follows=rng.choice(("succeeded", "ended")))


def edit_contents(contents: GeneratedContents, rng: Random) -> GeneratedContents:
    """Change the README, a source file, the action or the pipeline. Broken source files are fixed soon."""
    chance = rng.random()
    broken = [at for at, version in enumerate(contents.parts) if version in {"bad", "flawed"}]
    if chance < 0.2:
        return replace(contents, readme=contents.readme + 1)
    if chance < 0.7:
        at = rng.choice(broken or range(len(PARTS)))
        return replace(contents, parts=(*contents.parts[:at], rng.choice(VERSIONS), *contents.parts[at + 1 :]))
    if chance < 0.74:
        return replace(contents, tool=rng.choice(("--tool-1", "--tool-2")))
    return replace(contents, files=(edit_pipeline(contents.files[0], rng),))


def edit_pipeline(pipeline: GeneratedPipeline, rng: Random) -> GeneratedPipeline:
    """Change a setting, add or remove a task, or replace some keys of one task."""
    chance, tasks = rng.random(), list(pipeline.tasks)
    names, at = [task.name for task in tasks], rng.randrange(len(tasks))
    if chance < 0.15:
        setting = rng.choice(_EDITED_SETTINGS)
        return replace(pipeline, **{setting: getattr(_pipeline(rng, "", 0, follows=pipeline.follows), setting)})
    if chance < 0.25 and (unused := [name for name in _NAMES if name not in names]):
        tasks.insert(at + 1, _task(rng, unused[0], names[: at + 1]))
    elif chance < 0.35 and len(tasks) > 2:
        del tasks[at]
    else:
        other = _task(rng, names[at], names[:at])
        different = [name for name in _EDITED if getattr(other, name) != getattr(tasks[at], name)]
        changed = rng.sample(different, min(len(different), rng.randint(1, 2)))
        tasks[at] = replace(tasks[at], **{name: getattr(other, name) for name in changed})
    return _with_tasks(pipeline, tasks)


def _pipeline(rng: Random, name: str, size: int, *, follows: str = "") -> GeneratedPipeline:
    pipeline = GeneratedPipeline(
        name,
        (),
        push=rng.choice(("**", "main")),
        has_paths=rng.random() < 0.1,
        follows=follows,
        scheduled_mode="" if follows else rng.choice(("", *MODES, *MODES)),
        group=rng.choice(("", "", name, name if follows else "{{ .git.ref }}")),
        overflow=rng.choice(("queue", "queue", "cancel-old")),
        is_reversed=rng.random() < 0.3,
    )
    return _with_tasks(pipeline, [_task(rng, _NAMES[at], _NAMES[:at]) for at in range(size)])


def _task(rng: Random, name: str, earlier: Sequence[str]) -> GeneratedTask:
    """Choose each key independently. `_made_valid` then removes what cannot be combined."""

    def chance(probability: float) -> bool:
        return rng.random() < probability

    def one_earlier(probability: float) -> str:
        return rng.choice(earlier) if earlier and chance(probability) else ""

    return GeneratedTask(
        name,
        reads=tuple(sorted(rng.sample(PARTS, rng.choice((1, 1, 1, 2))))),
        has_paths=chance(0.65),
        when=rng.choice((*CONDITIONS, "always", "always", "failure")) if chance(0.25) else "",
        deploys=rng.choice(ENVIRONMENTS) if earlier and chance(0.25) else "",
        is_gated=chance(0.1),
        steps=tuple(_step(rng, is_first=not at) for at in range(rng.choice((1, 1, 2, 3)))),
        options=tuple(option for option in ("--verify", "--dated", "--mode") if chance(0.4)),
        image=rng.choice(("", "", "debian")),
        pull=rng.choice(("always", "missing", "never")) if chance(0.3) else "",
        flag=rng.choice(("", "a", "b")),
        has_day=chance(0.07),
        has_checkout=chance(0.92),
        reuse=rng.choice(("", "", "paths", "paths", "paths", "commit")),
        has_artifact=chance(0.75),
        has_outputs=chance(0.65),
        values=rng.choice((("1", "2"), ("2", "1"), ("1", "3"))) if chance(0.2) else (),
        max_parallel=rng.choice((0, 1)),
        fails_fast=chance(0.4),
        may_fail=chance(0.2),
        retries=rng.choice((None, None, 0, 1, 2)),
        waits_for=tuple(one for one in earlier if chance(0.2)),
        artifacts_of=tuple(one for one in earlier if chance(0.4)),
        stamp_of=one_earlier(0.4),
        found_of=one_earlier(0.3),
        shards_of=one_earlier(0.15),
    )


def _step(rng: Random, *, is_first: bool) -> GeneratedStep:
    may_fail = rng.random() < 0.15
    return GeneratedStep(
        command="false" if rng.random() < (0.15 if may_fail else 0.01) else rng.choice(("check", "publish")),
        when="" if is_first else rng.choice(("", "", "always", "failure", "strict", "not strict")),
        may_fail=may_fail,
        has_cache=rng.random() < 0.25,
        calls_action=rng.random() < 0.2,
    )


def _with_tasks(pipeline: GeneratedPipeline, tasks: Sequence[GeneratedTask]) -> GeneratedPipeline:
    valid: dict[str, GeneratedTask] = {}
    for task in tasks:
        valid[task.name] = _made_valid(_without_repository(task) if pipeline.follows else task, valid)
    return replace(pipeline, tasks=tuple(valid.values()))


def _without_repository(task: GeneratedTask) -> GeneratedTask:
    return replace(
        task,
        reads=(),
        has_paths=False,
        has_checkout=True,
        deploys="",
        reuse=task.reuse and "commit",
        when="" if ".git" in CONDITIONS.get(task.when, "") else task.when,
        steps=tuple(replace(step, calls_action=False) for step in task.steps),
    )


def _made_valid(task: GeneratedTask, earlier: dict[str, GeneratedTask]) -> GeneratedTask:
    """Remove the keys that Pistage rejects, and those by which the author would ask for an incomplete check."""
    task = _with_valid_needs(task, earlier)
    if task.deploys in {one.deploys for one in earlier.values()}:
        task = replace(task, deploys="")
    if task.deploys and task.when not in {"main", "push to main"}:
        task = replace(task, when="push to main")
    if task.when in {"always", "failure"} and (task.found_of or not task.all_needs):
        task = replace(task, when="")
    if task.deploys or task.is_gated:
        task = replace(task, reuse="")
    if task.reuse and not task.has_checkout:
        task = replace(task, reuse="commit")
    if task.deploys or not (task.reads and task.has_checkout):
        task = replace(task, split_jobs=0)
    if task.split_jobs:
        task = replace(task, steps=(GeneratedStep(has_cache=task.steps[0].has_cache), *task.steps[1:]))
    task = replace(task, reruns_failed=task.reruns_failed and task.has_reports and bool(task.split_jobs))
    if not (task.is_matrix or task.split_jobs):
        task = replace(task, max_parallel=0, fails_fast=False)
    # A task without `paths` that an output selects is skipped with its supplier, so it must not read other files.
    for supplier in (earlier[name] for name in (task.found_of, task.shards_of) if name and not task.has_paths):
        task = replace(task, reads=supplier.reads)
    return replace(task, steps=tuple(_valid_step(step, task) for step in task.steps))


def _valid_step(step: GeneratedStep, task: GeneratedTask) -> GeneratedStep:
    if not step.calls_action:
        return step
    has_forbidden_effects = bool(task.reuse) and step.command == "publish"
    return replace(step, has_cache=False, command="check" if has_forbidden_effects else step.command)


def _with_valid_needs(task: GeneratedTask, earlier: dict[str, GeneratedTask]) -> GeneratedTask:
    """Keep the dependencies that supply what the task asks for. No task depends on a failure handler."""
    usable = {name: one for name, one in earlier.items() if one.when != "failure"}
    with_outputs = {name for name, one in usable.items() if one.has_outputs and not (one.is_matrix or one.split_jobs)}
    has_shards = task.shards_of in with_outputs and not task.values and task.found_of not in with_outputs
    return replace(
        task,
        waits_for=tuple(name for name in task.waits_for if name in usable),
        artifacts_of=tuple(name for name in task.artifacts_of if name in usable and usable[name].has_artifact),
        stamp_of=task.stamp_of if task.stamp_of in with_outputs else "",
        found_of=task.found_of if task.found_of in with_outputs else "",
        shards_of=task.shards_of if has_shards else "",
    )
