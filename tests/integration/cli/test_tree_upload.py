"""Tests of what the upload of a working tree prints."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from aiohttp import web

from pistage.cli import tree_upload
from pistage.cli.local.working_tree import read_tree
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.client.sockets import SocketNetwork
from tests.support.cli.fake_master import FakeMaster
from tests.support.git.server import WorkingTree


class MasterWithAllBlocks(FakeMaster):
    async def handle(self, request: web.Request) -> web.StreamResponse:
        return web.json_response({"missing": []})


@pytest.fixture
def new_master() -> FakeMaster:
    return MasterWithAllBlocks()


def test_no_message_is_printed_over_the_line_of_a_progress_meter(
    master: FakeMaster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    @contextmanager
    def meter() -> Iterator[Callable[[str, int, int], None]]:
        phases: set[str] = set()
        stdio.print_message("[")
        yield lambda phase, _done, _total: phases.add(phase)
        stdio.print_message(f"{', '.join(phases)}]")

    monkeypatch.setattr(tree_upload, "progress_meter", meter)
    top = tmp_path / "tree"
    WorkingTree(top).commit({".pistage/ci.yaml": "on: push\nrun: x\n"})
    (top / "new").write_text("x")
    source = tree_upload.TreeSource(git=read_tree(top, None).git, remote="", checkouts=())
    client = Client([master.url], network=SocketNetwork())
    tree_upload.TreeUpload(client, source, {"bytes_max": 10_000, "files_max": 100, "reason": "", "hint": ""}).send()
    shown = capsys.readouterr().err.replace("[\n", "[").splitlines()
    assert shown[:3] == ["[reading the working tree]", "sending 1 untracked file (1 B): new", "[uploading]"]
