"""Tests that CLI commands, masters and agents avoid slow imports, so that they start quickly."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.fake_master import FakeMaster

#: Modules that take longer to import than a master takes to respond, or that only servers need.
HEAVY = {
    "aiohttp",
    "aiosqlite",
    "asyncio",
    "concurrent",
    "hashlib",
    "jinja2",
    "logging",
    "msgpack",
    "msgspec",
    "re2",
    "rich",
    "secrets",
    "sqlite3",
    "subprocess",
    "tempfile",
    "yaml",
    "pistage.agent",
    "pistage.api_types",
    "pistage.config.services",
    "pistage.core.definition",
    "pistage.master",
    "pistage.wire",
}
PROGRAM = f"""
import sys
from pistage.cli.root import execute
code = execute(sys.argv[1:])
print(code, *sorted({HEAVY!r} & set(sys.modules)), file=sys.stderr)
"""


@pytest.mark.parametrize(
    "command",
    [
        "ps",
        "show demo#1",
        "logs demo#1",
        "logs -f demo#1 --timestamps",
        "run demo",
        "run --detach demo",
        "wait demo#1",
        "agent ls",
        "script -",
    ],
)
def test_client_command_imports_nothing_heavy(master: FakeMaster, command: str) -> None:
    argv = [sys.executable, "-c", PROGRAM, *command.split(), "--server", master.url]
    if command.startswith("script"):  # arguments after the file belong to the script
        argv = [sys.executable, "-c", PROGRAM, "script", "--server", master.url, "-"]
    done = subprocess.run(argv, input="true", capture_output=True, text=True, timeout=240, check=True)
    assert done.stderr.splitlines()[-1] == "0"


def test_ps_does_not_import_the_log_reader(master: FakeMaster) -> None:
    program = PROGRAM.replace(repr(HEAVY), repr({"pistage.client.logs", "pistage.client.values"}))
    argv = [sys.executable, "-c", program, "ps", "--server", master.url]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=240, check=True)
    assert done.stderr.splitlines()[-1] == "0"


#: Modules that masters and agents import only on demand.
ASKED_FOR = {
    "aiodocker",
    "click",
    "cryptography",
    "jinja2",
    "obstore",
    "rich",
    "yaml",
    "http.server",
    "multiprocessing",
    "pistage.agent.runtimes.docker",
    "pistage.cli.screen",
    "pistage.cli.commands",
    "pistage.master.api.openapi",
    "pistage.master.repositories.forges.gitea",
    "pistage.master.repositories.forges.github",
    "pistage.master.repositories.forges.gitlab",
    "pistage.master.sso.provider",
    "pistage.master.tls",
}
#: Modules that only masters need.
OF_MASTERS = {
    "aiohttp.web",
    "aiosqlite",
    "sqlite3",
    "pistage.core.commands",
    "pistage.core.definition",
    "pistage.core.machine",
    "pistage.core.scheduler",
    "pistage.master",
    "pistage.raft",
}


@pytest.mark.parametrize(
    ("service", "absent"),
    [("pistage.master.service", ASKED_FOR | {"pistage.agent"}), ("pistage.agent.service", ASKED_FOR | OF_MASTERS)],
)
def test_master_and_agent_import_only_the_modules_they_need(service: str, absent: set[str]) -> None:
    program = f"""
import sys
import {service}
print(*sorted({absent!r} & set(sys.modules)))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, check=True)
    assert done.stdout.split() == []


def test_local_run_imports_no_unused_modules(tmp_path: Path) -> None:
    absent = ASKED_FOR - {"click", "pistage.cli.screen", "pistage.cli.commands"}
    program = PROGRAM.replace(repr(HEAVY), repr(absent))
    environ = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "PISTAGE_DATA_DIR": str(tmp_path / "data")}
    argv = [sys.executable, "-c", program, "run", "--runtime", "host", "-"]
    done = subprocess.run(
        argv, env=environ, input="name: x\nrun: echo hello", capture_output=True, text=True, timeout=240, check=True
    )
    assert done.stdout == "hello\n"
    assert done.stderr.splitlines()[-1] == "0"


def test_missing_engine_socket_is_detected_without_importing_aiodocker(tmp_path: Path) -> None:
    program = f"""
import asyncio, sys
from pistage.cli.local.probes import probe_engine
print(asyncio.run(probe_engine("unix://{tmp_path}/none.sock")).reason)
print(*sorted({{"aiodocker", "aiohttp"}} & set(sys.modules)))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, check=True)
    assert done.stdout == f"no engine answers at unix://{tmp_path}/none.sock\n\n"
