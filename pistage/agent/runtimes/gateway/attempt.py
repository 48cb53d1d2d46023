"""The image gateway of one attempt: the registry endpoints through which its private engine pulls and pushes images.

A private engine is a Docker engine that runs in a container, for a task's steps and builds. The gateway runs in the
agent, and a tunnel connects it to ports on the engine's loopback. It has three parts:

- `RegistryMirror` answers pulls.
- `RegistryPushes` receives pushes.
- `BuildRegistry`, which is optional, serves the images and layer caches that Pistage's builds produce.

The engine tries the gateway first (see `hosts_files`). If the gateway answers a pull with 404 or a push with 307, the
engine falls back to the real registry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aiohttp import web
from yarl import URL

from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, FetchLogin, ShellPipes, refused
from pistage.agent.runtimes.common.private_engine import BUILD_REGISTRY, DOCKER_HOST
from pistage.agent.runtimes.common.registry.references import parse_reference
from pistage.agent.runtimes.gateway.build_registry import BuildRegistry, ServedBlobs
from pistage.agent.runtimes.gateway.hosts_files import HostsFile, hosts_script
from pistage.agent.runtimes.gateway.mirror import RegistryMirror
from pistage.agent.runtimes.gateway.pushes import PUSH_PATH, RegistryPushes, loopback_port
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.agent.runtimes.gateway.tunnel import PortTunnel, ServeConnection
from pistage.background import all_of, running
from pistage.core.plans.build_options import BuildOptions
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.core.runtimes import PullPolicy
from pistage.wire import Assign

#: The mirror's port in the engine. Steps share the engine's ports, and hardly any program uses this one.
MIRROR_PORT: Final = 1009
_CONFIGURATION: Final = "/etc/docker/certs.d"
_ADDRESS: Final = f"http://127.0.0.1:{MIRROR_PORT}"
_CONNECT_TIMEOUT_S = 60.0
_RECONNECT_S = 1.0
_PING_S = 20.0

#: Starts a subcommand of the step supervisor as root in the engine's container. Raises ExecutionError on failure.
StartInEngine = Callable[[Sequence[str]], Awaitable[ShellPipes]]


class AttemptGateway:
    """Connects a private engine to the agent. `serve` must be running while the other methods are used.

    The engine contacts the registries in `insecure` directly, because the engine's flags that allow an insecure
    registry have no effect if that registry has a mirror.

    Some runtimes can run a built image only after it is pushed to a registry. `unrunnable` then says why, and is ""
    otherwise. `remark` shows a warning to the user, and `notebook` is the attempt's part of the agent's journal.
    """

    #: Whether the engine may have contacted a registry itself with a build's login. BuildKit then caches the login, so
    #: the agent must not keep this engine for another attempt.
    has_lent_login = False
    #: Removes the configuration that gateways have written in an engine.
    reset_script = (
        f'for one in $(grep -lF {_ADDRESS} {_CONFIGURATION}/*/hosts.toml); do rm "$one"; rmdir "${{one%/*}}" || :; done'
    )

    def __init__(
        self,
        store: GatewayStore,
        assign: Assign,
        notebook: AttemptNotes,
        fetch_login: FetchLogin,
        start: StartInEngine,
        *,
        remark: Callable[[str], None],
        insecure: Collection[str] = (),
        unrunnable: str = "",
    ) -> None:
        self._store = store
        self._assign = assign
        self.start = start
        self._why_unrunnable = unrunnable
        self._warn = remark
        self._insecure = insecure
        self._mirror = RegistryMirror(store, assign, fetch_login, self._is_inside_attempt, remark)
        self._pushes = RegistryPushes(store, assign, notebook, self._is_inside_attempt)
        self._servers = {MIRROR_PORT: _server(self._handle_pull_or_push)}
        self._running_steps: dict[str, BuildOptions | None] = {}  # by step id; None for a step that is not a build
        self._hosts = {"_default"}  # the directories with a hosts.toml
        self._applied_configuration = ""  # the result of `_configuration` that was last run
        self._configuration_lock = asyncio.Lock()
        self._is_connected = asyncio.Event()

    def add_registry(self, blobs: ServedBlobs, open_image: Callable[[str], Awaitable[bool]]) -> BuildRegistry:
        """Serve the attempt's built images and layer caches. Call this before `serve`."""
        registry = BuildRegistry(blobs, open_image)
        self._servers[loopback_port(BUILD_REGISTRY)] = _server(registry.handle)
        # On the mirror's port, the registry answers for built images that the masters store, and passes on the rest.
        self._servers[MIRROR_PORT] = _server(partial(registry.handle, mirror=self._handle_pull_or_push))
        return registry

    @property
    def pushes(self) -> RegistryPushes:
        return self._pushes

    @property
    def store(self) -> GatewayStore:
        return self._store

    async def serve(self) -> None:
        """Keep the tunnel to the running engine open until cancelled."""
        while True:
            with suppress(ExecutionError):
                pipes = await self.start(["tunnel"])
                try:
                    tunnel = PortTunnel(pipes, self._servers)
                    async with running(self._listen_on_ports(tunnel)):
                        await tunnel.run()
                finally:
                    self._is_connected.clear()
                    await pipes.close()
            self.has_lent_login = True  # without the tunnel, the engine falls back to the registries
            await asyncio.sleep(_RECONNECT_S)

    async def connect(self) -> None:
        """Make the engine use the gateway, and wait until that works. Raises ExecutionError on failure."""
        script = self._configuration()
        if script == self._applied_configuration:
            return
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await all_of((self._run_or_fail(script), self._is_connected.wait()))
        except TimeoutError:
            raise _unreachable_error() from None
        self._applied_configuration = script

    async def begin_step(self, step_id: str, options: BuildOptions | None) -> None:
        """Prepare for a step, which is a build if it has `options`. Call `end_step` even after an ExecutionError.

        The pull policy is that of the latest running build, or else the agent's.
        """
        if options and not options.pushes:
            self._refuse_unrunnable_image(step_id)
        if not self._running_steps:  # no other step is running, so `explain` does not need the earlier failures
            self._mirror.failures = {}
            self._pushes.failures = {}
        self._running_steps[step_id] = options
        self._share_logins()
        if options is not None:
            await self._pushes.expect(options, self._insecure)
            # The engine logs in to an insecure registry itself.
            self.has_lent_login |= any(host in self._insecure for host in options.logins)
        builds = self._running_builds()
        pull = builds[-1].pull if builds else None
        runtime_images = self._store.own  # the image store of the agent's runtime, which knows the agent's policy
        self._mirror.policy = pull or runtime_images.tags.default
        async with self._configuration_lock:
            await self.connect()

    def end_step(self, step_id: str) -> None:
        if (options := self._running_steps.pop(step_id, None)) is not None:
            self._pushes.forget(options)
            self._share_logins()

    def explain(self, options: BuildOptions | None) -> str:
        """Describe a registry outage during a step that has just failed, or return "" if there was none.

        - For a build, which has `options`, any outage counts. Rejected pulls and failed pushes become warnings.
        - A script may expect a pull to fail, as from a host that does not exist. So an outage counts only if the
          registry has answered with an HTTP status.

        Failures of the layer cache's image are ignored.
        """
        is_build = options is not None
        cache = parse_reference(options.cache_image) if options and options.cache_image else None
        for verb, failures in (("pulled", self._mirror.final_failures()), ("pushed", self._pushes.failures)):
            for reference, error in failures.items():
                if reference == cache:
                    continue
                reason = f"image {reference} could not be {verb}: {error}"
                registry_has_answered = bool(error.status)
                if error.is_outage and (is_build or registry_has_answered):
                    return reason
                if is_build and (registry_has_answered or verb == "pushed"):
                    self._warn(reason)
        return ""

    async def push(self, options: BuildOptions) -> None:
        """Upload what a successful build has pushed to the gateway. Raises ExecutionError on failure."""
        for name in options.pushed_names:
            try:
                await self._pushes.upload(name, options)
            except ExecutionError as failure:
                if name != options.cache_image:
                    raise
                self._warn(f"the layer cache was not updated: {failure.reason}")

    async def export(self, name: str) -> bool:
        """Push the built image `name` from the engine to the build registry, and return whether that has worked."""
        docker = f"docker -H {DOCKER_HOST} image"
        target = f"{BUILD_REGISTRY}/image:{name.rpartition(':')[2]}"
        return await self.succeeds(f"({docker} tag {name} {target} && {docker} push -q {target}) >&2")

    async def succeeds(self, script: str) -> bool:
        """Run a script in the engine's container, and return whether it succeeded.

        The script must print nothing, because success is detected by the output of an `echo` after it. Raises
        ExecutionError if it cannot start.
        """
        # The supervisor's subcommand `feed FILE COMMAND…` runs the command with the file as its stdin.
        pipes = await self.start(["feed", "/dev/null", "/bin/sh", "-c", f"exec 2>/dev/null; {script} && echo"])
        try:
            return bool(await pipes.read())
        finally:
            await pipes.close()

    async def _listen_on_ports(self, tunnel: PortTunnel) -> None:
        """Open the gateway's ports in the engine, and keep the tunnel alive until cancelled."""
        if not all([await tunnel.listen(port) for port in self._servers]):
            raise ExecutionError(FailureClass.LOST, "the tunnel of the previous agent process is still ending")
        self._is_connected.set()
        while True:  # repeat the request as a keepalive, because proxies close idle connections
            await asyncio.sleep(_PING_S)
            await tunnel.listen(MIRROR_PORT)

    async def _handle_pull_or_push(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a pull or a push, and note if the engine will fall back to the real registry with a login."""
        # A PUT is a push even outside `PUSH_PATH`. It arrives there after a redirect, because the engine resolves the
        # real registry's relative upload URL against the gateway.
        is_push = request.path.startswith(f"{PUSH_PATH}/") or request.method == "PUT"
        is_served = False
        try:
            response = await (self._pushes if is_push else self._mirror).handle(request)
            fallback_status = 307 if is_push else 404  # sends the engine to the real registry
            is_served = response.status != fallback_status
            return response
        finally:
            if not is_served and any(build.logins for build in self._running_builds()):
                self.has_lent_login = True

    def _configuration(self) -> str:
        """Return the script that writes the engine's `hosts.toml` files."""
        mirrors = self._store.settings.registry_mirrors.items()
        # Keep the settings in which a registry's URL names that same registry, as in `host:5000 = http://host:5000`.
        servers = {host: url for host, url in mirrors if URL(url).raw_authority == host}
        self._hosts |= {*servers, *self._pushes.registries}
        files = [
            HostsFile(
                host=host,
                server=servers.get(host, ""),
                may_pull_from_server=self._mirror.policy is not PullPolicy.NEVER,
                pushes_to_gateway=host in self._pushes.registries,
            )
            for host in sorted(self._hosts)
        ]
        return hosts_script(_CONFIGURATION, _ADDRESS, files, direct_hosts=[BUILD_REGISTRY, *self._insecure])

    def _running_builds(self) -> list[BuildOptions]:
        """Return the options of the running builds, in the order in which they began."""
        return [options for options in self._running_steps.values() if options]

    def _share_logins(self) -> None:
        """Let the mirror pull with the registry logins of all running builds."""
        logins: dict[str, RegistryAuth] = {}
        for build in self._running_builds():
            logins.update(build.logins)
        self._mirror.use_logins(logins)

    def _refuse_unrunnable_image(self, step_id: str) -> None:
        """Refuse a build without a push if a later task must run its image, and this runtime cannot."""
        if not (self._why_unrunnable and self._assign.needs_runnable_image):
            return
        *_, last_build = (step for step in self._assign.task.steps() if step.build and step.skip_reason is None)
        if step_id == last_build.id:  # later tasks get the image of the last build, through the task's outputs
            raise refused(f"a later task runs the image of this build, but {self._why_unrunnable}")

    async def _is_inside_attempt(self, registry: str) -> bool:
        """Return whether `registry` runs inside the attempt: a service or container listens on its loopback port."""
        port = loopback_port(registry)
        if not port or port in self._servers:
            return False
        # A listening socket's line has its port in hexadecimal, a remote address of zeros, and the state 0A.
        return await self.succeeds(f"cat /proc/net/tcp /proc/net/tcp6 | grep -q ':{port:04X} 0*:0000 0A'")

    async def _run_or_fail(self, script: str) -> None:
        if not await self.succeeds(script):
            raise _unreachable_error()


def _server(handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]) -> ServeConnection:
    return web.Server(handle, handler_cancellation=True, access_log=None, auto_decompress=False)


def _unreachable_error() -> ExecutionError:
    return ExecutionError(FailureClass.LOST, "the private engine could not be connected to the agent's images")
