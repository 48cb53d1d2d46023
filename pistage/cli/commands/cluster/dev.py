"""The `dev` command: a master and an agent in one process, which other commands find through its data directory."""

from __future__ import annotations

import asyncio
import shlex
import signal
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import click

from pistage.cli import run_follower
from pistage.cli.arguments import options
from pistage.cli.connection import Connection
from pistage.cli.local import embedded
from pistage.cli.local.home import LocalDataDir
from pistage.cli.process import signals
from pistage.cli.process.background import run_service_in_thread
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.client.sockets import SocketNetwork
from pistage.config.addresses import DEFAULT_PORT
from pistage.config.client import ClientConfig
from pistage.config.converters import expand_home
from pistage.config.layers import Config, read_token
from pistage.core.runtimes import RUNTIMES
from pistage.errors import Code, PistageError
lazy from pistage.cli.follow_options import FollowOptions
lazy from pistage.cli.foreground import follow_to_end
lazy from pistage.cli.process.diagnostics import start_logging
lazy from pistage.cli.process.memory import long_lived
lazy from pistage.predefined import example

NEXT_COMMANDS = """in another terminal:
  pistage run FILE        run a pipeline
  pistage open            open the web console
  pistage ps              list runs
  pistage action ls       list reusable actions
  pistage --help          everything else"""
_STOP_CHECK_S = 0.1


@click.command(
    "dev",
    help="""Start a local server for one user: a master, an agent and the web console in one process.

    The data, the address and a generated token are stored in --data-dir, where other commands find them. Ctrl-C stops
    the server. Runs are kept, and unfinished runs continue at the next start.
    """,
)
@click.option(
    "--listen",
    help=f"Address and port; port 0 picks a free one. Default: PISTAGE_LISTEN, else 127.0.0.1:{DEFAULT_PORT}.",
)
@click.option("--demo", is_flag=True, help="Run a demo pipeline, then keep running.")
@click.option("--exit", "is_left", is_flag=True, help="With --demo: exit after the demo, with its exit code.")
@click.option("--plain", is_flag=True, help="Print plain lines instead of the live view.")
@click.option(
    "--runtime",
    type=click.Choice(RUNTIMES),
    help="Runtime for steps. Default: the first of docker, oci and sandbox that works.",
)
@click.option(
    "--bind-paths",
    metavar="PATHS",
    default="",
    help="Comma-separated host directories that steps may mount.",
)
@click.option("-v", "--verbose", count=True, help="Log more to stderr.")
@options.local_options
def dev_verb(
    *,
    listen: str | None,
    demo: bool,
    is_left: bool,  # the option --exit
    plain: bool,
    runtime: str | None,
    bind_paths: str,
    verbose: int,
    config: Config[ClientConfig],
) -> int:
    with long_lived():
        embedded.load_services(needs_agent=True)
    start_logging(verbose, quiet=True)
    home = LocalDataDir(config.settings.data_dir)
    paths = [path.strip() for path in bind_paths.split(",") if path.strip()]
    try:
        open_paths = [spelling for path in paths for spelling in _spellings(path)]
    except ValueError as error:
        raise PistageError(Code.USAGE, f"--bind-paths: {error}") from None

    def choose_runtime() -> embedded.RuntimeChoice:
        # With `may_wait`, a missing container engine is no error, because the cluster can wait for it.
        return asyncio.run(embedded.choose_runtime(runtime, may_wait=True, open_paths=open_paths, home=home))

    address = embedded.dev_address(listen)
    return signals.run(
        _dev(home, config, choose_runtime, listen=address, has_demo=demo, exits_after_demo=is_left, is_plain=plain)
    )


def _spellings(path: str) -> list[str]:
    """Return the absolute paths by which steps may refer to a directory: with symbolic links resolved, and as typed.

    For example, `/tmp` on macOS gives `/private/tmp` and `/tmp`. A typed path that contains `..` is left out.
    """
    typed = expand_home(Path(path)).absolute()
    spellings = [str(one) for one in (typed.resolve(), typed) if ".." not in one.parts]
    return list(dict.fromkeys(spellings))  # without duplicates


