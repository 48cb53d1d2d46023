"""Tests of the hints on a machine whose AppArmor restricts user namespaces, with tools that fail as they do there."""

import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from pistage import platforms
from pistage.agent.runtimes.common import apparmor
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.agent.runtimes.process import sandbox
from pistage.cli.local import probes
from pistage.errors import PistageError

SYSCTL = "sysctl -w kernel.apparmor_restrict_unprivileged_userns=0"


@pytest.mark.parametrize(("setting", "is_named"), [("1\n", True), ("0\n", False), (None, False)])
async def test_failed_runtimes_name_the_restriction_only_if_it_is_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str | None, *, is_named: bool
) -> None:
    (tmp_path / "unshare").write_text("#!/bin/sh\necho 'unshare: write failed /proc/self/uid_map' >&2; exit 1\n")
    (tmp_path / "unshare").chmod(0o755)
    monkeypatch.setattr(sandbox, "wrapper_problem", AsyncMock(return_value="setting up uid map: Permission denied"))
    if setting is not None:
        (tmp_path / "setting").write_text(setting)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(platforms, "APPARMOR_USERNS_SETTING", tmp_path / "setting")
    monkeypatch.setattr(os, "geteuid", lambda: 54_321)

    probe = await probes.probe_sandbox()
    with pytest.raises(PistageError) as of_agent:
        await sandbox.find_wrapper(tmp_path)
    with pytest.raises(PistageError) as oci:
        await Privileges.open(tmp_path)
    assert not probe.is_usable
    assert [SYSCTL in str(hint) for hint in (probe.hint, of_agent.value.hint, oci.value.hint)] == [is_named] * 3


def test_restriction_does_not_apply_to_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "setting").write_text("1\n")
    monkeypatch.setattr(platforms, "APPARMOR_USERNS_SETTING", tmp_path / "setting")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert apparmor.restriction_hint() == ""
