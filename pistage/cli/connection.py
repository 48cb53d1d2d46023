"""Connects CLI commands to a cluster: the configured server, or else the local cluster in the data directory.

A local cluster is run by one process, the "owner": either `pistage dev`, or an ordinary command that embeds the cluster
for as long as it runs. Other commands connect to it as "guests". Two locks in the data directory coordinate them:

- The process that gets the directory's lock becomes the owner.
- Each guest holds the guest lock, shared. Before an embedded cluster shuts down, its owner waits until it can take that
  lock exclusively, which also keeps new guests out.

To "found" a cluster, as in `may_found`, is to create it in a data directory that was never used.
"""

from __future__ import annotations

import functools
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Concatenate, Final, NamedTuple

from pistage.cli.arguments.options import client_options, logins_file, user_config_file
from pistage.cli.local.home import POLL_S, LocalDataDir
from pistage.cli.local.system import refuse_unless_local_runs
from pistage.cli.process import signals
from pistage.cli.requested_runtime import check_runtime
from pistage.cli.screen.approvals import awaited_approvals
from pistage.cli.screen.stdio import print_message
from pistage.cli.screen.terminal import one_line
from pistage.client import Client
from pistage.client.blocking import pause
from pistage.client.sockets import SocketNetwork
from pistage.config.layers import read_authority, read_token
from pistage.config.local_mounts import open_paths as open_to_agent
from pistage.errors import Code, PistageError
from pistage.files import read_token_file
lazy from pistage.cli.process.memory import long_lived

if TYPE_CHECKING:
    from pistage.api_types.runs import RunHead
    from pistage.cli.local.home import Endpoint
    from pistage.config.client import ClientConfig
    from pistage.config.layers import Config


_ANNOUNCE_GUESTS_AFTER_S: Final = 1.0  # how long an owner waits for its guests before it says so
_CHECK_OWNER_EVERY_S: Final = 0.5  # how often a guest checks that the owner is still alive
_REFUSALS: Final = {Code.NOT_FOUND, Code.CONFLICT, Code.UNAUTHENTICATED, Code.FORBIDDEN}


class Connection:
    """A command's connection to its cluster.

    `is_embedded` is true if the cluster runs in this process and stops when the process exits.
    """

    def __init__(self, *, client: Client, is_embedded: bool = False) -> None:
        self.client = client
        self.is_embedded = is_embedded
        self.orphaned: threading.Event | None = None  # set when the process that owned the cluster has exited

    def meanwhile(self, work: Callable[[], object]) -> None:
        """Schedule the function `work` to run once while the next request is waiting for its response.

        This saves time, for example by importing modules during the wait.
        """
        assert isinstance(self.client.network, SocketNetwork), "commands have no event loop"
        self.client.network.meanwhile = work

    def require_lasting_cluster(self, what: str) -> None:
        """Raise PistageError `usage` if the cluster is embedded, and would therefore stop when this command exits.

        `what` starts the error message. It explains why the command needs a cluster that keeps running.
        """
        if self.is_embedded:
            raise PistageError(
                Code.USAGE,
                f"{what}, but the embedded cluster stops when this command exits",
                hint="start `pistage dev`, which keeps running, or set --server",
            )


class _LocalRequest(NamedTuple):
    """What a command needs from a local cluster. `connect` describes the last three fields."""

    home: LocalDataDir
    settings: ClientConfig
    token: str | None  # see `_explicit_token`
    needs_agent: bool
    runtime: str | None
    open_paths: Sequence[str]


