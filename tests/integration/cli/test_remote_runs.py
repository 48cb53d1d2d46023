"""Tests of what `pistage run --remote` refuses before it reads the files of the working tree."""

from pathlib import Path

import pytest
from aiohttp import web

from pistage.cli import tree_upload
from pistage.cli.root import execute
from pistage.errors import Code, PistageError
from tests.support.cli.fake_master import FakeMaster
from tests.support.git.server import WorkingTree

SERVER = "--server http://127.0.0.1:1"


class OldMaster(FakeMaster):
    """Answers every request as release 0.6.0 answers one for an unknown route."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        error = PistageError(Code.NOT_FOUND, f"{request.method} {request.path}: Not Found")
        return web.json_response(error.to_problem(), status=404)


@pytest.fixture
def new_master() -> FakeMaster:
    return OldMaster()


@pytest.fixture(autouse=True)
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "on: push\nimage: alpine\nrun: x\n"
    WorkingTree(tmp_path / "tree").commit({".pistage/ci.yaml": text, "other.yaml": text})
    monkeypatch.chdir(tmp_path / "tree")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--remote", "pistage login"),
        (f"--remote {SERVER} --branch main", "--branch selects a pushed commit"),
        (f"--remote {SERVER} --tag v1", "--tag selects a pushed commit"),
        (f"--remote {SERVER} --mount .:/src", "omit --mount"),
        (f"--remote {SERVER} --runtime host", "omit --runtime"),
        (f"--remote {SERVER} other.yaml", "'other.yaml' is not one of them"),
        (f"--remote {SERVER} shop/prices/CI", "without --remote"),
        (f"--remote {SERVER} -", "without --remote"),
        ("--repo shop/prices", "add --remote"),
        (SERVER, "pistage run --remote"),
    ],
)
def test_a_command_that_does_not_fit_says_what_to_do(
    options: str, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert execute(["run", *options.split()]) == 2
    assert expected in capsys.readouterr().err


def test_plan_is_not_told_to_add_an_option_that_only_run_has(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute(["plan", *SERVER.split()]) == 2
    assert capsys.readouterr().err.endswith(": pistage run --remote\n")


def test_a_remote_run_needs_a_working_tree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert execute(["run", "--remote", *SERVER.split()]) == 2
    assert "run the command in a clone" in capsys.readouterr().err


def test_an_old_master_is_reported_before_anything_is_packed(
    master: FakeMaster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delattr(tree_upload, "pack_tree")
    assert execute(["run", "--remote", "--server", master.url]) == 2
    assert "this cluster is too old for remote runs" in capsys.readouterr().err
