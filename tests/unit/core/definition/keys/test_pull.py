"""Tests of the image pull policy (the `pull` key of a pipeline file).

They cover its inheritance, the master and agent versions that it requires, and its import from GitLab CI.
"""

import pytest

from pistage.core import demand
from pistage.core.features import Feature
from pistage.core.field_versions import versions_in
from pistage.core.plans.untrusted import confined
from tests.support.core.definition.commits import a_commit, plan_at
from tests.support.core.definition.documents import only_task, plan_of, refused
from tests.support.importers.imports import converted, said

NESTED = """
name: a
pull: never
tasks:
  t:
    services: {db: {image: db}, cache: {image: cache, pull: always}}
    %s
    steps:
      - {image: one, run: x}
      - {image: two, pull: always, run: x}
"""


@pytest.mark.parametrize(("of_task", "inherited"), [("", "never"), ("pull: missing", "missing")])
def test_the_nearest_policy_applies_to_steps_and_services(of_task: str, inherited: str) -> None:
    policies = {one.image: one.pull for one in only_task(NESTED % of_task).containers}
    assert policies == {"one": inherited, "two": "always", "db": inherited, "cache": "always"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("pull: true\nrun: x", "always, missing or never"),
        ("services: {db: {image: db, pull: allways}}\nrun: x", "always, missing or never"),
        ("tasks: {t: {steps: [{run: x}, {run: y, pull: never}]}}", "'pull' has no effect here"),
    ],
)
def test_an_invalid_or_misplaced_policy_is_an_error(text: str, message: str) -> None:
    assert message in str(refused(f"name: a\nimage: i\n{text}")[0]["message"])


@pytest.mark.parametrize("keys", ["", "pull: missing", "services: {db: {image: db, pull: never}}"])
def test_plan_requires_newer_masters_and_agents_only_if_it_sets_a_pull_policy(keys: str) -> None:
    plan = plan_of(f"name: a\nimage: i\nrun: x\n{keys}")
    assert (max(versions_in(plan)) == 6) is bool(keys)
    assert (Feature.TAGS in demand.from_json(demand.demands_of(plan)[0]).features) is bool(keys)
    assert confined(plan, receivers=(), is_queue_open=True) == (plan, ())


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        ("always", ["always", "always"]),
        ("if-not-present", ["missing", "always"]),
        ("[never]", ["never", "always"]),
        ("[always, if-not-present]", [None, None]),
    ],
)
def test_import_keeps_the_pull_policy_of_gitlab(policy: str, expected: list[str | None]) -> None:
    text = f"a:\n  image: {{name: i, pull_policy: {policy}}}\n  services: [db, {{name: own, pull_policy: never}}]"
    text += "\n  script: x"
    assert said(text) == ""
    task = plan_at(a_commit(converted(text).text)).tasks[0]
    assert [one.pull for one in task.containers] == [*expected, "never"]
