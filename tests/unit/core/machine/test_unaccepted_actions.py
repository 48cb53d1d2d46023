"""Tests of finding the tasks that an unreviewed action (a reusable pipeline that no admin has accepted) can influence.

An action influences the task that calls it, and every task that receives that task's artifacts or outputs. An isolated
action shares nothing with its caller.
"""

import hashlib
from contextlib import closing

import pytest

from pistage.core import commands as c
from pistage.core.definition import ActionText, build_plan
from pistage.core.machine.unaccepted_actions import UNACCEPTED, influencing_actions
from tests.support.core.machine.cluster import Cluster

TEXTS = {
    "Lint": "name: Lint\nrun: x\n",
    "Around": "name: Around\nuses: {main: [{dep: Good, env: {A: b}}]}\n",
    "Good": "name: Good\nrun: x\n",
}
LINT = "lint: {dep: Lint, outputs: [v], artifacts: {a: {paths: [a]}}}"
OUTPUT = "env: {V: '{{ .needs.lint.outputs.v }}'}"


def reaching_deploy(*groups: str, is_isolated: bool = False) -> list[str]:
    cluster = Cluster()
    with closing(cluster.db):
        for name, text in TEXTS.items():
            about = {"project": "default", "owner": "eve", "sha256": hashlib.sha256(text.encode()).hexdigest()}
            cluster.apply(c.PutAction(**about, name=name, text=text, needs_acceptance=name != "Good"))
        text = "name: CI\nimage: i\nuses:\n" + "".join(f"  {group}\n" for group in groups)
        cluster.submit(build_plan(text, actions=lambda name: ActionText(name=name, text=TEXTS[name], version=1)).plan)
        (unaccepted,) = cluster.db.execute(f"SELECT {UNACCEPTED} FROM run").fetchone()
    return list(influencing_actions(unaccepted, "deploy", is_isolated=is_isolated))


@pytest.mark.parametrize(
    "groups",
    [
        ["deploy: [{dep: Lint}, {run: x, image: other}]"],
        ["deploy: [{dep: Lint, when: false}, {run: x}]"],
        [LINT, "deploy: {needs: lint, files: {a/: lint.a}, run: x}"],
        [LINT, f"deploy: {{needs: lint, {OUTPUT}, run: x}}"],
        [
            LINT,
            f"build: {{needs: lint, {OUTPUT}, run: x, artifacts: {{b: {{paths: [b]}}}}}}",
            "deploy: {needs: build, files: {b/: build.b}, run: x}",
        ],
        [LINT, "deploy: {volumes: ['data:/data'], run: x}"],
    ],
)
def test_action_influences_its_task_and_consumers_of_its_data(groups: list[str]) -> None:
    assert reaching_deploy(*groups) == ["Lint"]


@pytest.mark.parametrize("deploy", ["{run: x}", "{needs: lint, run: x}", "{needs: lint, dep: Good}"])
def test_action_does_not_influence_a_task_that_only_waits_for_it(deploy: str) -> None:
    assert reaching_deploy(LINT, f"deploy: {deploy}") == []


def test_wrapper_action_influences_the_actions_that_it_calls() -> None:
    assert reaching_deploy("deploy: {dep: Around}") == ["Around"]


def test_an_isolated_action_may_get_parameters_from_any_task() -> None:
    assert reaching_deploy(LINT, f"deploy: {{needs: lint, dep: Good, {OUTPUT}}}", is_isolated=True) == []
