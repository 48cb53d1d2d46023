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