def connected[T](
    *, may_found: bool = False
) -> Callable[[Callable[Concatenate[Client, ...], Awaitable[T]]], Callable[..., T]]:
    """Decorate `async def command(client, ...)`: add the connection options, and call it with a connected client.

    The connection is open for the whole command, and may lock the local data directory. Use `call_cluster` instead in
    these cases:

    - The command validates its options first. Reporting a usage error must not require a cluster.
    - The command reads input, or may print more than a pipe holds. A prompt or a pager must not keep the lock held.
    """

    def decorate(verb: Callable[Concatenate[Client, ...], Awaitable[T]]) -> Callable[..., T]:
        @functools.wraps(verb)
        def run(*, config: Config[ClientConfig], **options: Any) -> T:
            return call_cluster(config, lambda client: verb(client, **options), may_found=may_found)

        return client_options(run)

    return decorate


def call_cluster[T](
    config: Config[ClientConfig],
    question: Callable[[Client], Awaitable[T]],
    *,
    may_found: bool = False,
    lasting: str = "",
) -> T:
    """Connect to the cluster, and return the result of `await question(client)` after disconnecting.

    Some commands need a cluster that keeps running after the command exits. Such a command passes an explanation as
    `lasting`. If the cluster runs inside this process, an error with that explanation is raised.
    """

    async def answer() -> T:
        async with connect(config, may_found=may_found) as connection:
            if lasting:
                connection.require_lasting_cluster(lasting)
            return await question(connection.client)

    return signals.run(answer())


@asynccontextmanager
async def connect(
    config: Config[ClientConfig],
    *,
    needs_agent: bool = False,
    may_found: bool = False,
    runtime: str | None = None,
    open_paths: Sequence[str] = (),
) -> AsyncIterator[Connection]:
    """Connect a CLI command to a cluster, and yield the connection.

    Use the configured server, if any. Otherwise use the local cluster that another `pistage` process runs in the data
    directory. If there is none, start a cluster in this process.

    The following arguments apply to a local cluster. Set `needs_agent` if the command starts runs or waits for
    unfinished runs. Set `may_found` to allow creating a new cluster in an unused data directory. `open_paths` are the
    directories that steps may mount. `runtime` is the runtime for a cluster that this command starts. If a cluster is
    already running, `runtime` is checked against that cluster's runtime.
    """
    settings = config.settings
    if settings.server:
        async with client_of(
            settings.server, read_token(settings), read_authority(settings), settings.project
        ) as client:
            await check_runtime(client, runtime, is_local=False)
            yield Connection(client=client)
        return
    refuse_unless_local_runs(
        "no server is configured, and a local cluster needs",
        otherwise="connect to a cluster: see pistage login --help",
    )
    home = LocalDataDir(settings.data_dir)
    if not (may_found or home.is_used()):
        raise _no_cluster_error(config)
    request = _LocalRequest(home, settings, _explicit_token(config), needs_agent, runtime, open_paths)
    while True:
        async with AsyncExitStack() as stack:
            is_owner = stack.enter_context(home.lock())
            connect_locally = _connect_as_owner if is_owner else _connect_as_guest
            connection = await connect_locally(stack, request)
            if connection is not None:
                yield connection
                return
        await pause(POLL_S)  # the owner has exited or is exiting: try again


def why_logins_are_ignored(config: Config[ClientConfig]) -> str:
    """Return which setting makes commands use a local cluster although the user has logged in to a server, or ""."""
    # Setting `server` to an empty value, or setting `data_dir`, selects a local cluster.
    explicit_keys = [key for key in ("server", "data_dir") if config.origins.get(key, "default") != "default"]
    if config.settings.server or not explicit_keys or not os.access(logins_file(), os.F_OK):
        return ""
    key = explicit_keys[0]
    return f"saved logins are ignored, because {key} ({config.origins[key]}) selects a local cluster"


def client_of(servers: Sequence[str], token: str | None, authorities: str = "", project: str | None = None) -> Client:
    """Create a client for CLI commands. It uses blocking sockets and needs no event loop."""
    return Client(
        servers,
        token,
        network=SocketNetwork(authorities),
        tell=lambda message: print_message(f"note: {message}"),
        tls_ca=authorities,
        project=project,
    )


