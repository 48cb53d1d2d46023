"""Helpers for import tests: convert another tool's file and list the steps that the result would run."""

from collections.abc import Mapping
from typing import Any

from pistage.core.definition import lint_pipeline
from pistage.core.definition.planner.runtime_expressions import resolve_task
from pistage.core.plans.env_vars import matrix_variable_of
from pistage.core.plans.plan import Step
from pistage.core.plans.resolved_tasks import texts_of, with_runtime_values
from pistage.core.plans.variants import task_of_job
from pistage.core.values.parameters import loads
from pistage.importers.crontab import CronMachine
from pistage.importers.github.toolchains import SET_UP_NAME
from pistage.importers.importing import ImportedFile, import_foreign_file
from pistage.value import replace
from tests.support.core.definition.commits import a_commit, plan_at


def converted(text: str, files: Mapping[str, str] | None = None) -> ImportedFile:
    (one,) = import_foreign_file(text, "ci.yml", read=(files or {}).get, machine=CronMachine())
    return one


def said(text: str, kind: str = "todo", files: Mapping[str, str] | None = None) -> str:
    return "\n".join(one.message for one in converted(text, files).remarks if one.kind == kind)


def workflow(steps: str = "{run: x}", job: str = "", top: str = "on: [push, pull_request]") -> str:
    """Build a workflow with the job `a`. `job` has further job keys, each followed by a comma."""
    runner = "" if "runs-on" in job else "runs-on: ubuntu-latest, "
    return f"{top}\njobs:\n  a: {{{runner}{job} steps: [{steps}]}}\n"


def what_runs(text: str, files: Mapping[str, str] | None = None, **facts: Any) -> dict[str, list[Step]]:
    """Return the steps that are not skipped, by task or matrix job. Each step's `context` is its image.

    The step that installs the runner's programs is left out.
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
            steps = (step for step in leg.steps() if step.skip_reason is None and step.name != SET_UP_NAME)
            found[task.name + name] = [replace(s, env={**s.env, **env}, context=leg.context_of(s).image) for s in steps]
    return found
