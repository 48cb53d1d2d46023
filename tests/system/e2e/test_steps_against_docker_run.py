"""Tests that a step sees what a script sees after `git clone` with `docker run`, apart from the listed differences."""

from pathlib import Path

import pytest

from tests.support.e2e import step_oracle
from tests.support.engine import require_engine

pytestmark = [pytest.mark.engine, pytest.mark.root]  # the containers leave files of root in the clone


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> step_oracle.Answers:
    return step_oracle.answers_of_docker_run(tmp_path_factory.mktemp("plain"), require_engine(step_oracle.IMAGE))


def test_the_probes_see_a_natural_world_outside_pistage(plain: step_oracle.Answers) -> None:
    expected = {
        "Cache against checkout": "older older",
        "Namesakes in the checkout differ in time": "yes",
        "Script in process arguments": "no",
        "Exit code of a broken pipe": "141",
        "Orphans stay as zombies": "no",
    }
    assert {probe: plain["shared", probe] for probe in expected} == expected


@pytest.mark.parametrize("runtime", ["docker", pytest.param("oci", marks=pytest.mark.runc)])
def test_steps_differ_only_as_the_reference_says(plain: step_oracle.Answers, tmp_path: Path, runtime: str) -> None:
    steps = step_oracle.answers_of_steps(tmp_path, require_engine(step_oracle.IMAGE), runtime)
    assert step_oracle.differences_between(plain, steps) == step_oracle.intended_differences(runtime)
