"""Who reaches whom, with real namespaces on a machine of the test's own. The stories have the assertions."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder
from pistage.agent.runtimes.oci.tools import find_tool
from tests.support.live_files import files_in
from tests.support.ordinary_user import as_ordinary_user
from tests.support.own_machine import on_own_machine
from tests.support.paths import ROOT

pytestmark = pytest.mark.skipif(
    not all(map(find_tool, ("slirp4netns", "newuidmap", "busybox"))), reason="needs `scripts/engine install`"
)


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "home"
    for file in files_in(tmp_path, "*.pid"):
        if holder := NamespaceHolder.find(file):
            holder.stop()


def went_wrong(story: str, home: Path, user: Sequence[str] = ()) -> str:
    program = [sys.executable, "-m", "tests.support.agent.runtimes.network_stories", story, str(home)]
    words = [*on_own_machine(home.parent), *user, *program]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    return f"{ended.returncode}: {ended.stderr}" if ended.returncode else ""


@pytest.mark.parametrize("is_root", [True, False], ids=["root", "user"])
def test_a_container_reaches_its_networks_and_outside_but_no_others_and_no_loopback(home: Path, is_root: bool) -> None:
    assert not went_wrong("reach", home, () if is_root else as_ordinary_user(home))


def test_networks_outlive_the_agent_are_swept_and_come_back_after_their_processes_are_killed(home: Path) -> None:
    assert not went_wrong("restart", home, as_ordinary_user(home, has_subordinate_ids=False))


def test_without_a_way_out_networks_work_and_the_agent_says_what_it_lacks(home: Path) -> None:
    assert not went_wrong("closed", home, as_ordinary_user(home, has_tun=False))


def test_many_containers_at_once_have_addresses_of_their_own_and_the_way_out(home: Path) -> None:
    assert not went_wrong("crowd", home)


def test_the_way_out_leaves_the_mounts_of_the_machine_alone(home: Path) -> None:
    assert not went_wrong("mounts", home)
