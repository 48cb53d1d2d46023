"""Helpers for import tests: convert another tool's file and list the steps that the result would run."""

from collections.abc import Mapping
from typing import Any

from pistage.core.commands import RaiseVersion, versions
from pistage.core.definition import lint_pipeline
from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.plans.env_vars import matrix_variable_of
from pistage.core.plans.plan import Step
from pistage.core.plans.resolved_tasks import texts_of, with_runtime_values
from pistage.core.plans.tools import OWN_VARIABLES
from pistage.core.plans.variants import task_of_job
from pistage.core.repositories.commits import Commit
from pistage.core.values.parameters import loads
from pistage.importers.crontab import CronMachine
from pistage.importers.github.runner import SET_UP_NAME, START_NAME
from pistage.importers.importing import ImportedFile, import_foreign_file
from pistage.value import replace
from tests.support.core.definition.commits import a_commit, plan_at
from tests.support.core.machine.cluster import Cluster
from tests.support.importers.github_runs import run_plan

RUNNER_STEPS = (START_NAME, SET_UP_NAME)


def all_converted(text: str, files: Mapping[str, str] | None = None, image: str = "") -> list[ImportedFile]:
    """Return the imported file, followed by those that it calls."""
    return import_foreign_file(text, "ci.yml", read=(files or {}).get, machine=CronMachine(), image=image)


def converted(text: str, files: Mapping[str, str] | None = None) -> ImportedFile:
    return all_converted(text, files)[0]


def in_own_image(text: str, files: Mapping[str, str] | None = None) -> ImportedFile:
    """Convert a workflow with `--image`, so that its tasks have only their own steps."""
    return all_converted(text, files, "own")[0]


def commit_of(imported: list[ImportedFile], **facts: Any) -> Commit:
    return a_commit(imported[0].text, {f"{one.name}.yaml": one.text for one in imported[1:]}, **facts)


def said(text: str, kind: str = "todo", files: Mapping[str, str] | None = None) -> str:
    return "\n".join(one.message for file in all_converted(text, files) for one in file.remarks if one.kind == kind)


def workflow(steps: str = "{run: x}", job: str = "", top: str = "on: [push, pull_request]") -> str:
    """Build a workflow with the job `a`. `job` has further job keys, each followed by a comma."""
    runner = "" if "runs-on" in job else "runs-on: ubuntu-latest, "
    return f"{top}\njobs:\n  a: {{{runner}{job} steps: [{steps}]}}\n"


def jobs(top: str = "on: [push, pull_request]", **keys: str) -> str:
    """Build a workflow from the keys of each job. A job without `uses` gets a runner and, by default, a step."""
    lines = []
    for name, own in keys.items():
        parts = [own, *([] if own.startswith("uses") else ["runs-on: ubuntu-latest"])]
        parts += [] if own.startswith("uses") or "steps:" in own else ["steps: [{run: x}]"]
        lines.append(f"  {name}: {{{', '.join(filter(None, parts))}}}\n")
    return f"{top}\njobs:\n{''.join(lines)}"


def started(text: str, failing: str = "", files: dict[str, str] | None = None, **facts: Any) -> str:
    """Return the tasks that start, if those in `failing` fail."""
    assert said(text, files=files) == ""
    (cluster := Cluster()).apply(RaiseVersion(command_version=versions.NEWEST))
    cluster.register()
    plan = plan_at(commit_of(all_converted(text, files), **facts))
    return " ".join(sorted(run_plan(cluster, plan, failing.split(), {})))


def what_runs(text: str, files: Mapping[str, str] | None = None, **facts: Any) -> dict[str, list[Step]]:
    """Return the steps that are not skipped, by task or matrix job. Each step's `context` is its image.

    The steps that set up the runner are left out, and so is the variable that only agents see.
    """
    pipeline = converted(text, files).text
    assert lint_pipeline(pipeline, actions=None).errors == (), pipeline
    parameters = facts.pop("parameters", None)
    found: dict[str, list[Step]] = {}
    for task in plan_at(a_commit(pipeline, **facts), parameters=parameters).tasks:
        if task.skip_reason is not None or (made := resolve_task(task, ())).skip_reason is not None:
            continue
        legs = [(f":{one.label}", one.matrix, one.task, one.variant) for one in made.legs or ()]
        for name, matrix, own, variant in legs or [("", "{}", made, None)]:
            leg = with_runtime_values(task_of_job(task, variant), own.values)
            env = {matrix_variable_of(key): value for key, value in texts_of(loads(matrix)).items()}
            steps = (step for step in leg.steps() if step.skip_reason is None and step.name not in RUNNER_STEPS)
            found[task.name + name] = [
                replace(s, env=_seen_by(s) | env, context=leg.context_of(s).image) for s in steps
            ]
    return found


def _seen_by(step: Step) -> dict[str, str]:
    return {name: value for name, value in step.env.items() if name != OWN_VARIABLES}
