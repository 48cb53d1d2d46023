"""Tests of container networking on the `oci` runtime, with real network namespaces in an isolated environment.

The assertions are in `tests.support.agent.runtimes.network_scenarios`.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder
from tests.support.isolated_machine import on_own_machine
from tests.support.live_files import files_in
from tests.support.paths import ROOT
from tests.support.unprivileged_user import as_ordinary_user

pytestmark = [pytest.mark.root, pytest.mark.runc, pytest.mark.busybox]


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "home"
    for file in files_in(tmp_path, "*.pid"):
        if holder := NamespaceHolder.find(file):
            holder.stop()


def went_wrong(story: str, home: Path, user: Sequence[str] = ()) -> str:
    program = [sys.executable, "-m", "tests.support.agent.runtimes.network_scenarios", story, str(home)]
    words = [*on_own_machine(home.parent), *user, *program]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    return f"{ended.returncode}: {ended.stderr}" if ended.returncode else ""


@pytest.mark.parametrize("is_root", [True, False], ids=["root", "user"])
def test_container_reaches_only_its_networks_and_the_outside(home: Path, is_root: bool) -> None:
    assert not went_wrong("reach", home, () if is_root else as_ordinary_user(home))


def test_networks_survive_agent_restarts_and_killed_processes(home: Path) -> None:
    assert not went_wrong("restart", home, as_ordinary_user(home, has_subordinate_ids=False))


def test_networks_work_without_outbound_access(home: Path) -> None:
    assert not went_wrong("closed", home, as_ordinary_user(home, has_tun=False))


def test_concurrent_containers_get_unique_addresses_and_outbound_access(home: Path) -> None:
    assert not went_wrong("crowd", home)


def test_outbound_networking_does_not_change_host_mounts(home: Path) -> None:
    assert not went_wrong("mounts", home)
