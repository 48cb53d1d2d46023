"""Pipelines give the same exit codes, states, outputs and artifacts as on earlier releases."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from pistage.core.definition.keys.levels import GROUP, STEP
from tests.support import nightly
from tests.support.e2e.upgrade.releases import LAST_RELEASE, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6
from tests.support.git.server import WorkingTree
from tests.support.program import PISTAGE
from tests.support.releases.corrections import CORRECTIONS
from tests.support.releases.pipelines import OTHER_KEYS, STEP_SETTINGS, TASK_SETTINGS, GeneratedCase
from tests.support.releases.results import DevServer

pytestmark = [pytest.mark.engine, pytest.mark.package_index]

#: By day, the oldest and the newest release stand for those between them.
RELEASES = (RELEASE_0_4, *nightly.only(RELEASE_0_5, RELEASE_0_6), LAST_RELEASE)
EXAMPLES = ("artifacts.yaml", "demo.yaml", "etl.yaml", "hello.yaml", "matrix.yaml", "pipeline.json", "scripts.yaml")
#: These clone from GitHub, or need a real PostgreSQL.
OTHER_EXAMPLES = ("build-and-test.yaml", "changed.yaml", "services.yaml")


@pytest.fixture(scope="module")
def commands(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return {one.version: one.install(tmp_path_factory.mktemp("release")) for one in RELEASES}


@pytest.fixture(scope="module")
def servers(commands: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, DevServer]]:
    programs = {"current": PISTAGE} | {version: [str(command)] for version, command in commands.items()}
    with ExitStack() as stack:
        yield {
            version: stack.enter_context(DevServer(program, tmp_path_factory.mktemp("home")).running())
            for version, program in programs.items()
        }


@pytest.mark.parametrize("seed", range(nightly.seeds(4, 50)))
async def test_generated_pipeline_keeps_its_result(servers: dict[str, DevServer], tmp_path: Path, seed: int) -> None:
    case, file = GeneratedCase(seed), tmp_path / "pipeline.yaml"
    text = yaml.safe_dump(case.document, sort_keys=False)
    if case.is_in_working_tree:
        (tree := WorkingTree(tmp_path / "tree")).commit({".pistage/ci.yaml": f"on: push\n{text}"})
        file = tree.directory / ".pistage/ci.yaml"
    else:
        file.write_text(text)
    results = dict(zip(servers, await asyncio.gather(*(one.run(file) for one in servers.values())), strict=True))
    current = results.pop("current")
    assert sum(key.startswith("file ") for key in current) == (0 if case.runs_nothing else 3)
    corrected = {one.version: one.fault for one in CORRECTIONS if one.affects(case)}
    assert results.keys() - corrected, "no release is left to compare with"
    for version, released in results.items():
        if version in corrected:
            assert current != released, f"{version} lacks this fault, or this code has it too: {corrected[version]}"
        else:
            assert current == released, version


@pytest.mark.by_day("artifacts.yaml", "pipeline.json")
@pytest.mark.parametrize("name", EXAMPLES)
@pytest.mark.parametrize("version", [one.version for one in RELEASES])
async def test_example_of_a_release_keeps_its_result(
    commands: dict[str, Path], servers: dict[str, DevServer], version: str, name: str
) -> None:
    examples = commands[version].parents[2] / "conf/examples"
    assert {one.name for one in examples.iterdir()} == {*EXAMPLES, *OTHER_EXAMPLES}
    current, released = await asyncio.gather(*(servers[one].run(examples / name) for one in ("current", version)))
    assert current == released
    assert current["exit code"] == 0


def test_every_key_is_generated_or_left_out_with_a_reason() -> None:
    others = {key for keys in OTHER_KEYS.values() for key in keys.split()}
    assert {*STEP_SETTINGS, *TASK_SETTINGS, *others} == STEP.keys | GROUP.keys