class Target(NamedTuple):
    """The URLs of a cluster's masters, with the token and the CA certificates for connecting to them."""

    servers: Sequence[str]
    token: str | None
    authorities: str = ""  # see `SocketNetwork`


async def find(config: Config[ClientConfig]) -> Target | None:
    """Return the URLs and credentials of an existing cluster: the configured server, or else a local cluster that
    another process is running.

    Return None if there is neither. Unlike `connect`, this never starts a cluster.
    """
    settings = config.settings
    if settings.server:
        return Target(settings.server, read_token(settings), read_authority(settings))
    home = LocalDataDir(settings.data_dir)
    endpoint = await home.endpoint(needs_agent=False) if home.is_used() else None
    if endpoint is None:
        return None
    return Target(
        (endpoint.url,), _explicit_token(config) or _token_if_readable(endpoint.token_file) or read_token(settings)
    )


async def _connect_as_owner(stack: AsyncExitStack, request: _LocalRequest) -> Connection:
    """Start an embedded cluster as its owner, and connect to it. Closing `stack` shuts it down."""
    # Imported here because only the owner of an embedded cluster needs these modules.
    with long_lived():
        import asyncio

        from pistage.cli.local import embedded
        from pistage.cli.process.background import run_service_in_thread
        from pistage.cli.process.diagnostics import start_logging

        embedded.load_services(needs_agent=request.needs_agent)

    start_logging(verbose=0, quiet=True, is_brief=True)
    # This will hold the guest lock. It is closed after the cluster, so that no guest joins during the shutdown.
    guest_lock = stack.enter_context(ExitStack())
    home = request.home
    choice = None
    if request.needs_agent:
        choice = asyncio.run(embedded.choose_runtime(request.runtime, open_paths=request.open_paths, home=home))
    if choice is not None and choice.note:
        print_message(f"note: {choice.note}", fg="yellow", bold=True)
    network = SocketNetwork()
    cluster = stack.enter_context(run_service_in_thread(embedded.cluster(home, choice=choice), when_failed=network.cut))
    token = request.token or cluster.token
    client = Client((cluster.url,), token, network=network, project=request.settings.project)
    client = await stack.enter_async_context(client)

    async def delay_shutdown(_type: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            if request.needs_agent:
                await _finish_runs(client)
            await _wait_for_guests(guest_lock, home)
        elif _is_harmless(error) and not request.needs_agent:
            await _wait_for_guests(guest_lock, home)

    stack.push_async_exit(delay_shutdown)
    return Connection(client=client, is_embedded=True)


def _is_harmless(error: BaseException) -> bool:
    """Return whether a command's error leaves the cluster working: a closed pipe (`| head`) or a rejected request."""
    is_refused = isinstance(error, PistageError) and error.code in _REFUSALS
    return is_refused or type(error) is BrokenPipeError


async def _finish_runs(client: Client) -> None:
    """Wait for the unfinished runs of the embedded cluster, because stopping the cluster would stop them too.

    These runs were started by other processes, or left over from an earlier command. Runs that only await an approval
    are not waited for, since they continue the next time that the cluster starts.
    """
    announced: set[str] = set()
    while True:
        unfinished = (await client.fetch_runs(state="running,queued,pending"))["items"]
        runs = [run for run in unfinished if not _only_awaits_approval(run)]
        if not runs:
            for run in unfinished:
                print_message(one_line(f"{run['name']}#{run['number']} {awaited_approvals(run)}: see pistage approve"))
            return
        for run in runs:
            if run["id"] not in announced:
                announced.add(run["id"])
                print_message(
                    f"waiting for {run['name']}#{run['number']}, which also runs in this cluster (Ctrl-C: do not wait)"
                )
        await _until_no_work_is_left(client, runs[0]["id"])


async def _until_no_work_is_left(client: Client, run_id: str) -> None:
    """Wait until a run has finished or is only waiting for an approval."""
    has_requested_approval = False
    async with aclosing(client.follow_events(run_id)) as events:
        async for event in events:
            if event.kind == "approval_asked":
                has_requested_approval = True
            # Only these events can leave the run with nothing but an approval to wait for.
            may_be_idle = has_requested_approval and event.kind in {"approval_asked", "task_finished"}
            if may_be_idle and _only_awaits_approval(await client.fetch_run(run_id)):
                return


def _only_awaits_approval(run: RunHead) -> bool:
    if not run.get("awaits_approval"):
        return False
    return "queued" not in run["task_counts"] and "running" not in run["task_counts"]


async def _wait_for_guests(guest_lock: ExitStack, home: LocalDataDir) -> None:
    """Wait until no guest is connected. Then keep new guests out, until the stack `guest_lock` is closed."""
    is_announced = False
    deadline = time.monotonic() + _ANNOUNCE_GUESTS_AFTER_S
    while (fd := home.try_leave()) is None:
        if not is_announced and time.monotonic() > deadline:
            is_announced = True
            print_message("waiting for another pistage process that uses this cluster (Ctrl-C: do not wait)")
        await pause(POLL_S)
    guest_lock.callback(os.close, fd)


async def _connect_as_guest(stack: AsyncExitStack, request: _LocalRequest) -> Connection | None:
    """Connect to the cluster of another process until `stack` is closed. Return None if that process is going away."""
    home = request.home
    endpoint = await home.endpoint(needs_agent=request.needs_agent)
    guest_lock = stack.enter_context(ExitStack())  # a stack of its own, so that the lock can be released early
    if endpoint is None:
        return None
    has_lock = guest_lock.enter_context(home.guest_lock())
    if not has_lock or not home.is_owned_at(endpoint):  # the owner may have exited before the lock was taken
        return None
    open_to_agent(home.agent_dir, request.open_paths)
    token = request.token or _token_if_readable(endpoint.token_file) or read_token(request.settings)
    client = await stack.enter_async_context(client_of((endpoint.url,), token, project=request.settings.project))
    connection = Connection(client=client)
    stack.enter_context(_watch_owner(home, endpoint, guest_lock, connection))
    await check_runtime(client, request.runtime, is_local=True)
    return connection


@contextmanager
def _watch_owner(
    home: LocalDataDir, endpoint: Endpoint, guest_lock: ExitStack, connection: Connection
) -> Iterator[None]:
    """Watch for the owner's exit in a background thread.

    When the owner exits, release `guest_lock`, or the next owner would wait for it. Also set `connection.orphaned`,
    unless the owner was `pistage dev`, which may be restarted.
    """
    stop_watching = threading.Event()
    orphaned = threading.Event()
    connection.orphaned = orphaned

    def watch() -> None:
        while not stop_watching.wait(_CHECK_OWNER_EVERY_S):
            if not home.is_owned_at(endpoint):
                guest_lock.close()
                if not endpoint.is_lasting:
                    orphaned.set()
                return

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        stop_watching.set()
        watcher.join()


def _no_cluster_error(config: Config[ClientConfig]) -> PistageError:
    hint = "set --server or PISTAGE_SERVER, or start with `pistage run FILE` or `pistage dev`"
    if reason := why_logins_are_ignored(config):
        hint += f"; {reason}"
    return PistageError(Code.UNAVAILABLE, "no server is configured, and nothing has been run here yet", hint=hint)


def _explicit_token(config: Config[ClientConfig]) -> str | None:
    """Return the token from a flag, a variable or `--config`, which takes precedence over a local cluster's own token.

    Return None for a token in the user's default configuration file. That applies to every command, and is meant for a
    server.
    """
    origin = config.origins.get("token_file" if config.settings.token is None else "token")
    return None if origin == f"file {user_config_file()}" else read_token(config.settings)


def _token_if_readable(file: str) -> str | None:
    return read_token_file(file) if os.access(file, os.R_OK) else None
