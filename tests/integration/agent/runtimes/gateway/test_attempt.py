"""Tests the registry configuration that the gateway writes for each version of Docker."""

import os
import subprocess
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

from pistage.agent.runtimes.common.contract import no_login
from pistage.agent.runtimes.gateway import attempt
from pistage.config.services import AgentConfig
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.fake_notes import Notes


def hosts_written_by(text: str, version: str, home: Path) -> dict[str, object]:
    dockerd = f"dockerd() {{ echo 'Docker version {version}, build 1'; }}"
    subprocess.run(["sh", "-c", f"{dockerd}\n{text}"], check=True, env={"PATH": os.defpath})
    return {file.parent.name: tomllib.loads(file.read_text()) for file in home.glob("*/hosts.toml")}


@pytest.mark.parametrize(("version", "more"), [("28.5.2", []), ("29.0.0", ["referrers"]), ("30.1.0", ["referrers"])])
async def test_the_gateway_gets_every_read_that_the_engine_knows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, more: list[str]
) -> None:
    monkeypatch.setattr(attempt, "_CONFIGURATION", str(tmp_path))
    store = Mock(settings=AgentConfig(registry_mirrors={"ghcr.io": "https://mirror.ci", "own.ci": "http://own.ci"}))
    gateway = attempt.AttemptGateway(store, an_assign(task(script(""))), Notes(), no_login, Mock(), remark=print)
    host = {"http://127.0.0.1:1009": {"capabilities": ["pull", "resolve", *more]}}
    assert hosts_written_by(gateway._configuration(), version, tmp_path) == {
        "_default": {"server": "", "host": host},
        "own.ci": {"server": "http://own.ci", "host": host},
    }
