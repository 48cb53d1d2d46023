"""Tests of how the `oci` runtime gets root privileges: directly, or rootless through a user namespace.

A separate process, the namespace holder, keeps the user namespace alive while the agent restarts.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.oci.namespace_holders import NamespaceHolder, holder_command
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.oci.tools import ToolError
from tests.support.unprivileged_user import FIRST_SUBORDINATE_ID, USER, as_ordinary_user

pytestmark = [pytest.mark.root, pytest.mark.runc]

AGENT = """
import asyncio, json, sys
from pathlib import Path
from pistage.agent.runtimes.oci.privileges import Privileges

async def main():
    root = await Privileges.open(Path.home())
    said = await root.call("sh", "-ec", sys.argv[1], "sh", str(Path.home()))
    seen = sorted(path.name for path in root.seen(Path.home()).glob("mounted/*"))
    await root.remove(Path.home() / "tree")
    print(json.dumps({"said": said.decode(), "seen": seen, "lacks": root.lacks, "no": root.refusal_of(1000, 1000)}))

asyncio.run(main())
"""


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "home"
    if holder := NamespaceHolder.find(tmp_path / "home" / "user.pid"):
        holder.stop()


def agent(user: list[str], script: str) -> Any:
    ended = subprocess.run([*user, sys.executable, "-c", AGENT, script], capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def test_restarted_rootless_agent_rejoins_its_user_namespace(home: Path) -> None:
    user = as_ordinary_user(home)
    first = agent(user, "cd $1; id -u; mkdir mounted; mount -t tmpfs t mounted; touch mounted/a own; chown 1000 own")
    assert first == {"said": "0\n", "seen": ["a"], "lacks": [], "no": ""}
    assert (home / "own").stat().st_uid == FIRST_SUBORDINATE_ID + 999
    assert not list((home / "mounted").iterdir())

    assert agent(user, "cd $1; mkdir -m 700 tree; touch tree/a; chown -R 70:70 tree")["seen"] == ["a"]
    assert not (home / "tree").exists()


def test_missing_subordinate_ids_allow_only_root_and_give_a_hint(home: Path) -> None:
    found = agent(as_ordinary_user(home, has_subordinate_ids=False), "id -u; touch $1/own")
    assert found["said"] == "0\n"
    assert (home / "own").stat().st_uid == USER.pw_uid
    assert "containers have no user but root, since /etc/subuid" in found["lacks"][0]
    assert "cannot run as 1000:1000" in found["no"]
    assert "usermod --add-subuids" in found["no"]


async def test_root_needs_no_namespace_holder(home: Path) -> None:
    root = await Privileges.open(home)
    assert (root.prefix, root.lacks, root.seen(home), home.exists()) == ((), (), home, False)


def test_namespace_holder_is_not_confused_with_a_copy_or_reused_pid(home: Path) -> None:
    file = home / "user.pid"
    holder = NamespaceHolder.start(file, holder_command(file))
    assert NamespaceHolder.find(file) == holder
    assert NamespaceHolder.find(shutil.copytree(home, home.with_name("copy")) / file.name) is None
    _, rest = file.read_text().split(" ", 1)
    holder.stop()
    assert not holder.is_alive
    file.write_text(f"{os.getpid()} {rest}")
    assert NamespaceHolder.find(file) is None


def test_namespace_holder_reports_why_it_cannot_start(home: Path) -> None:
    file = home / "user.pid"
    with pytest.raises(ToolError, match="no room"):
        NamespaceHolder.start(file, holder_command(file, "echo no room >&2; false"))
    assert not file.exists()
