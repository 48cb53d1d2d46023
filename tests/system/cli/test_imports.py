"""Commands answer at once, and masters and agents start soon, because their imports are limited."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.fake_master import FakeMaster

#: What takes longer to import than a master takes to answer, or belongs to a cluster.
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
def test_a_verb_that_asks_a_master_imports_nothing_heavy(master: FakeMaster, command: str) -> None:
    argv = [sys.executable, "-c", PROGRAM, *command.split(), "--server", master.url]
    if command.startswith("script"):  # what follows the file is the script's
        argv = [sys.executable, "-c", PROGRAM, "script", "--server", master.url, "-"]
    done = subprocess.run(argv, input="true", capture_output=True, text=True, timeout=240, check=True)
    assert done.stderr.splitlines()[-1] == "0"


def test_a_list_of_runs_imports_no_reader_of_output(master: FakeMaster) -> None:
    program = PROGRAM.replace(repr(HEAVY), repr({"pistage.client.logs", "pistage.client.values"}))
    argv = [sys.executable, "-c", program, "ps", "--server", master.url]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=240, check=True)
    assert done.stderr.splitlines()[-1] == "0"


#: What neither a master nor an agent needs before somebody asks for it.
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
#: What only masters need.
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
def test_a_service_imports_only_its_own(service: str, absent: set[str]) -> None:
    program = f"""
import sys
import {service}
print(*sorted({absent!r} & set(sys.modules)))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, check=True)
    assert done.stdout.split() == []


def test_a_run_without_a_server_imports_nothing_that_it_does_not_use(tmp_path: Path) -> None:
    absent = ASKED_FOR - {"click", "pistage.cli.screen", "pistage.cli.commands"}
    program = PROGRAM.replace(repr(HEAVY), repr(absent))
    environ = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "PISTAGE_DATA_DIR": str(tmp_path / "data")}
    argv = [sys.executable, "-c", program, "run", "--runtime", "host", "-"]
    done = subprocess.run(
        argv, env=environ, input="name: x\nrun: echo hello", capture_output=True, text=True, timeout=240, check=True
    )
    assert done.stdout == "hello\n"
    assert done.stderr.splitlines()[-1] == "0"


def test_an_engine_without_a_socket_is_found_missing_without_its_client(tmp_path: Path) -> None:
    program = f"""
import asyncio, sys
from pistage.cli.local.probes import probe_engine
print(asyncio.run(probe_engine("unix://{tmp_path}/none.sock")).reason)
print(*sorted({{"aiodocker", "aiohttp"}} & set(sys.modules)))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=240, check=True)
    assert done.stdout == f"no engine answers at unix://{tmp_path}/none.sock\n\n"
