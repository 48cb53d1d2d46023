"""Tests that a container is removed after runc was replaced by crun or the reverse, with scripts as the programs."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from pistage.agent.runtimes.oci import runc, tools
from pistage.agent.runtimes.oci.privileges import Privileges


def replaced(directory: Path, monkeypatch: pytest.MonkeyPatch, file: str, *installed: str) -> runc.Runc:
    """Return the first installed program, in a state directory whose container `c` has the state file `file`."""
    for name in installed:
        (directory / name).write_text(f'#!/bin/sh\necho {name} "$3" >>{directory}/calls\n')
        (directory / name).chmod(0o755)
    monkeypatch.setattr(tools, "tool_environment", lambda: {"PATH": str(directory)})
    (directory / "state/c").mkdir(parents=True)
    (directory / "state/c" / file).touch()
    return runc.Runc(path=str(directory / installed[0]), state=directory / "state", privileges=Privileges())


@pytest.mark.parametrize(("file", "current", "maker"), [("state.json", "crun", "runc"), ("status", "runc", "crun")])
async def test_container_is_deleted_by_the_program_that_created_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, current: str, maker: str
) -> None:
    await replaced(tmp_path, monkeypatch, file, current, maker).delete("c")
    assert (tmp_path / "calls").read_text() == f"{maker} delete\n"


async def test_container_of_an_uninstalled_program_is_ended_through_its_foreground_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    crun = replaced(tmp_path, monkeypatch, "state.json", "crun")
    words, pipe = ("--root", str(crun.state), "run", "--bundle", "b", "c"), asyncio.subprocess.PIPE
    code = "print(flush=True); input()"
    foreground = await asyncio.create_subprocess_exec(sys.executable, "-Sc", code, *words, stdin=pipe, stdout=pipe)
    assert foreground.stdout is not None and await foreground.stdout.readline()
    await crun.delete("c", is_running=True)
    assert await foreground.wait() == -signal.SIGTERM
    with pytest.raises(tools.ToolError, match="started by runc, which is missing"):
        await crun.delete("c", is_running=True)
    await crun.delete("c")
    assert not crun.knows("c") and not (tmp_path / "calls").exists()
