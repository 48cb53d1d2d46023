"""Servers for testing the predefined actions, all in one container: HTTP, Git, SSH, S3, mail, PostgreSQL and MariaDB.

`action_servers` starts the container with this machine's programs. This file also runs inside it, and responds on port
80 once all servers are ready.
"""

from __future__ import annotations

import asyncio
import base64
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aiohttp import ClientSession, web

from pistage.agent.runtimes.docker.engine.client import Engine
from tests.support.paths import ROOT

PASSWORD = "s3cret of 'the' \"tests\" $HOME"
TOKEN = "token-of-the-tests"
WORK = Path("/srv/work")


# --- outside: the container ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ActionServers:
    """The address of the servers, and the credentials that clients need."""

    host: str
    network: str
    certificate: str  # the mail server's certificate
    key: str  # a private key that the SSH server accepts
    known_hosts: str

    async def received(self, path: str) -> list[dict[str, Any]]:
        """Return the requests or emails received for `path`, oldest first."""
        async with ClientSession() as http, http.get(f"http://{self.host}/received") as answer:
            return [one for one in await answer.json() if one["path"] == path]


@contextmanager
def action_servers(address: str) -> Iterator[ActionServers]:
    """Start the servers in a container of the engine at `address`, with a network for their clients.

    Engines on one machine assign the same addresses on their default networks, but not on user-defined ones.
    """
    name = f"action-servers-{os.getpid()}"  # the prefix pistage- is reserved for runs
    try:
        yield asyncio.run(_start(address, name))
    finally:
        asyncio.run(_remove(address, name))


async def _start(address: str, name: str) -> ActionServers:
    here = {Path(sys.prefix), Path(sys.base_prefix), ROOT, Path("/usr")}
    binds = [f"{path}:{path}:ro" for path in here if path == Path("/usr") or not path.is_relative_to("/usr")]
    binds += [f"/usr/{folder}:/{folder}:ro" for folder in ("bin", "sbin", "lib", "lib64")]
    binds += [f"/etc/{file}:/etc/{file}:ro" for file in ("passwd", "group", "alternatives")]
    body = {
        "Image": "busybox",
        "Entrypoint": [sys.executable, "-m", "tests.support.e2e.action_servers"],
        "WorkingDir": str(ROOT),
        "Env": ["PATH=/usr/bin:/usr/sbin:/bin:/sbin", "PYTHONDONTWRITEBYTECODE=1"],
        "HostConfig": {"Binds": binds, "Tmpfs": {"/srv": "", "/tmp": "", "/run": ""}, "NetworkMode": name},
    }
    async with _engine(address) as engine:
        await engine.json("POST", "networks/create", body={"Name": name, "CheckDuplicate": True})
        await engine.start(await engine.create(name, body))
        return await _ready(engine, name)


async def _ready(engine: Engine, name: str) -> ActionServers:
    async with ClientSession() as http, asyncio.timeout(120):
        while True:
            found = await engine.inspect(name)
            assert found is not None and found["State"]["Running"], "the servers ended"
            host = found["NetworkSettings"]["Networks"][name]["IPAddress"]
            try:
                async with http.get(f"http://{host}/facts") as answer:
                    return ActionServers(host, name, **await answer.json())
            except OSError:
                await asyncio.sleep(0.1)  # the other process offers no event to wait for


async def _remove(address: str, name: str) -> None:
    async with _engine(address) as engine:
        await engine.remove(name)
        await engine.json("DELETE", f"networks/{name}")


@asynccontextmanager
async def _engine(address: str) -> AsyncIterator[Engine]:
    engine = Engine(address)
    await engine.connect()
    try:
        yield engine
    finally:
        await engine.close()


# --- inside: the servers -------------------------------------------------------------------------------------

_received: list[dict[str, Any]] = []


async def main() -> None:
    WORK.mkdir()
    async with asyncio.TaskGroup() as group:
        facts = group.create_task(asyncio.to_thread(_serve_ssh))
        group.create_task(asyncio.to_thread(_make_repository))
        for serve in (_serve_postgresql, _serve_mariadb, _serve_s3):
            group.create_task(asyncio.to_thread(serve))
    app = web.Application()
    known = facts.result() | {"certificate": _serve_mail()}
    app.router.add_get("/facts", lambda _: _json(known))
    app.router.add_get("/received", lambda _: _json(_received))
    app.router.add_route("*", "/git/{path:.*}", _git)
    app.router.add_route("*", "/{path:.*}", _record)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "0.0.0.0", 80).start()
    await asyncio.Event().wait()


async def _json(value: Any) -> web.Response:
    return web.json_response(value)


async def _record(request: web.Request) -> web.Response:
    """Record a request. Reject it if the path contains `refuse`, and redirect it if the path contains `moved`."""
    text = await request.text()
    _received.append({"path": request.raw_path, "headers": dict(request.headers), "body": json.loads(text or "null")})
    if "moved" in request.path:
        raise web.HTTPFound("/elsewhere")
    return web.Response(status=403 if "refuse" in request.path else 200, text="not today")