async def _dev(
    home: LocalDataDir,
    config: Config[ClientConfig],
    choose_runtime: Callable[[], embedded.RuntimeChoice],
    *,
    listen: str,
    has_demo: bool,
    exits_after_demo: bool,
    is_plain: bool,
) -> int:
    """Run the cluster until a signal or a failure stops it, and return the exit code.

    `choose_runtime` is called once the data directory is locked.
    """
    configured_token = read_token(config.settings)
    stop = _StopRequest()
    demo_network = SocketNetwork()

    def on_cluster_failure(failure: BaseException) -> None:
        stop.is_set = True
        demo_network.cut(failure)  # aborts the demo's requests with this error

    async with AsyncExitStack() as stack:
        await _lock_data_dir(stack, home)
        choice = choose_runtime()
        # `is_lasting` distinguishes this cluster from one that is started for a single command.
        service = embedded.cluster(home, choice=choice, listen=listen, token=configured_token, is_lasting=True)
        cluster = stack.enter_context(run_service_in_thread(service, when_failed=on_cluster_failure))
        _greet(home, cluster, choice, is_demo=has_demo)
        if not exits_after_demo:
            await _show_link(cluster)
        if has_demo:
            async with Client((cluster.url,), cluster.token, network=demo_network) as client:
                exit_code = await _demo(client, is_plain=is_plain)
            if exits_after_demo:
                return exit_code
            stdio.print_message(f"pistage dev keeps running at {cluster.url} (Ctrl-C stops it)")
        stop.wait()  # blocking is fine, because the cluster runs in its own thread
        stdio.print_message("stopping")
    return 0


class _StopRequest:
    """A flag that SIGTERM, SIGINT or a failure of the cluster sets.

    It is not a threading.Event, because a second signal could arrive while the first handler holds the event's lock.
    """

    def __init__(self) -> None:
        self.is_set = False

    def wait(self) -> None:
        """Install the signal handlers, and block until the flag is set."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)
        while not self.is_set:  # Poll, because a signal delivered to another thread does not wake this thread.
            time.sleep(_STOP_CHECK_S)

    def _on_signal(self, _number: int, _frame: object) -> None:
        self.is_set = True


async def _lock_data_dir(stack: AsyncExitStack, home: LocalDataDir) -> None:
    """Lock the data directory, so that this process can run the cluster there.

    If a read-only command holds the lock, wait for it to exit. Raises PistageError `conflict` if another process
    already runs a cluster with an agent in the directory.
    """
    while True:
        has_lock = stack.enter_context(home.lock())
        if has_lock:
            return
        # This waits until the other process has a cluster with an agent, or until it unlocks, which gives None.
        if endpoint := await home.endpoint(needs_agent=True):
            raise PistageError(
                Code.CONFLICT,
                f"{home.path} is in use: process {endpoint.pid} runs a cluster there, at {endpoint.url}",
                hint="other commands find that cluster automatically; use another --data-dir for a second cluster",
            )


def _greet(home: LocalDataDir, cluster: embedded.Cluster, choice: embedded.RuntimeChoice, *, is_demo: bool) -> None:
    stdio.print_message(f"pistage dev: {cluster.url}, runtime {choice.runtime}, data in {home.path}", bold=True)
    if choice.note:
        stdio.print_message(f"note: {choice.note}", fg="yellow", bold=True)
    stdio.print_message(f"the token is in {home.token_file}")
    if not is_demo:
        if home.path != ClientConfig().data_dir:
            stdio.print_message(f"for other commands to find it: export PISTAGE_DATA_DIR={shlex.quote(str(home.path))}")
        stdio.print_message(f"{NEXT_COMMANDS}\n{_over_http(cluster.url, home)}")


async def _show_link(cluster: embedded.Cluster) -> None:
    async with Client((cluster.url,), cluster.token, network=SocketNetwork()) as client:
        try:
            url = (await client.make_login_link())["url"]
        except PistageError as error:  # for example on a full disk, where reads still work
            stdio.print_message(f"note: no link to the console: {error}", fg="yellow", bold=True)
            return
    stdio.print_message(f"open {url}", fg="cyan", bold=True)
    stdio.print_message("  this login link works once, within ten minutes; `pistage open` creates a new one")


def _over_http(url: str, home: LocalDataDir) -> str:
    token = f"Authorization: Bearer $(cat {shlex.quote(str(home.token_file))})"
    return f'or over HTTP:\n  curl -H "{token}" --data-binary @FILE {url}/api/v1/runs'


async def _demo(client: Client, *, is_plain: bool) -> int:
    run = await client.submit_run({"definition": example("demo").text})
    ended = await follow_to_end(Connection(client=client, is_embedded=True), run, FollowOptions(is_plain=is_plain))
    return run_follower.print_result(ended)
