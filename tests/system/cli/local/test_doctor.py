"""Tests that `pistage doctor` changes nothing on the machine."""

import json
import os
from pathlib import Path

import pytest

from pistage.cli.local import probes
from pistage.cli.root import execute
from tests.support import program
from tests.support.engine import require_engine
from tests.support.oci_images import FakeRegistry, Layer, entry
from tests.support.ports import no_registry


@pytest.fixture(scope="module")
def engine() -> str:
    """Return the engine's address. This fixture has a wider scope than the one that clears the environment."""
    return require_engine()


def files_in(top: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in top.rglob("*")}


@pytest.mark.root
@pytest.mark.runc
async def test_oci_image_check_leaves_all_directories_unchanged(tmp_path: Path) -> None:
    places = {name: tmp_path / name for name in ("HOME", "TMPDIR", "PISTAGE_DATA_DIR")}
    for place in places.values():
        place.mkdir()
    environ = {name: str(place) for name, place in places.items()} | no_registry()
    environ |= {"PATH": os.environ["PATH"], "DOCKER_HOST": f"unix://{tmp_path}/none.sock"}
    before = files_in(tmp_path)
    async with FakeRegistry.serving() as registry:
        there, missing = registry.push("small", [Layer.of(entry("file"))]), f"{registry.address}/missing"
        _, out, _ = await program.call(("doctor", "-o", "json", "--image", there, "--image", missing), environ)
    verdicts = {check["name"]: check["verdict"] for check in json.loads(out)}
    assert (verdicts[f"image {there}"], verdicts[f"image {missing}"]) == ("fine", "bad"), out
    assert files_in(tmp_path) == before


@pytest.mark.root
@pytest.mark.runc
def test_no_container_is_started_if_it_would_move_cgroup_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("pistage.cli.commands.doctor.would_move_processes", lambda: True)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/none.sock")
    execute(["doctor", "--data-dir", str(tmp_path)])
    assert "note  oci: not tried" in capsys.readouterr().out


@pytest.mark.engine
async def test_docker_image_check_does_not_pull_the_image(engine: str) -> None:
    async with FakeRegistry.serving() as registry:
        there = registry.push("small", [Layer.of(entry("file"))])
        for _ in range(2):  # a pull would show in the second check
            assert (await probes.probe_image(there, engine)).reason == "available in the registry"
        assert not (await probes.probe_image(f"{registry.address}/missing", engine)).is_usable
