"""Runs a real Gitea with SQLite. It listens on loopback and contacts no other machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.ports import free_port
from tests.support.suite.needs import require

PASSWORD = "a-password-of-tests"  # the same for every user
ADMINISTRATOR = "keeper"
_PATIENCE_S = 600  # the first start takes seconds even on an idle machine
_SETTINGS = """\
RUN_MODE = prod
RUN_USER = {user}
WORK_PATH = {directory}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true

[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = {url}/
OFFLINE_MODE = true
DISABLE_SSH = true
LFS_START_SERVER = true

[database]
DB_TYPE = sqlite3
PATH = {directory}/gitea.db
SQLITE_JOURNAL_MODE = WAL
SQLITE_TIMEOUT = 60000

[security]
INSTALL_LOCK = true
; Every API call checks the password, by default with 50,000 iterations.
PASSWORD_HASH_ALGO = pbkdf2$10$50

[oauth2]
JWT_SIGNING_PRIVATE_KEY_FILE = {directory}/signing-key.pem

[service]
DISABLE_REGISTRATION = true

[webhook]
ALLOWED_HOST_LIST = loopback

[cron.update_checker]
ENABLED = false

[actions]
ENABLED = false

[indexer]
ISSUE_INDEXER_TYPE = db

[log]
LEVEL = Warn
"""


class Gitea:
    """An administrator's API client for a running Gitea."""

    def __init__(self, url: str, session: aiohttp.ClientSession, program: Path, directory: Path) -> None:
        self.url, self._session, self._program, self._directory = url, session, program, directory

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        """Request a path under /api/v1 and return the JSON response. An error fails the test."""
        async with self._session.request(method, f"{self.url}/api/v1{path}", json=body) as answer:
            assert answer.ok, f"{method} {path}: {answer.status} {await answer.text()}"
            return await answer.json(content_type=None)

    async def delete_repository(self, path: str) -> None:
        """Flush Gitea's queues, then delete the repository.

        In Gitea 1.25, the worker that processes pushes hangs if the repository that it reads is deleted. No later push
        to any repository then gets a webhook or an entry in the activity feed.
        """
        await _run(self._program, self._directory, "manager", "flush-queues", "--timeout", f"{_PATIENCE_S}s")
        await self.call("DELETE", f"/repos/{path}")

    async def add_user(self, name: str) -> None:
        user = {"username": name, "email": f"{name}@example.org", "password": PASSWORD, "must_change_password": False}
        await self.call("POST", "/admin/users", user)

    async def add_organization(self, name: str) -> None:
        await self.call("POST", "/orgs", {"username": name})

    async def add_team(self, organization: str, name: str, *members: str) -> None:
        """Add a team whose members may push and belong to the groups ORGANIZATION and ORGANIZATION:NAME."""
        team = {"name": name, "includes_all_repositories": True, "units_map": {"repo.code": "write"}}
        made = await self.call("POST", f"/orgs/{organization}/teams", team)
        for member in members:
            await self.call("PUT", f"/teams/{made['id']}/members/{member}")

    async def add_application(self, redirect_uri: str) -> tuple[str, str]:
        """Register an OpenID Connect client, and return its id and secret."""
        client = {"name": "Pistage", "redirect_uris": [redirect_uri], "confidential_client": True}
        made = await self.call("POST", "/user/applications/oauth2", client)
        return made["client_id"], made["client_secret"]


@contextlib.asynccontextmanager
async def a_gitea(directory: Path, *, public_url: str = "", more_settings: str = "") -> AsyncIterator[Gitea]:
    """Start a new Gitea with its files in `directory` and only an administrator account."""
    program, port = Path(require("gitea")), free_port()
    url = f"http://127.0.0.1:{port}"
    _prepare(directory, port, public_url or url, more_settings)
    async with _started(program, directory, "web") as server:
        await _until_serving(url, server, directory / "output")
        await _run(
            *(program, directory, "admin", "user", "create", "--admin", "--must-change-password=false"),
            *("--username", ADMINISTRATOR, "--password", PASSWORD, "--email", f"{ADMINISTRATOR}@example.org"),
        )
        headers = {"Authorization": aiohttp.encode_basic_auth(ADMINISTRATOR, PASSWORD)}
        async with aiohttp.ClientSession(headers=headers) as session:
            yield Gitea(url, session, program, directory)


def _prepare(directory: Path, port: int, url: str, more_settings: str) -> None:
    directory.mkdir(parents=True)
    user = pwd.getpwuid(os.getuid()).pw_name
    settings = _SETTINGS.format(user=user, directory=directory, port=port, url=url)
    (directory / "app.ini").write_text(settings + more_settings)
    # Gitea would generate a 4,096-bit key, which takes up to ten seconds.
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    (directory / "signing-key.pem").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


@contextlib.asynccontextmanager
async def _started(program: Path, directory: Path, *words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    environ = {
        "PATH": f"{program.parent}{os.pathsep}{os.environ['PATH']}",  # conda installs Git in the same directory
        "HOME": str(directory),
        "USER": pwd.getpwuid(os.getuid()).pw_name,
        "GOGC": "400",  # every hook of a push starts Gitea again, and garbage collection is much of that start
    }
    with (directory / "output").open("ab") as output:
        process = await asyncio.create_subprocess_exec(
            *(program, "--config", directory / "app.ini", "--work-path", directory, *words),
            env=environ,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _run(program: Path, directory: Path, *words: str) -> None:
    async with _started(program, directory, *words) as process, asyncio.timeout(_PATIENCE_S):
        assert await process.wait() == 0, (directory / "output").read_text()


async def _until_serving(url: str, server: asyncio.subprocess.Process, output: Path) -> None:
    async with asyncio.timeout(_PATIENCE_S):
        while server.returncode is None:
            with contextlib.suppress(aiohttp.ClientError):
                async with aiohttp.request("GET", f"{url}/api/healthz", raise_for_status=True):
                    return
            await asyncio.sleep(0.1)
    pytest.fail(f"Gitea has ended:\n{output.read_text()}")
