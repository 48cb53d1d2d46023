"""Tests of how an agent runs a task whose result may be cached (`reuse`).

The task gets no environment variable that its cache key does not cover. If it fails, a hint explains what it is
missing.
"""

from typing import Any

import pytest

from pistage import wire
from pistage.agent.attempt.env_vars import step_environment
from pistage.agent.attempt.hints import of_reuse
from pistage.core.cron.days import logical_time
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.plans.plan import Task
from tests.support.core.definition.commits import a_commit, plan_at

#: Assignment fields that are in the reuse key or invisible to steps. Every new field must be classified here.
COVERED = "task matrix files attempt_id cluster_id networks volumes masks registries keeps_service_logs shows_pulls"
COVERED += " records_images layer_cache image_owner stores_checkout_as stored_checkout"
COVERED += " stores_images stores_layers needs_runnable_image used_volumes is_probe earlier_digests"
COVERED += " rerun"  # agents ignore it


def a_task(keys: str) -> Task:
    return plan_at(a_commit(f"on: push\nimage: alpine\ntasks:\n  api: {{{keys}}}")).tasks[0]


def facts(number: int) -> dict[str, Any]:
    """Return values for the assignment fields that are not in `COVERED`."""
    texts = {name: f"{name}{number}" for name, value in vars_of(GitFacts) if value == ""}
    pull_request = PullRequest(number=number, branch=f"b{number}", base=f"m{number}", title=f"t{number}")
    event = (GitEvent.PUSH, GitEvent.PULL_REQUEST)[number % 2]
    return {
        "git": GitFacts(
            **texts, repository=f"a/r{number}", event=event, commit=f"{number}" * 40, pull_request=pull_request
        ),
        "run_id": wire.new_id(),
        "run_name": f"CI{number}",
        "is_traced": bool(number % 2),
        "is_trusted": bool(number % 2),
        "run_url": f"http://pistage/{number}",
        "scheduled": logical_time(None, number * 10**12),
        "scheduled_at": 10**12,  # part of the reuse key
        **dict.fromkeys(("fence", "number", "run_number"), number),
    }


def vars_of(kind: Any) -> list[tuple[str, Any]]:
    bare = kind(repository="r", event=GitEvent.PUSH, commit="c")
    return [(name, getattr(bare, name)) for name in kind.__struct_fields__]


def environment(task: Task, number: int) -> dict[str, str]:
    assign = wire.Assign(attempt_id="a", cluster_id="c", task=task, matrix={"n": "1"}, **facts(number))
    return dict(step_environment(assign, task.first_step(), f"agent{number}", now_ms=number * 10**12))


@pytest.mark.parametrize(
    "step", ["run: make", "run: make, compat: github", "run: make, compat: gitlab", "settings: {a: b}"]
)
def test_environment_is_the_same_in_every_run(step: str) -> None:
    assert {*COVERED.split(), *facts(1)} == set(wire.Assign.__struct_fields__)
    task = a_task(f"{step}, env: {{OWN: x}}, reuse: true")
    assert environment(task, 1) == environment(task, 2)
    assert environment(task, 1).items() >= {"OWN": "x", "PISTAGE_TASK": "api", "PISTAGE_MATRIX_N": "1"}.items()
    assert environment(a_task(step), 1) != environment(a_task(step), 2)


@pytest.mark.parametrize(
    ("reuse", "printed", "hint"),
    [
        ("{paths: api}", "cat: go.sum: No such file or directory", "if go.sum is in the repository, add it to"),
        ("{paths: api}", "cat: api/../lib/x: No such file or directory", "if lib/x is in the repository"),
        ("{paths: api}", "cat: api/x: No such file or directory", "the task has only the files of reuse.paths (api)"),
        ("{paths: api}", "go: go.mod file not found", "the task has only the files of reuse.paths (api)"),
        ("true", "fatal: not a git repository (or any of the parent directories)", "a task with 'reuse' has no .git"),
        ("true", "KeyError: 'PISTAGE_GIT_BRANCH'", "a task with 'reuse' has no PISTAGE_GIT_BRANCH"),
        ("{paths: api}", "2 tests failed", ""),
        ("true", "go: go.mod file not found", ""),
        ("false", "fatal: not a git repository", ""),
    ],
)
def test_failure_hint_names_what_the_task_is_missing(reuse: str, printed: str, hint: str) -> None:
    task = a_task(f"run: make, reuse: {reuse}")
    said = of_reuse(task, task.first_step(), printed)
    assert (said[: len(hint)], bool(said)) == (hint, bool(hint))
