"""The `serve` command, which runs a master or an agent in the foreground until SIGTERM or SIGINT."""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import click

from pistage.cli.arguments import options
from pistage.cli.local.system import MASTER_OPEN_FILES, allow_many_open_files, refuse_unless_linux
from pistage.cli.process import signals
from pistage.cli.process.diagnostics import start_logging
from pistage.cli.process.memory import keep_freed_memory, long_lived
from pistage.cli.process.systemd import AGENT_READY_S, ReadinessNotifier
from pistage.cli.screen.exit_errors import INTERRUPTED, expected_error
from pistage.config.addresses import is_loopback, split_address
from pistage.config.layers import load, peek, read_token
from pistage.config.services import AgentConfig, MasterConfig
from pistage.errors import Code, PistageError
lazy from pistage.agent.health import HealthPort

log = logging.getLogger("pistage")


@click.command(
    "serve",
    help="""Start a master or an agent in the foreground. SIGTERM and Ctrl-C stop it cleanly.

    After SIGTERM, an agent accepts no new tasks and waits up to --drain-timeout for its running tasks. Ctrl-C or a
    second signal stops the agent at once. In both cases its containers keep running, and the agent adopts them at its
    next start.

    Every configuration key can be set as a flag, as the environment variable PISTAGE_<KEY>, or in the --config file.
    """,
)
@click.option(
    "--role", type=click.Choice(["master", "agent"]), required=True, help="Whether to start a master or an agent."
)
@options.config_file_option
@options.keys_as_options("master", "agent")
@click.option("-v", "--verbose", count=True, help="Log more to stderr; twice for everything.")
def serve_verb(role: str, config_file: Path | None, flags: Mapping[str, object], verbose: int) -> None:
    refuse_unless_linux()
    keep_freed_memory()
    settings = None
    try:
        settings = _load_settings(role, config_file, flags)
        start_logging(verbose, is_json=settings.log_format == "json")
        # Raise the open file limit for a master, and for a Kubernetes agent, which holds a connection for each pod. Its
        # steps run in pods, so they do not inherit the raised limit.
        if isinstance(settings, MasterConfig) or settings.runtime == "kubernetes":
            allow_many_open_files(MASTER_OPEN_FILES)
        if isinstance(settings, MasterConfig):
            asyncio.run(serve_master(settings))
        else:
            asyncio.run(serve_agent(settings, _file_of_permissions(config_file, flags)))
    except (Exception, KeyboardInterrupt) as error:
        # With JSON logs, the last error must be a JSON line too, even if the settings could not be loaded.
        log_format = settings.log_format if settings else peek("log_format", flags=flags, file=config_file)
        if log_format != "json":
            raise
        start_logging(verbose, is_json=True)
        raise click.exceptions.Exit(_log_last_error(error)) from None


def _load_settings(role: str, file: Path | None, flags: Mapping[str, object]) -> MasterConfig | AgentConfig:
    section = options.config_class_of(role)
    for key, value in flags.items():
        if value is not None and key not in section.model_fields:
            raise click.UsageError(
                f"--{key.replace('_', '-')} is not a setting of the {role}; see pistage config --role {role}"
            )
    if role == "master":
        return load(MasterConfig, flags=flags, file=file).settings
    return load(AgentConfig, flags=flags, file=file).settings


def _file_of_permissions(file: Path | None, flags: Mapping[str, object]) -> str:
    """Return the configuration file in which an administrator can set the agent's `allow_build` and `allow_docker`.

    Return "" if there is no file, or if editing it would not help because a flag or a variable sets one of the two.
    """
    if file is None:
        return ""
    origins = load(AgentConfig, flags=flags, file=file).origins
    is_overridden = any(origins[key] not in {"default", f"file {file}"} for key in ("allow_build", "allow_docker"))
    return "" if is_overridden else str(file.absolute())


def _log_last_error(error: BaseException) -> int:
    """Log the error that terminates the process, and return its exit code."""
    if isinstance(error, KeyboardInterrupt):
        log.info("interrupted")
        return INTERRUPTED
    expected = expected_error(error)
    reported = expected or PistageError(Code.INTERNAL, f"internal error: {error!r}", hint="please report the traceback")
    log.critical("code=%s %s", reported.code, reported, exc_info=None if expected else error)
    return reported.exit_code


async def serve_master(settings: MasterConfig) -> None:
    """Run a master until SIGTERM or SIGINT. Raise PistageError `usage` if it would be exposed without a token."""
    readiness = ReadinessNotifier()
    token = read_token(settings)
    check_exposure(settings.listen, token)
    with long_lived():
        from pistage.master.service import Master

    # Switch threads more often, so that CPU-bound threads do not delay the event loop's responses to heartbeats.
    sys.setswitchinterval(0.001)
    async with until_stopped(), Master(settings, token=token, on_waiting=readiness.report) as master:
        readiness.report()
        log.info("master listens url=%s data_dir=%s", master.url, settings.data_dir)
        await asyncio.Event().wait()


async def serve_agent(settings: AgentConfig, config_file: str = "") -> None:
    """Run an agent until it is signalled. SIGTERM lets its tasks finish; SIGINT or a second signal stops it at once."""
    readiness = ReadinessNotifier()
    with long_lived():
        from pistage.agent.runtimes import refuse_unless_allowed
        from pistage.agent.service import AgentService
        from pistage.agent.session.credential import join_cluster

    refuse_unless_allowed(settings)  # before a join token is used up
    health = None
    if settings.health_listen:
        health = HealthPort(settings.data_dir)
    health_listener = health.listening(settings.health_listen) if health else nullcontext()
    async with signals.unwrap_exception_group(), health_listener:
        loop = asyncio.get_running_loop()
        loop.call_later(AGENT_READY_S, readiness.report)
        settings, token = await join_cluster(settings, read_token(settings))
        agent = AgentService(settings, token=token, on_registered=readiness.report, config_file=config_file)
        if health:
            health.agent = agent
        loop.add_signal_handler(signal.SIGTERM, agent.request_leave)
        loop.add_signal_handler(signal.SIGINT, agent.request_stop)
        await agent.run()
    log.info("agent stopped")


def check_exposure(listen: str, token: str | None) -> None:
    """Raise PistageError `usage` if other machines can reach `listen` and no token protects it."""
    host, _ = split_address(listen)
    if token is None and not is_loopback(host):
        raise PistageError(
            Code.USAGE,
            f"listen: {listen} can be reached from other machines, but no token is set",
            hint="write a long random token into a file and set token_file (or PISTAGE_TOKEN), or listen on 127.0.0.1",
        )


@asynccontextmanager
async def until_stopped() -> AsyncIterator[None]:
    """Cancel the body of the `async with` statement on the first SIGTERM or SIGINT, and then continue normally after
    it.

    This also interrupts a service that is still starting up.
    """
    stopped = stop_event()
    block = asyncio.current_task()
    assert block is not None, "inside a task"

    async def watch() -> None:
        await stopped.wait()
        log.info("stopping")
        block.cancel()

    try:
        async with signals.unwrap_exception_group(), asyncio.TaskGroup() as group:
            watching = group.create_task(watch())
            yield
            watching.cancel()
    except asyncio.CancelledError:
        if not stopped.is_set():
            raise
        block.uncancel()


def stop_event() -> asyncio.Event:
    """Return an event that is set by the first SIGTERM or SIGINT."""
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    return stopped
