"""A company network: a network namespace whose only exit is a real Squid, which requires a login and intercepts TLS.

Squid reaches only the local servers that a test names, and never the internet.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import trustme

from tests.support.e2e.processes import until
from tests.support.fake_proxy import copy_stream
from tests.support.isolated_machine import OUTSIDE, a_machine_with
from tests.support.ports import free_port
from tests.support.suite.needs import require

PASSWORD = "c0rporate/p@ssword"
_PORT = 3128
_SETTINGS = """\
http_port 127.0.0.1:{port} ssl-bump tls-cert={directory}/authority.pem generate-host-certificates=on
sslcrtd_program {root}/usr/lib/squid/security_file_certgen
ssl_bump bump all
auth_param basic program {root}/usr/lib/squid/basic_ncsa_auth {directory}/passwords
acl known dstdomain -n {hosts}
acl users proxy_auth REQUIRED
http_access allow known users
http_access deny all
never_direct allow all
cache deny all
dns_nameservers 127.0.0.1
pinger_enable off
visible_hostname proxy.test
shutdown_lifetime 0 seconds
pid_filename none
netdb_filename none
server_persistent_connections off
access_log stdio:{directory}/access.log
cache_log {directory}/cache.log
mime_table {root}/usr/share/squid/mime.conf
icon_directory {root}/usr/share/squid/icons
error_directory {root}/usr/share/squid-langpack/en
unlinkd_program {root}/usr/lib/squid/unlinkd
logfile_daemon {root}/usr/lib/squid/log_file_daemon
"""
_SERVER = """\
cache_peer 127.0.0.1 parent {port} 0 no-query no-digest originserver login=PASSTHRU name={host} \
  tls tls-flags=DONT_VERIFY_PEER
acl to_{host} dstdomain -n {host}
cache_peer_access {host} allow to_{host}
"""
# A socket stays in the namespace that created it, so the test can accept the namespace's connections.
_LISTEN = f"""
import socket
with socket.create_server(("{OUTSIDE}", {_PORT})) as listener:
    socket.send_fds(socket.socket(fileno=0), [b"."], [listener.fileno()])
"""


@dataclass(frozen=True)
class CompanyNetwork:
    """The command prefix that enters the namespace, the variables of its machines, and Squid's log of requests."""

    prefix: list[str]
    env: Mapping[str, str]
    access_log: Path


@asynccontextmanager
async def a_company_network(directory: Path, servers: Mapping[str, int]) -> AsyncIterator[CompanyNetwork]:
    """Start the network. `servers` maps the host names that Squid serves to the ports of local HTTP servers."""
    directory.mkdir()
    port, authority = free_port(), trustme.CA(key_type=trustme.KeyType.RSA)
    async with asyncio.TaskGroup() as group, AsyncExitStack() as stack:

        async def relay_to(target: int, **where: Any) -> int:
            server = await asyncio.start_server(lambda *ends: group.create_task(_relay(*ends, target)), **where)
            stack.callback(server.close)
            return server.sockets[0].getsockname()[1]

        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        authority.issue_cert(*servers).configure_cert(tls)
        with_tls = {host: await relay_to(plain, host="127.0.0.1", port=0, ssl=tls) for host, plain in servers.items()}
        await stack.enter_async_context(_squid(directory, port, authority, with_tls))
        enter = stack.enter_context(a_machine_with(directory, (), ()))
        prefix = [word for word in enter if word != "--mount"]  # that option would reset the working directory
        await relay_to(port, sock=_listener(prefix))
        proxy = f"http://ann:{quote(PASSWORD, safe='')}@{OUTSIDE}:{_PORT}"
        env = {"HTTPS_PROXY": proxy, "SSL_CERT_FILE": str(directory / "ca.pem")}
        yield CompanyNetwork(prefix, env, directory / "access.log")


async def _relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
    with closing(writer), suppress(OSError):
        answers, asks = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy_stream(reader, asks), copy_stream(answers, writer))


def _hashed(password: str) -> str:
    return subprocess.check_output(["openssl", "passwd", "-apr1", password], text=True)


def _listener(prefix: list[str]) -> socket.socket:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        subprocess.run([*prefix, sys.executable, "-c", _LISTEN], stdin=theirs, check=True)
        return socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])


@asynccontextmanager
async def _squid(directory: Path, port: int, authority: trustme.CA, servers: Mapping[str, int]) -> AsyncIterator[None]:
    program = Path(require("squid"))
    root = program.parents[2]
    authority.cert_pem.write_to_path(directory / "ca.pem")
    (directory / "authority.pem").write_bytes(authority.cert_pem.bytes() + authority.private_key_pem.bytes())
    (directory / "passwords").write_text(f"ann:{_hashed(PASSWORD)}")
    settings = _SETTINGS.format(port=port, directory=directory, root=root, hosts=" ".join(servers))
    peers = "".join(_SERVER.format(host=host, port=number) for host, number in servers.items())
    (directory / "squid.conf").write_text(settings + peers)
    libraries = {path.parent for path in root.glob("usr/lib/**/*.so*")}
    # As root, Squid would switch to a user who cannot read the test's directory.
    process = await asyncio.create_subprocess_exec(
        *("unshare", "--map-user=1000", "--map-group=1000", program, "-N", "-n", f"test{port}"),
        *("-f", directory / "squid.conf"),
        env={"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": os.pathsep.join(map(str, libraries))},
        cwd=directory,
    )
    log = directory / "cache.log"
    try:
        await until(lambda: process.returncode is not None or (log.exists() and "Accepting" in log.read_text()))
        assert process.returncode is None, "Squid has ended"
        yield
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