async def _git(request: web.Request) -> web.Response:
    """Serve Git over HTTP to clients that have the token."""
    login = base64.b64decode(request.headers.get("Authorization", "").removeprefix("Basic ")).decode()
    if login.partition(":")[2] != TOKEN:
        return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="git"'})
    headers = request.headers
    variables = {
        "GIT_PROJECT_ROOT": str(WORK),
        "GIT_HTTP_EXPORT_ALL": "1",
        "PATH_INFO": f"/{request.match_info['path']}",
        "REQUEST_METHOD": request.method,
        "QUERY_STRING": request.query_string,
        "REMOTE_USER": "ada",
        "CONTENT_TYPE": headers.get("Content-Type", ""),
        "GIT_PROTOCOL": headers.get("Git-Protocol", ""),
    }
    process = await asyncio.create_subprocess_exec(
        "git", "http-backend", env=os.environ | variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    answer, _ = await process.communicate(await request.read())
    heading, _, body = answer.partition(b"\r\n\r\n")
    said = dict(line.split(": ", 1) for line in heading.decode().splitlines())
    return web.Response(status=int(said.pop("Status", "200").split()[0]), headers=said, body=body)


def _run(*words: str, **given: Any) -> None:
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL, **given)


def _make_repository() -> None:
    tree = WORK / "tree"
    person = ("-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "safe.directory=*")
    _run("git", "init", "-q", str(tree))
    (tree / "greeting").write_text("hello")
    _run("git", "-C", str(tree), "add", ".")
    _run("git", "-C", str(tree), *person, "commit", "-q", "-m", "First")
    _run("git", "clone", "-q", "--bare", str(tree), str(WORK / "private.git"))


def _serve_ssh() -> dict[str, str]:
    for name in ("host", "client"):
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(WORK / name))
    Path("/run/sshd").mkdir()
    settings = {
        "HostKey": WORK / "host",
        "AuthorizedKeysFile": WORK / "client.pub",
        "StrictModes": "no",
        "PasswordAuthentication": "no",
        "PidFile": "none",
        "Subsystem": "sftp internal-sftp",
    }
    options = [word for name, value in settings.items() for word in ("-o", f"{name}={value}")]
    subprocess.Popen(["/usr/sbin/sshd", "-D", "-e", "-f", "/dev/null", "-p", "22", *options])
    subprocess.Popen(["/usr/sbin/sshd", "-D", "-e", "-f", "/dev/null", "-p", "2222", *options])
    return {"key": (WORK / "client").read_text(), "known_hosts": (WORK / "host.pub").read_text()}


def _serve_postgresql() -> None:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
    data, password = WORK / "postgresql", WORK / "password"
    password.write_text(PASSWORD)
    password.chmod(0o644)
    data.mkdir()
    shutil.chown(data, "postgres")
    words = ["--username=ada", f"--pwfile={password}", "--auth=scram-sha-256", "--no-sync", "--locale=C.UTF-8"]
    _run(str(programs / "initdb"), "-D", str(data), *words, user="postgres")
    with (data / "pg_hba.conf").open("a") as rules:
        rules.write("host all all all scram-sha-256\n")
    options = "-c listen_addresses=* -c unix_socket_directories=/tmp -c fsync=off"
    _run(
        str(programs / "pg_ctl"),
        "-D",
        str(data),
        "-w",
        "-l",
        "/tmp/postgresql",
        "-o",
        options,
        "start",
        user="postgres",
    )


def _serve_mariadb() -> None:
    data, first = WORK / "mariadb", WORK / "first.sql"
    _run("mariadb-install-db", "--no-defaults", f"--datadir={data}", "--user=root", "--skip-test-db", "--skip-log-bin")
    quoted = PASSWORD.replace("'", "''")
    first.write_text(f"create database shop;\ncreate user ada identified by '{quoted}';\ngrant all on shop.* to ada;\n")
    words = [f"--datadir={data}", f"--init-file={first}", f"--socket={WORK}/mariadb.socket", "--skip-name-resolve"]
    subprocess.Popen(["mariadbd", "--no-defaults", "--user=root", "--bind-address=0.0.0.0", *words])
    _run(
        "sh",
        "-c",
        "until mariadb --no-defaults --protocol=tcp -h 127.0.0.1 -u ada -e 'select 1'; do sleep 0.1; done",
        env=os.environ | {"MYSQL_PWD": PASSWORD},
        stderr=subprocess.DEVNULL,
    )


def _serve_s3() -> None:
    import boto3
    from moto.server import ThreadedMotoServer

    ThreadedMotoServer(ip_address="0.0.0.0", port=9000, verbose=False).start()
    login = {"aws_access_key_id": "ada", "aws_secret_access_key": PASSWORD, "region_name": "us-east-1"}
    boto3.client("s3", endpoint_url="http://127.0.0.1:9000", **login).create_bucket(Bucket="shop")


def _serve_mail() -> str:
    import ssl

    import trustme
    from aiosmtpd.controller import Controller
    from aiosmtpd.smtp import AuthResult, Envelope, LoginPassword

    class Keeper:
        async def handle_DATA(self, _server: Any, _session: Any, envelope: Envelope) -> str:  # noqa: N802 - aiosmtpd API
            content = (envelope.content or b"").decode()
            _received.append({"path": "mail", "to": envelope.rcpt_tos, "body": content})
            return "250 kept"

    def log_in(_server: Any, _session: Any, _envelope: Any, _mechanism: str, login: Any) -> AuthResult:
        is_known = isinstance(login, LoginPassword) and login.password.decode() == PASSWORD
        return AuthResult(success=is_known, handled=is_known)

    authority = trustme.CA()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    own = subprocess.run(["hostname", "-i"], capture_output=True, text=True, check=True).stdout.strip()
    authority.issue_cert(own).configure_cert(context)
    Controller(
        Keeper(),
        hostname="0.0.0.0",
        port=587,
        tls_context=context,
        require_starttls=True,
        authenticator=log_in,
        auth_required=True,
    ).start()
    return authority.cert_pem.bytes().decode()


if __name__ == "__main__":
    asyncio.run(main())
