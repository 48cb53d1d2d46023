"""Tests of downloading artifacts from a real master: exact content despite broken connections, and no path
traversal.
"""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from pistage.client import Client, target_directory
from pistage.client.safe_extraction import ArtifactExtractor
from pistage.core.paths.containment import stays_inside
from pistage.errors import PistageError
from tests.support import nightly
from tests.support.breaking_proxy import through_a_breaking_line
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.files.bundles import a_run_with, store_bundle

FILES = {
    "bin": None,
    "bin/tool": b"tool" * 50_000,
    "bin/empty": b"",
    "current": "bin/tool",
    "elsewhere": "../../etc/passwd",
    "odd\udcff": b"odd",
}


def seen(directory: Path) -> dict[str, bytes | str | None]:
    found: dict[str, bytes | str | None] = {}
    for path in sorted(directory.rglob("*")):
        name = str(path.relative_to(directory))
        found[name] = str(path.readlink()) if path.is_symlink() else path.read_bytes() if path.is_file() else None
    return found


@pytest.mark.parametrize("files", [{}, {"a": b"1"}])
async def test_download_reports_outer_links_instead_of_creating_them(tmp_path: Path, files: dict[str, bytes]) -> None:
    async with a_master(tmp_path / "m") as api:
        bundle = await store_bundle(api, files, outer_links={"python": "/usr/bin/python3", "ui": "../ui"})
        run = await a_run_with(api, {"tree": bundle})
        async with through_a_breaking_line(api) as (client, _):
            saved = await client.save_artifact(run, "main", "tree", tmp_path / "out")
    assert saved.left_out == ("python -> /usr/bin/python3", "ui -> ../ui")
    assert seen(tmp_path / "out") == files


async def test_download_survives_repeated_connection_failures(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        run = await a_run_with(api, {"report": await store_bundle(api, FILES, block_bytes=30_000)})
        async with through_a_breaking_line(api) as (client, line):
            line.cuts = [50_000, 10_000, 70_000, 1, 3_000]
            saved = await client.save_artifact(run, "main", "report", tmp_path / "out")
            assert line.breaks == 5
        assert saved.left_out == ("elsewhere -> ../../etc/passwd",)
        assert seen(tmp_path / "out") == {path: what for path, what in FILES.items() if path != "elsewhere"}


async def test_very_many_small_files_are_stored_listed_and_downloaded(tmp_path: Path) -> None:
    count = nightly.seeds(12_000, 100_000)
    files = {f"{number // 1000}/{number}": b"%d" % number for number in range(count)}
    async with a_master(tmp_path / "m") as api, Client([api.url], TOKEN) as client:
        run = await a_run_with(api, {"many": await store_bundle(api, files)})
        saved = await client.save_artifact(run, "main", "many", tmp_path / "out")
        assert saved.files == count
        one = await api.call("GET", f"/api/v1/runs/{run}/artifacts/main/many/11/11999")
        assert one == (200, "11999")
    assert {path: what for path, what in seen(tmp_path / "out").items() if what is not None} == files


async def test_artifact_command_lists_gets_and_removes(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        one, other = await store_bundle(api, {"a.txt": b"1"}), await store_bundle(api, {"a.txt": b"2"})
        run = await a_run_with(api, {"one": one, "other": other})

        async def pistage(*words: str) -> tuple[int, str]:
            return await called(api, tmp_path, "artifact", *words)

        assert "main/one" in (await pistage("ls", run))[1]
        assert (await pistage("ls", run, "-o", "name"))[1].split() == ["main/one", "main/other"]
        assert (await pistage("get", run, "one"))[0] == 0
        assert (tmp_path / "a.txt").read_bytes() == b"1"
        assert (await pistage("get", run, "-o", "all"))[0] == 0
        assert seen(tmp_path / "all/main") == {"one": None, "one/a.txt": b"1", "other": None, "other/a.txt": b"2"}
        assert (await pistage("rm", run, "main"))[0] == 2
        assert (await pistage("rm", run, "main/one"))[0] == 0
        assert (await pistage("get", run, "one"))[0] == 5


async def called(api: Api, directory: Path, *words: str) -> tuple[int, str]:
    environ = os.environ | {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "pistage", *words, env=environ, cwd=directory, stdout=subprocess.PIPE
    )
    out, _ = await process.communicate()
    return process.returncode or 0, out.decode()


@pytest.mark.parametrize(
    ("path", "target", "stays"),
    [
        ("a", "b", True),
        ("a", "..", False),
        ("a/b", "..", True),
        ("a/b", "../c/d", True),
        ("a/b", "../../c", False),
        ("a", "/b", False),
        ("a", "b/../c", False),  # b may be a link to a shallower directory
        ("a", "./b/", True),
        ("a", "", False),
    ],
)
def test_symlink_target_that_could_escape_the_directory_is_detected(path: str, target: str, *, stays: bool) -> None:
    assert stays_inside(path, target) is stays


@pytest.mark.parametrize("path", ["../a", "/a", "a/../../b", "", "a//b"])
def test_path_outside_the_target_directory_is_rejected(tmp_path: Path, path: str) -> None:
    placed = ArtifactExtractor(tmp_path / "out")
    with pytest.raises(PistageError):
        placed.expect([{"path": path, "kind": "file", "size": 0, "mode": 0o644}])
    placed.close()
    assert seen(tmp_path) == {"out": None}


@pytest.mark.parametrize("system", ["posix", "windows"])
def test_existing_symlink_is_not_followed(tmp_path: Path, system: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if system == "windows":
        monkeypatch.delattr(os, "O_DIRECTORY")
    (tmp_path / "secret").mkdir()
    (tmp_path / "secret/file").write_bytes(b"old")
    (tmp_path / "out").mkdir()
    (tmp_path / "out/dir").symlink_to("../secret")
    (tmp_path / "out/file").symlink_to("../secret/file")
    placed = ArtifactExtractor(tmp_path / "out")
    placed.expect([{"path": "file", "kind": "file", "size": 3, "mode": 0o4755}])
    placed.take(b"new")
    with pytest.raises(PistageError):
        placed.expect([{"path": "dir/file", "kind": "file", "size": 0, "mode": 0o644}])
    placed.close()
    assert (tmp_path / "secret/file").read_bytes() == b"old"
    assert (tmp_path / "out/file").read_bytes() == b"new"
    assert (tmp_path / "out/file").stat().st_mode & 0o7777 == (0o755 if system == "posix" else 0o600)


@pytest.mark.parametrize("system", ["macos", "windows"])
def test_file_and_directory_with_one_name_on_disk_are_kept_apart(
    tmp_path: Path, system: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(target_directory, "IS_MACOS", system == "macos")
    if system == "windows":
        monkeypatch.delattr(os, "O_DIRECTORY")
    saved_as = {
        "a%FF": "a%FF",
        "a\udcff/one": "a%FF~2/one",
        "b%FF/sub/file": "b%FF/sub/file",
        "b\udcff": "b%FF~2",
        "a\udcff/two": "a%FF~2/two",
    }
    for _ in range(2):  # the second download overwrites the first
        placed = ArtifactExtractor(tmp_path)
        placed.expect([{"path": path, "kind": "file", "size": 1, "mode": 0o644} for path in saved_as])
        placed.take(b"01234")
        placed.finish()
        placed.close()
        assert placed.renamed == [f"{path} -> {saved}" for path, saved in saved_as.items() if path != saved]
        files = {path: what for path, what in seen(tmp_path).items() if what is not None}
        assert files == {saved: b"%d" % number for number, saved in enumerate(saved_as.values())}
