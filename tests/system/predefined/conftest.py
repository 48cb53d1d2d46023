"""Fixtures for the tests of predefined actions: a machine for each test, and a web server with configurable
responses.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.predefined.machine import Machine
from tests.support.predefined.site import Site


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


@pytest.fixture(params=["debian", "busybox"])
def either_machine(request: pytest.FixtureRequest, machine: Machine) -> Machine:
    """Return a machine with either Debian's tools, as on a user's machine, or BusyBox's, as in the images."""
    if request.param == "busybox":
        for name in ("sh", "tar", "unzip", "sed", "grep", "awk", "stat", "mktemp", "basename", "find", "sha256sum"):
            (machine.bin / name).symlink_to(shutil.which("busybox") or "busybox is missing")
    return machine


@pytest.fixture
def site() -> Iterator[Site]:
    with Site() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()
