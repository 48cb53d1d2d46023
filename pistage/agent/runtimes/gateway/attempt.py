"""The image gateway of one attempt."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aiohttp import web

from pistage.agent.files.image_blobs import ImageBlobs
from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, FetchLogin, ShellPipes, refused
from pistage.agent.runtimes.common.private_engine import BUILD_REGISTRY, DOCKER_HOST
from pistage.agent.runtimes.common.registry.image_files import WriteChunk
from pistage.agent.runtimes.gateway.build_registry import BuildRegistry
from pistage.agent.runtimes.gateway.loopback import LoopbackRegistry, loopback_port
from pistage.agent.runtimes.gateway.mirror import RegistryMirror
from pistage.agent.runtimes.gateway.store import GatewayStore
from pistage.agent.runtimes.gateway.tunnel import PortTunnel, ServeConnection
from pistage.background import all_of, running
from pistage.core.plans.plan import FailureClass
from pistage.core.runtimes import PullPolicy
from pistage.wire import Assign

#: The mirror's port in the engine. Steps share the engine's ports, and hardly any program uses this one.
MIRROR_PORT: Final = 1009
_EXPOSED: Final = "gateway:"  # journal key prefix of the loopback registries that the engine can reach
_CONFIGURATION: Final = "/etc/docker/certs.d"
_ANSWER_S, _RECONNECT_S = 60.0, 1.0

#: Starts a subcommand of the step supervisor as root in the engine's container. Raises ExecutionError on failure.
StartInEngine = Callable[[Sequence[str]], Awaitable[ShellPipes]]


class AttemptGateway:
    """Connects a private engine to the agent. `serve` must be running while the other methods are used.

    The engine contacts the registries in `insecure` directly, because its flags for them do not apply with a mirror.
    """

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
    ) -> None:
        self._store, self._assign, self._notebook, self._start = store, assign, notebook, start
        self._remark, self._insecure = remark, insecure
        self._mirror = RegistryMirror(store, assign, fetch_login, self._is_nested, remark)
        self._servers = {MIRROR_PORT: _server(self._mirror.handle)}
        for _, registry in notebook.notes(_EXPOSED):
            self._servers[loopback_port(registry)] = _server(LoopbackRegistry(registry).handle)
        self._tunnel: PortTunnel | None = None
        self._is_connected = asyncio.Event()

    def add_registry(self, blobs: ImageBlobs, open_image: Callable[[str], Awaitable[bool]]) -> BuildRegistry:
        """Serve the attempt's built images and layer caches. Call this before `serve`."""
        registry = BuildRegistry(blobs, open_image)
        self._servers[loopback_port(BUILD_REGISTRY)] = _server(registry.handle)
        self._servers[MIRROR_PORT] = _server(partial(registry.handle, mirror=self._mirror.handle))
        return registry

    @property
    def store(self) -> GatewayStore:
        return self._store

    async def serve(self) -> None:
        """Keep the tunnel to the running engine open until cancelled."""
        while True:
            with suppress(ExecutionError):
                pipes = await self._start(["tunnel"])
                try:
                    self._tunnel = PortTunnel(pipes, self._servers)
                    async with running(self._open_ports(self._tunnel)):
                        await self._tunnel.run()
                finally:
                    self._is_connected.clear()
                    await pipes.close()
            await asyncio.sleep(_RECONNECT_S)

    async def _open_ports(self, tunnel: PortTunnel) -> None:
        for port in [*self._servers]:
            if not await tunnel.listen(port) and port == MIRROR_PORT:
                raise ExecutionError(FailureClass.LOST, "the tunnel of the previous agent process is still ending")
        self._is_connected.set()

    async def connect(self) -> None:
        """Make the engine use the mirror, and wait until that works. Raises ExecutionError on failure."""
        # The first line stops the engine from pulling from the registry itself.
        lines = ['capabilities = ["push"]'] if self._mirror.policy is PullPolicy.NEVER else []
        lines += [f'[host."http://127.0.0.1:{MIRROR_PORT}"]', 'capabilities = ["pull", "resolve"]']
        directories = shlex.join(f"{_CONFIGURATION}/{one}" for one in ("_default", BUILD_REGISTRY, *self._insecure))
        script = f"mkdir -p {directories} && printf '%s\\n' {shlex.join(lines)} >{_CONFIGURATION}/_default/hosts.toml"
        try:
            async with asyncio.timeout(_ANSWER_S):
                await all_of((self._require(script), self._is_connected.wait()))
        except TimeoutError:
            raise _unreachable() from None

    async def use_policy(self, pull: PullPolicy | None) -> None:
        """Apply a pull policy from here on, or the agent's default for None. Raises ExecutionError on failure."""
        before, self._mirror.policy = self._mirror.policy, pull or self._store.own.tags.default
        if (before is PullPolicy.NEVER) != (self._mirror.policy is PullPolicy.NEVER):
            await self.connect()

    async def expose(self, registries: Iterable[str]) -> None:
        """Let the engine reach those of `registries` that are on the agent's loopback.

        A registry that the attempt itself runs on that port takes precedence. Raises ExecutionError on failure.
        """
        for registry in sorted(registries):
            if not (port := loopback_port(registry)) or port in self._servers or await self._is_nested(registry):
                continue
            if not self._assign.is_trusted:
                raise refused(f"an untrusted run cannot use the registry {registry} on the agent's loopback")
            self._notebook.write(f"{_EXPOSED}{port}", registry)
            self._servers[port] = _server(LoopbackRegistry(registry).handle)
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_S):
                    await self._is_connected.wait()
                    if self._tunnel is not None and await self._tunnel.listen(port):
                        continue
            raise ExecutionError(FailureClass.FAILURE, f"the private engine cannot listen on {registry}")

    async def export(self, name: str) -> bool:
        """Push the built image `name` from the engine to the build registry, and return whether that has worked."""
        docker, target = f"docker -H {DOCKER_HOST} image", f"{BUILD_REGISTRY}/image:{name.rpartition(':')[2]}"
        return await self._succeeds(f"({docker} tag {name} {target} && {docker} push -q {target}) >&2")

    async def _is_nested(self, registry: str) -> bool:
        """Return whether `registry` is on loopback, and a service or container of the attempt listens on its port."""
        if not (port := loopback_port(registry)) or port in self._servers:
            return False
        return await self._succeeds(f"cat /proc/net/tcp /proc/net/tcp6 | grep -q ':{port:04X} 0*:0000 0A'")

    async def _require(self, script: str) -> None:
        if not await self._succeeds(script):
            raise _unreachable()

    async def _succeeds(self, script: str) -> bool:
        chunks: list[bytes] = []

        async def note(chunk: bytes) -> None:
            chunks[:] = [chunk]

        await self._run(f"{script} && echo", note)
        return bool(chunks)

    async def _run(self, script: str, write: WriteChunk) -> None:
        pipes = await self._start(["feed", "/dev/null", "/bin/sh", "-c", f"exec 2>/dev/null; {script}"])
        try:
            while chunk := await pipes.read():
                await write(chunk)
        finally:
            await pipes.close()


def _server(handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]) -> ServeConnection:
    return web.Server(handle, handler_cancellation=True, access_log=None, auto_decompress=False)


def _unreachable() -> ExecutionError:
    return ExecutionError(FailureClass.LOST, "the private engine could not be connected to the agent's images")
