"""Optional secrets that are bound to repositories and refs."""

from pistage.core.definition.planner.planning import build_plan
from pistage.core.definition.source.library import Catalogue
from pistage.core.plans.secrets import SecretRule
from tests.support.core.definition.commits import a_commit


def test_a_secret_of_another_repository_or_ref_is_empty() -> None:
    rules = {
        "main": SecretRule(repositories=("shop/a",), branches=("main",)),
        "tags": SecretRule(repositories=("shop/a",), tags=("*",)),
        "other": SecretRule(repositories=("shop/b",)),
    }
    text = "on: push\nimage: i\nrun: x\nsecrets:\n" + "".join(
        f"  {one}: {{name: {one}, optional: true}}\n" for one in rules
    )
    actions = Catalogue(lambda _: None, tuple, secret_rules=lambda name: [rules[name]])
    commit = a_commit(text, repository="shop/a", branch="main")
    (step,) = build_plan(text, actions=actions, commit=commit).plan.tasks[0].steps()
    assert ([one.name for one in step.secrets], step.env) == (["main"], {"tags": "", "other": ""})


def test_a_secret_of_an_environment_is_empty_in_every_other_task() -> None:
    step = "run: x, secrets: {A: {name: one, optional: true}}"
    tasks = {"test": "", "stage": "deploys: staging", "ship": "deploys: production"}
    text = "on: push\nimage: i\ntasks:\n" + "".join(f"  {name}: {{{step}, {more}}}\n" for name, more in tasks.items())
    actions = Catalogue(lambda _: None, tuple, secret_rules=lambda _: [SecretRule(environments=("production",))])
    plan = build_plan(text, actions=actions, commit=a_commit(text, repository="shop/a", branch="main")).plan
    found = {task.name: (len(step.secrets), step.env) for task in plan.tasks for step in task.steps()}
    assert found == {"test": (0, {"A": ""}), "stage": (0, {"A": ""}), "ship": (1, {})}
