"""A remote run, a local run and a pushed commit of one tree give the same verdicts, logs, outputs and artifacts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import nightly
from tests.support.manual_pipelines import ALL_EXAMPLES
from tests.support.remote_runs.comparison import Habits, Laptop, a_laptop, compare
from tests.support.remote_runs.pipelines import case_of_example, case_of_git_commands, generated_case

EXAMPLES = [one for one in ALL_EXAMPLES if one.language == "yaml" and one.is_of_repository]
CASES = {one.at: case for one in EXAMPLES if (case := case_of_example(one))}
#: By day, the example with a deployment, a secret and an artifact stands for the others.
DAY_CASES = [at for at in CASES if at.startswith("deployments.md")]
HABITS = (Habits(), Habits(has_autocrlf=True), Habits(commits=True))


@pytest.fixture(scope="module")
def laptop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Laptop]:
    with a_laptop(tmp_path_factory.mktemp("home"), "sandbox") as made:
        yield made


@pytest.mark.sandbox
@pytest.mark.parametrize("at", CASES if nightly.IS_NIGHTLY else DAY_CASES)
async def test_pipeline_of_the_manual_gives_the_results_of_a_push(laptop: Laptop, tmp_path: Path, at: str) -> None:
    pushed = await compare(CASES[at], Habits(), laptop, tmp_path)
    assert pushed.state == "succeeded"
    assert any(pushed.logs.values())


@pytest.mark.sandbox
@pytest.mark.parametrize("seed", range(nightly.seeds(2, 36)))
async def test_generated_pipeline_gives_the_results_of_a_push(laptop: Laptop, tmp_path: Path, seed: int) -> None:
    pushed = await compare(generated_case(seed), HABITS[seed % len(HABITS)], laptop, tmp_path)
    assert any(pushed.logs.values()) or pushed.hits


@pytest.mark.sandbox
@pytest.mark.parametrize(
    "habits", [Habits(is_sparse=True), Habits(commits=True, has_stale_fork=True)], ids=["sparse", "fork"]
)
async def test_git_shows_steps_what_it_shows_after_a_push(laptop: Laptop, tmp_path: Path, habits: Habits) -> None:
    pushed = await compare(case_of_git_commands(), habits, laptop, tmp_path)
    assert pushed.state == "succeeded"
    assert "api/staged" in pushed.logs["branch"]
    assert "of-a-colleague" not in pushed.logs["branch"]


@pytest.mark.by_day("oci")
@pytest.mark.engine
@pytest.mark.parametrize("runtime", ["docker", "oci"])
async def test_results_equal_those_of_a_push_in_containers(tmp_path: Path, runtime: str) -> None:
    case = next(case for at, case in CASES.items() if at.startswith("result-reuse.md"))
    (tmp_path / "home").mkdir()
    with a_laptop(tmp_path / "home", runtime) as laptop:
        pushed = await compare(case, Habits(), laptop, tmp_path)
    assert pushed.state == "succeeded"
    assert "renamed-" in pushed.logs["api"]


def test_only_pipelines_for_external_services_are_left_out() -> None:
    assert DAY_CASES
    pages = {one.at.partition(".md")[0] for one in EXAMPLES if one.at not in CASES}
    assert pages == {"identity-tokens", "images", "migration-by-hand", "provider-tokens", "registries", "services"}
