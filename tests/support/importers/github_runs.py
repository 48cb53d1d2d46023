"""Generates GitHub Actions workflows, and runs their imported pipelines on the real planner and state machine."""

import json
from collections.abc import Collection, Mapping, Sequence
from random import Random
from typing import Any

from pistage.core import commands
from pistage.core.definition.planner.runtime_expressions import NeededTask, resolve_task
from pistage.core.model import State
from pistage.core.plans.git import GitEvent
from pistage.core.plans.plan import Plan
from tests.support.core.definition.commits import of_pull_request, of_tag
from tests.support.core.machine.cluster import DONE, FAILED, Cluster

#: Each event as the arguments of `a_commit`, and as GitHub's `github` context.
EVENTS: Sequence[tuple[dict[str, Any], dict[str, Any]]] = (
    ({}, {"event_name": "push", "ref": "refs/heads/main", "ref_name": "main"}),
    ({"branch": "Topic"}, {"event_name": "push", "ref": "refs/heads/Topic", "ref_name": "Topic"}),
    (of_tag("v1"), {"event_name": "push", "ref": "refs/tags/v1", "ref_name": "v1"}),
    ({"event": GitEvent.SCHEDULE}, {"event_name": "schedule", "ref": "refs/heads/main", "ref_name": "main"}),
    ({"event": GitEvent.MANUAL}, {"event_name": "workflow_dispatch", "ref": "refs/heads/main", "ref_name": "main"}),
    *(
        (
            of_pull_request(is_fork=is_fork),
            {"event_name": "pull_request", "ref": "refs/pull/7/merge", "ref_name": "7/merge", "head_ref": "topic"}
            | {"event": {"pull_request": {"head": {"repo": {"fork": is_fork}}}}},
        )
        for is_fork in (False, True)
    ),
)
_FACTS = (
    "github.event_name == 'push'",
    "github.event_name != 'pull_request'",
    "github.event_name == 'issues'",
    'contains(fromJSON(\'["schedule", "push"]\'), github.event_name)',
    "github.ref == 'refs/heads/MAIN'",
    "startsWith(github.ref, 'refs/tags/')",
    "(github.head_ref || github.ref_name) == 'topic'",
    "github.event.pull_request.head.repo.fork == false",
    "github.repository == 'shop/prices'",
    "inputs.flag",
    "inputs.word == 'yes'",
)
_STATUSES = ("always()", "success()", "failure()", "!failure()", "!cancelled()", "!failure() && !cancelled()")
_NEXT_TASK = """
SELECT name, position, state FROM task
WHERE run_id = ? AND (state = 'queued' OR (state = 'pending' AND late_state = 'due'))
"""
_INPUTS = {"flag": {"type": "boolean"}, "word": {"type": "string"}}


def generate_files(random: Random) -> dict[str, str]:
    """Generate the workflow `ci.yml`, and two levels of workflows that it may call."""
    on = {"push": {}, "pull_request": {}, "schedule": [{"cron": "0 0 * * *"}], "workflow_dispatch": {"inputs": _INPUTS}}
    call = {"workflow_call": {"inputs": _INPUTS, "outputs": {"go": {"value": "${{ jobs.b.outputs.go }}"}}}}
    outer, inner = ".github/workflows/outer.yml", ".github/workflows/inner.yml"
    files = {
        "ci.yml": {"on": on, "jobs": _jobs(random, "abcdef", outer)},
        outer: {"on": call, "jobs": _jobs(random, "abc", inner)},
        inner: {"on": call, "jobs": _jobs(random, "ab", "")},
    }
    return {name: json.dumps(one, indent=1) for name, one in files.items()}


def _jobs(random: Random, names: str, called: str) -> dict[str, Any]:
    jobs: dict[str, Any] = {}
    for name in names:
        needs = random.sample(list(jobs), min(len(jobs), random.choice([0, 1, 1, 2, 2])))
        job: dict[str, Any] = {"needs": needs} if needs else {}
        if name != "a" or random.random() < 0.3:
            parts = [random.choice(_STATUSES)] * (random.random() < 0.5)
            parts += [_condition(random, needs, 2)] * (random.random() < 0.5)
            job |= {"if": f"${{{{ {random.choice([' && ', ' && ', ' || ']).join(parts)} }}}}"} if parts else {}
        if called and random.random() < 0.15:
            word = random.choice(
                ["yes", "${{ inputs.word }}", *(f"${{{{ needs.{one}.outputs.go }}}}" for one in needs)]
            )
            flag = random.choice([True, False, f"${{{{ !({_condition(random, needs, 1)}) }}}}"])
            job |= {"uses": f"./{called}", "with": {"flag": flag, "word": word}}
        else:
            job |= {"runs-on": "ubuntu-latest", "steps": [{"id": "s", "run": "x"}]}
            job |= {"outputs": {"go": "${{ steps.s.outputs.go }}"}}
            job |= {"continue-on-error": True} if random.random() < 0.1 else {}
        jobs[name] = job
    return jobs


def _condition(random: Random, needs: Sequence[str], depth: int) -> str:
    if depth and random.random() < 0.4:
        one, other = _condition(random, needs, depth - 1), _condition(random, needs, depth - 1)
        return random.choice([f"({one} || {other})", f"{one} && {other}", f"!({one})"])
    if not needs or random.random() < 0.5:
        return random.choice(_FACTS)
    need, result = f"needs.{random.choice(needs)}", random.choice(["'success'", "'failure'", "'skipped'"])
    tests = [f"{need}.result == {result}", f"{need}.result != {result}", f"contains(needs.*.result, {result})"]
    return random.choice([*tests, f"{need}.outputs.go == 'yes'", f"!{need}.outputs.go"])


def run_plan(cluster: Cluster, plan: Plan, failing: Collection[str], outputs: Mapping[str, str]) -> list[str]:
    """Run a plan without matrices, and return the tasks that started. `outputs` holds each task's output `go`."""
    run_id, ran = f"r{cluster.index}", list[str]()
    assert cluster.submit(plan, run_id).error is None

    def needed(name: str) -> NeededTask:
        task, state = plan.task_of(name), State(cluster.states(run_id)[name])
        members = tuple(needed(one.name) for one in plan.tasks if one.called_by == name)
        own = json.dumps({"go": outputs.get(name, "")} if name in ran else {})
        return NeededTask(name=name, state=state, declared=task.outputs, outputs=own, call=task.call, members=members)

    while row := cluster.db.execute(_NEXT_TASK, (run_id,)).fetchone():
        name, position, state = row
        if state == "queued":
            ran.append(name)
            cluster.run_to(name, FAILED if name in failing else DONE, run_id)
            continue
        made = resolve_task(plan.task_of(name), [needed(one) for one in plan.task_of(name).needs])
        done = commands.Resolution(run_id=run_id, position=position, values=made.values, skip_reason=made.skip_reason)
        cluster.apply(commands.ResolveTasks(resolutions=(done,)))
    assert State(cluster.run(run_id)[0]).is_terminal, cluster.states(run_id)
    return ran
