"""A Docker Engine API client, with separate errors for rejected calls and for an unreachable engine.

It uses aiodocker's public API, except where that loses information: `log` drops the stream number and reports a broken
connection as end of file, archives are held entirely in memory, and events, pulls, execs and container lists lack
options or fields. These calls are sent as raw requests.
"""

from __future__ import annotations

import asyncio
import base64
import io
import json
import ssl
import struct
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiodocker
import aiohttp
from aiodocker.execs import Exec
from aiodocker.networks import DockerNetwork
from aiodocker.volumes import DockerVolume

from pistage import platforms
from pistage.agent.runtimes.docker.engine import aiodocker_adapter
from pistage.agent.runtimes.docker.engine.address import find_engine, socket_path
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream
from pistage.agent.runtimes.docker.engine.attached import UrgentReads
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.facts import EngineFacts
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.agent.runtimes.supervisor.channel import OpenChannels
from pistage.core.plans.plan import RegistryAuth
from pistage.errors import PistageError
from pistage.file_status import exists
from pistage.files import load_key_pair, tls_trusting_file
from pistage.value import replace

_API_VERSION_MAX = (1, 51)  # the newest tested version, that of Docker 28.5
_OUTPUT = frozenset({1, 2})  # stdout and stderr; other streams carry the engine's own messages
_HEADER = struct.Struct(">BxxxL")  # precedes each log message: stream number, three unused bytes, message length
_NO_CONNECTION = 900  # aiodocker's status for a failed connection
_PATH_STAT = "X-Docker-Container-Path-Stat"  # a response header: the file's metadata, as JSON in base64
_MODE_SYMLINK = 1 << 27  # in Go's fs.FileMode
_UNKNOWN_EXIT_CODE = -1
_ZERO_TIME_START = "0001-"  # the engine reports a time that was never set as "0001-01-01T00:00:00Z"
_WATCH_AGAIN_S = 0.5
_DESCRIBE_EVERY_S = 300.0  # rarely, because Podman runs several programs for each answer
_ABSENCES_MAX = 1_000  # outages to remember; no command survives this many
_CALL_TIMEOUT_S = 120.0  # a kill or a removal waits for the kernel; nothing else takes long
_Body = str | io.BytesIO | AsyncIterator[bytes]


class Engine:
    """A client for one Docker-compatible engine.

    Calls raise `EngineGoneError` or `EngineError`, and have a timeout unless documented otherwise. An "absence" is an
    outage of the engine. The engine may return as another version, so the first call afterwards repeats `describe`.

    The constructor raises PistageError `usage` if the address, or the setting that replaces an empty one, is unusable.
    """

    def __init__(self, address: str) -> None:
        self._configured_address = address
        self._endpoint = find_engine(address)
        self.on_described: Callable[[EngineFacts], None] = lambda _: None
        self.on_warning: Callable[[Mapping[str, str], str], None] = lambda _labels, _text: None
        # An outage, or a call that fails in certain ways, is a sign that the engine may have restarted. `describe` must
        # run again if there has been a new sign since its last run, that is, if these two counts differ.
        self._restart_signs = 0
        self._restart_signs_handled = 0  # the count when the last successful `describe` began
        self._describing = asyncio.Lock()
        self.api_version = (0, 0)  # (major, minor); zeros until `connect` has negotiated it
        self.architecture = ""  # as the engine names it, such as "amd64"
        self.absence_count = 0  # number of engine outages so far
        # For each outage: its number, and its start in UTC nanoseconds and in monotonic seconds.
        self._absences: deque[tuple[int, int, float]] = deque(maxlen=_ABSENCES_MAX)
        self.urgent = UrgentReads()
        self.channels = OpenChannels(ChannelError, asyncio.create_task)  # noqa: TID251 - `close` ends them
        self.is_away = False  # whether the engine is down, as detected by `watch`
        self._docker: aiodocker.Docker | None = None
        self._connector: aiohttp.BaseConnector | None = None

    @property
    def address(self) -> str:
        return self._endpoint.address

    @property
    def socket_path(self) -> str | None:
        return socket_path(self.address)

    async def connect(self) -> dict[str, Any]:
        """Find the engine, connect to it and return its version information."""
        await self.close()
        endpoint = find_engine(self._configured_address)  # a socket may have appeared since the last try
        self._endpoint = endpoint
        # A connector allows 100 connections by default, and each wait for a container takes one.
        if self.socket_path is not None:
            self._connector = aiohttp.UnixConnector(self.socket_path, limit=0)
            url = "unix://localhost"
        else:
            tls = _tls_of(endpoint.certificates, endpoint.certificates_origin) if endpoint.certificates else None
            self._connector = aiohttp.TCPConnector(limit=0, ssl=tls or False)
            scheme = "https" if tls else "http"
            _, _, host_and_port = self.address.partition("://")
            url = f"{scheme}://{host_and_port}"
        self._docker = aiodocker.Docker(url, connector=self._connector)
        try:
            return await self._negotiate()
        except BaseException:
            await self.close()
            raise

    async def describe(self, version: Mapping[str, Any] | None = None) -> EngineFacts:
        """Ask for the engine's version and abilities, and pass them to `on_described`. Only raises EngineGoneError.

        Directly after `connect`, pass its result as `version` to save a request.
        """
        restart_signs = self._restart_signs
        try:
            facts = EngineFacts(version=version or await self._negotiate(), info=await self._fetch("info"))
        except EngineError as error:
            raise EngineGoneError(f"it did not describe itself: {error.message}") from None
        if facts.is_podman:
            with suppress(EngineError, KeyError):
                about = await self._fetch("libpod/info")
                facts = replace(facts, registries=about.get("registries"))
                if facts.has_cgroup_v2:
                    facts = replace(facts, controllers=tuple(about["host"]["cgroupControllers"] or ()))
        self._restart_signs_handled = restart_signs
        self.on_described(facts)
        return facts

    async def keep_described(self) -> None:
        """Repeat `describe` until cancelled, because a proxy can hide a restart of the engine from `watch`."""
        while True:
            await asyncio.sleep(_DESCRIBE_EVERY_S)
            with suppress(EngineGoneError):
                async with self._describing:
                    await self.describe()

    async def _negotiate(self) -> dict[str, Any]:
        """Select the newest tested API version that the engine supports, or else the engine's oldest.

        Return the engine's version information.
        """
        version = await self._fetch("version", versioned=False)
        try:
            oldest = _parse_api_version(version.get("MinAPIVersion") or "0.0")
            newest = _parse_api_version(version["ApiVersion"])
        except KeyError, ValueError:
            raise EngineGoneError("it reports no valid API version") from None
        # Use `_API_VERSION_MAX`, or the nearest version in the engine's range from `oldest` to `newest`.
        preferred = max(oldest, _API_VERSION_MAX)
        major, minor = min(newest, preferred)
        self.api_version = (major, minor)
        self.architecture = str(version.get("Arch") or "amd64")
        if self._docker is not None:
            self._docker.api_version = f"v{major}.{minor}"
        return version

    async def _fetch(self, path: str, *, versioned: bool = True) -> dict[str, Any]:
        """Fetch a part of the engine's description. Unlike other calls, this does not wait for `describe`."""
        async with (
            self._translating(f"GET {path}", _CALL_TIMEOUT_S) as docker,
            aiodocker_adapter.request(docker, "GET", path, versioned=versioned) as response,
        ):
            try:
                return dict(json.loads(await response.read()))
            except ValueError, TypeError:
                raise EngineGoneError(f"its answer to /{path} is not a JSON object") from None

    async def close(self) -> None:
        """Close every connection."""
        await self.channels.close()
        if self._docker is not None:
            await self._docker.close()
            self._docker = None
        if self._connector is not None:
            await self._connector.close()
            self._connector = None

    async def watch(self) -> None:
        """Detect every engine outage, however brief, by holding an event stream open. Runs until cancelled."""
        query = {"filters": json.dumps({"type": ["daemon"]})}
        while True:
            try:
                async with self._request("GET", "events", query=query) as response:
                    self.is_away = False
                    async for _ in response.content.iter_any():
                        pass  # the only daemon event is a reload, which is irrelevant
            except EngineGoneError:
                pass
            except EngineError:
                self.is_away = False
                return  # this engine does not support daemon events
            self.note_absence()
            await asyncio.sleep(_WATCH_AGAIN_S)

    def note_absence(self) -> None:
        """Record the start of an engine outage, unless one is already in progress."""
        if not self.is_away:
            self.is_away = True
            self._restart_signs += 1
            self.absence_count += 1
            self._absences.append((self.absence_count, time.time_ns(), time.monotonic()))

    def absences_after(self, count: int) -> list[tuple[int, float]]:
        """Return the times at which the container engine became unreachable, skipping the first `count` outages.

        Each time is given by two of the agent's clocks, as a pair of UTC nanoseconds and monotonic seconds.
        """
        return [(at_ns, at_s) for number, at_ns, at_s in self._absences if number > count]

    async def clock_ahead_ns(self) -> int:
        """Return how many nanoseconds the engine's clock is ahead of the agent's."""
        # A local engine on Linux shares the agent's clock. On macOS, it runs in a virtual machine with its own.
        if self.socket_path is not None and platforms.IS_LINUX:
            return 0
        before_ns = time.time_ns()
        info = await self.info()
        midpoint_ns = (before_ns + time.time_ns()) // 2  # the best guess of when the engine read its clock
        try:
            engine_time = datetime.fromisoformat(str(info["SystemTime"]))
        except KeyError, ValueError:
            return 0
        return int(engine_time.timestamp() * 1_000_000) * 1_000 - midpoint_ns

    # --- calls ----------------------------------------------------------------------------------------------

    async def json(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: Any = None,
        timeout_s: float | None = _CALL_TIMEOUT_S,
        versioned: bool = True,
    ) -> Any:
        """Send a request and return the decoded JSON response, or None if it is empty.

        With `timeout_s=None`, the call may wait forever.
        """
        data = None if body is None else json.dumps(body)
        async with self._request(
            method, path, query=query, data=data, versioned=versioned, timeout_s=timeout_s
        ) as response:
            text = await response.text()
        return json.loads(text) if text.strip() else None

    @asynccontextmanager
    async def _request(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        data: _Body | None = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
        versioned: bool = True,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        async with (
            self._calling(f"{method} {path}", timeout_s) as docker,
            aiodocker_adapter.request(
                docker, method, path, query=query, data=data, headers=headers, versioned=versioned
            ) as response,
        ):
            yield response

    @asynccontextmanager
    async def _calling(self, call: str, timeout_s: float | None = _CALL_TIMEOUT_S) -> AsyncIterator[aiodocker.Docker]:
        """Yield the aiodocker client as `_translating` does, with an API version that the engine accepts.

        If the engine answers with status 400, the API version is negotiated again. A different version means that the
        engine was replaced during the call, which raises `EngineGoneError`.
        """
        version_used = self.api_version
        try:
            async with self._translating(call, timeout_s) as docker:
                await self._describe_if_stale()
                version_used = self.api_version  # `describe` may have changed it
                yield docker
        except EngineGoneError:
            self._restart_signs += 1
            raise
        except EngineError as error:
            if error.status == HTTPStatus.BAD_REQUEST:  # also the answer to an unsupported API version
                self._restart_signs += 1
                await self._describe_if_stale()
                if self.api_version != version_used:
                    raise EngineGoneError(f"it was replaced by another version: {error.message}") from None
            raise

    async def _describe_if_stale(self) -> None:
        """Repeat `describe` if the engine may have restarted. Concurrent callers share one repetition."""
        if self._restart_signs_handled != self._restart_signs:
            async with self._describing:
                if self._restart_signs_handled != self._restart_signs:
                    await self.describe()

    @asynccontextmanager
    async def _translating(self, call: str, timeout_s: float | None) -> AsyncIterator[aiodocker.Docker]:
        """Yield the aiodocker client, and translate its errors into `EngineError` or `EngineGoneError`.

        `call` names the operation in the timeout message.
        """
        if self._docker is None:
            raise EngineGoneError("not connected")
        try:
            async with asyncio.timeout(timeout_s):
                yield self._docker
        except aiodocker.DockerError as error:
            raise _translated(error) from None
        except TimeoutError:
            raise EngineGoneError(f"the engine did not answer {call} in time") from None
        except (aiohttp.ClientError, OSError) as error:
            raise EngineGoneError(str(error) or type(error).__name__) from None

    async def _inspect_or_none(
        self, call: str, inspect: Callable[[aiodocker.Docker], Awaitable[dict[str, Any]]]
    ) -> dict[str, Any] | None:
        """Return an object's inspect data, or None if the object does not exist.

        Retry once after an error other than 404, because Podman answers 500 if the object is removed during the call.
        """
        for is_last_try in (False, True):
            try:
                async with self._calling(call) as docker:
                    return await inspect(docker)
            except EngineError as error:
                if error.status == 404:
                    break
                if is_last_try:
                    raise
        return None

    async def info(self) -> Mapping[str, Any]:
        """Return the engine's system information (`/info`)."""
        async with self._calling("info") as docker:
            return await docker.system.info()

    async def attach(self, container: str) -> Stream:
        """Attach to a container's output, without a timeout. Call this before starting it, to miss nothing."""
        async with self._calling("attach", None) as docker:
            return await aiodocker_adapter.attach(docker, container).__aenter__()

    async def start_exec(self, exec_id: str) -> Stream:
        """Start an exec and attach to it, without a timeout."""
        async with self._calling("exec start", None) as docker:
            return await Exec(docker, exec_id, tty=False).start().__aenter__()

    async def detach_exec(self, exec_id: str) -> None:
        """Start an exec without attaching to it."""
        async with self._calling("exec start") as docker:
            await Exec(docker, exec_id, tty=False).start(detach=True)

    async def logs(
        self, container: str, *, is_following: bool, tail: int | None = None, since_s: float | None = None
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Yield the stream number and the timestamped message of each entry in a container's log.

        `tail` limits the result to the last entries, and `since_s` to those from that Unix time on. Iteration stops at
        the end of the log, which a restarted engine sometimes reports too early while following. Raise
        `EngineGoneError` if the connection breaks.
        """
        query = {"stdout": "1", "stderr": "1", "timestamps": "1", "follow": "1" if is_following else "0"}
        if tail is not None:
            query["tail"] = str(tail)
        if since_s is not None:
            query["since"] = f"{since_s:.9f}"
        async with self._request("GET", f"containers/{container}/logs", query=query) as response:
            rest = b""  # received, but not yet yielded
            async for chunk in response.content.iter_any():
                rest += chunk
                position = 0
                while len(rest) - position >= _HEADER.size:
                    stream, length = _HEADER.unpack_from(rest, position)
                    start = position + _HEADER.size
                    end = start + length
                    if end > len(rest):  # the message continues in the next chunk
                        break
                    message = rest[start:end]
                    if stream not in _OUTPUT:
                        raise EngineGoneError(f"it reported: {message.decode('utf-8', 'replace')}")
                    yield stream, message
                    position = end
                rest = rest[position:]
            if rest:
                raise EngineGoneError("the log stream ended unexpectedly")

    # --- containers -----------------------------------------------------------------------------------------

    async def create(self, name: str, body: Mapping[str, Any]) -> str:
        """Create a container and return its id. Each warning goes to `on_warning`, with the container's labels."""
        answer = await self.json("POST", "containers/create", query={"name": name}, body=body)
        for warning in answer.get("Warnings") or ():
            self.on_warning(body.get("Labels") or {}, str(warning))
        return str(answer["Id"])

    async def unpack(self, container: str, archive: bytes, *, replaces_directories: bool = False) -> None:
        """Unpack a tar archive at the root of a container, which need not be running."""
        path = f"containers/{container}/archive"
        headers = {"Content-Type": "application/x-tar"}
        query = {"path": "/", "noOverwriteDirNonDir": "0" if replaces_directories else "1"}
        data = io.BytesIO(without_padding(archive))  # a file object is sent in chunks
        async with self._request("PUT", path, query=query, data=data, headers=headers, timeout_s=_CALL_TIMEOUT_S):
            pass

    async def pack(self, container: str, path: str, *, bytes_max: int) -> bytes | None:
        """Return a tar archive of a directory in a container, or None if it exceeds `bytes_max`.

        The container need not be running. A symbolic link at `path` counts as missing.
        """
        packed = bytearray()
        async with self.packed(container, path, timeout_s=_CALL_TIMEOUT_S) as tar:
            async for chunk in tar.iter_any():
                packed += chunk
                if len(packed) > bytes_max:
                    return None
        return bytes(packed)

    @asynccontextmanager
    async def packed(
        self, container: str, path: str, *, timeout_s: float | None = None
    ) -> AsyncIterator[aiohttp.StreamReader]:
        """Yield a streamed tar archive of a file or directory in a container, which need not be running.

        A symbolic link at `path` gives a 404. Podman would send its target, which a step may be unable to read.
        """
        route = f"containers/{container}/archive"
        async with self._request("GET", route, query={"path": path}, timeout_s=timeout_s) as response:
            stat = response.headers.get(_PATH_STAT)
            # Docker writes standard Base64, and Podman the URL-safe kind.
            if stat and json.loads(base64.b64decode(stat.replace("-", "+").replace("_", "/")))["mode"] & _MODE_SYMLINK:
                raise EngineError(HTTPStatus.NOT_FOUND, f"{path} is a symbolic link")
            yield response.content

    async def start(self, container: str) -> None:
        """Start a container. Do nothing if it is already running."""
        async with self._calling("start") as docker:
            await docker.containers.container(container).start()

    async def wait(self, container: str) -> int:
        """Wait without a timeout until a container exits, and return its exit code, or -1 if that is unknown."""
        while True:
            async with self._calling("wait", None) as docker:
                code = int((await docker.containers.container(container).wait())["StatusCode"])
            if code >= 0:
                return code
            # Podman answers -1 if the wait failed or the container is being removed.
            inspected = await self.inspect(container) or {}
            state = inspected.get("State") or {}
            if state.get("Status") in {"exited", "created"}:
                # A container that ran during a power failure has the exit code 0, but no end time.
                has_end_time = not state["FinishedAt"].startswith(_ZERO_TIME_START)
                return int(state["ExitCode"]) if has_end_time else _UNKNOWN_EXIT_CODE
            await asyncio.sleep(_WATCH_AGAIN_S)

    async def status(self, container: str) -> str | None:
        """Return a container's status, such as "running" or "exited", or None if the container does not exist."""
        inspected = await self.inspect(container)
        return None if inspected is None else str(inspected["State"]["Status"])

    async def inspect(self, container: str) -> dict[str, Any] | None:
        """Return a container's inspect data, or None if the container does not exist."""
        return await self._inspect_or_none("inspect", lambda docker: docker.containers.container(container).show())

    async def kill(self, container: str, signal: str) -> None:
        """Send a signal to a container. Do nothing if it is not running."""
        try:
            async with self._calling("kill") as docker:
                await docker.containers.container(container).kill(signal=signal)
        except EngineError as error:
            if error.status not in {404, 409} and await self.status(container) == "running":
                raise

    async def remove(self, container: str) -> None:
        """Kill and remove a container with its anonymous volumes, and wait until it is gone."""
        for _ in range(20):
            try:
                async with self._calling("remove") as docker:
                    await docker.containers.container(container).delete(force=True, v=True)
                return
            except EngineError as error:
                if error.status == 404:
                    return
                container_status = await self.status(container)
                if container_status is None:
                    return
                # An earlier removal may be in progress. Docker answers 409, but reports "running" until the kill.
                is_being_removed = container_status == "removing" or error.status == 409
                if not is_being_removed:
                    raise
                await asyncio.sleep(0.25)
        raise EngineGoneError(f"timed out removing container {container[:12]}")

    async def processes(self, container: str) -> list[str] | None:
        """Return the command lines in a container without starting a process there, or None if the engine cannot."""
        # Try Podman's own API, then Docker's with two sets of `ps` options. The command line is always the last column.
        for api, arguments in (("libpod/", "args"), ("", "-eww -o pid,args"), ("", "-o pid,args")):
            with suppress(EngineError):
                table = await self.json("GET", f"{api}containers/{container}/top", query={"ps_args": arguments})
                return [row[-1] for row in table["Processes"] or ()]
        return None

    async def create_exec(self, container: str, body: Mapping[str, Any]) -> str:
        """Create an exec in a running container and return its id."""
        answer = await self.json("POST", f"containers/{container}/exec", body=body)
        return str(answer["Id"])

    async def exec_state(self, exec_id: str) -> dict[str, Any] | None:
        """Return an exec's inspect data, or None if the engine has discarded it."""
        return await self._inspect_or_none("exec inspect", lambda docker: docker.containers.exec(exec_id).inspect())

    # --- images ---------------------------------------------------------------------------------------------

    async def image(self, name: str) -> dict[str, Any] | None:
        """Return an image's inspect data, or None if the engine does not have the image."""
        return await self._inspect_or_none("image inspect", lambda docker: docker.images.inspect(name))

    async def image_ids(self) -> set[str]:
        """Return the ids of all images in the engine."""
        async with self._calling("the list of images") as docker:
            return {str(image["Id"]) for image in await docker.images.list()}

    async def remove_image(self, name: str) -> bool:
        """Untag an image, and remove it if that was its last name.

        Return False if a container or another image needs it.
        """
        try:
            async with self._calling("image remove") as docker:
                await docker.images.delete(name, noprune=True)
        except EngineError as error:
            if error.status == HTTPStatus.NOT_FOUND:  # it is gone already
                return True
            if error.status == HTTPStatus.CONFLICT:
                return False
            raise
        return True

    async def tag_image(self, name: str, tag: str) -> None:
        """Give the image `name` the additional name `tag`."""
        repository, colon, version = tag.rpartition(":")
        has_version = bool(colon) and "/" not in version  # in "host:5000/app", the colon precedes a port
        query = {"repo": repository, "tag": version} if has_version else {"repo": tag, "tag": "latest"}
        await self.json("POST", f"images/{name}/tag", query=query)

    async def save_image(self, name: str, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass an archive of an image to `write` in chunks, without a timeout."""
        async with self._request("GET", f"images/{name}/get") as response:
            async for chunk in response.content.iter_any():
                await write(chunk)

    async def load_image(self, archive: AsyncIterator[bytes]) -> None:
        """Load the images in an archive, without a timeout."""
        headers = {"Content-Type": "application/x-tar"}
        async with self._request(
            "POST", "images/load", query={"quiet": "1"}, data=archive, headers=headers
        ) as response:
            async for line in response.content:
                _parse_progress(line)  # raises if the line reports an error

    async def ask_registry(self, name: str) -> None:
        """Raise `EngineError` unless the engine can access the image in its registry anonymously. Nothing is pulled."""
        async with self._request("GET", f"distribution/{name}/json", timeout_s=_CALL_TIMEOUT_S):
            pass

    async def fetch_digest(self, name: str, auth: RegistryAuth | None) -> str:
        """Return an image's digest from its registry without pulling it, or raise `EngineError`.

        The request counts against the registry's rate limit.
        """
        headers = {"X-Registry-Auth": _registry_header(auth)} if auth and auth.username else {}
        async with self._request(
            "GET", f"distribution/{name}/json", headers=headers, timeout_s=_CALL_TIMEOUT_S
        ) as response:
            return str((await response.json())["Descriptor"]["digest"])

    async def pull(
        self, name: str, auth: RegistryAuth | None, *, timeout_s: float, on_line: Callable[[Any], None] = lambda _: None
    ) -> None:
        """Pull an image, passing each progress line to `on_line`.

        On failure, raise `EngineError` with the message from the engine or registry.
        """
        headers = {"X-Registry-Auth": _registry_header(auth)} if auth and auth.username else {}
        _, _, last_part = name.rpartition("/")  # in "host:5000/app", the colon precedes a port, not a tag
        has_tag = "@" in name or ":" in last_part
        query = {"fromImage": name}
        if not has_tag:
            query["tag"] = "latest"  # otherwise the engine pulls every tag
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._request("POST", "images/create", query=query, headers=headers) as response,
            ):
                async for line in response.content:
                    on_line(_parse_progress(line))
        except TimeoutError:
            raise EngineError(504, f"it took longer than {timeout_s:g} s") from None

    # --- networks and volumes -------------------------------------------------------------------------------

    async def volume(self, name: str) -> dict[str, Any] | None:
        """Return a volume's inspect data, or None if the volume does not exist."""
        return await self._inspect_or_none("volume inspect", lambda docker: DockerVolume(docker, name).show())

    async def create_volume(self, body: Mapping[str, Any]) -> None:
        """Create a volume. Do nothing if one with that name exists."""
        async with self._calling("volume create") as docker:
            await docker.volumes.create(dict(body))

    async def remove_volume(self, name: str) -> None:
        """Remove a volume. Raise `EngineError` (409) if a container uses it."""
        async with self._calling("volume remove") as docker:
            await DockerVolume(docker, name).delete()

    async def create_network(self, body: Mapping[str, Any]) -> None:
        async with self._calling("network create") as docker:
            await docker.networks.create(dict(body))

    async def connect_network(self, network: str, body: Mapping[str, Any]) -> None:
        """Connect a container to a network."""
        async with self._calling("network connect") as docker:
            await DockerNetwork(docker, network).connect(dict(body))

    async def remove_network(self, network: str) -> None:
        """Remove a network. Raise `EngineError` if a container uses it."""
        async with self._calling("network remove") as docker:
            await DockerNetwork(docker, network).delete()

    async def listed(self, kind: str, labels: Sequence[str]) -> list[dict[str, Any]]:
        """List the "containers" (including stopped ones), "networks" or "volumes" that have all of these labels."""
        filters = {"label": list(labels)}
        if kind == "containers":
            return list(await self.json("GET", "containers/json", query={"filters": json.dumps(filters), "all": "1"}))
        async with self._calling(f"the list of {kind}") as docker:
            if kind == "networks":
                return await docker.networks.list(filters=filters)
            return list((await docker.volumes.list(filters=filters)).get("Volumes") or [])


def _parse_progress(line: bytes) -> Any:
    """Parse a line of a progress stream. Raise `EngineError` if it reports an error."""
    progress = json.loads(line) if line.strip() else {}
    detail = progress.get("errorDetail") or {}
    if detail or progress.get("error"):
        raise EngineError(500, str(detail.get("message") or progress.get("error") or detail))
    return progress


def _parse_api_version(version: object) -> tuple[int, int]:
    major, _, minor = str(version).partition(".")
    return int(major), int(minor)


def _tls_of(directory: Path, origin: str) -> ssl.SSLContext:
    """Build a TLS context from the files in `directory`. Raise `EngineGoneError` if one is unusable."""
    authority, certificate, key = (directory / name for name in ("ca.pem", "cert.pem", "key.pem"))
    try:
        context = tls_trusting_file(authority, what="the CA")
        if exists(certificate) or exists(key):
            load_key_pair(context, certificate.read_bytes(), key.read_bytes())
    except (OSError, PistageError) as error:  # includes SSLError
        raise EngineGoneError(f"cannot load the TLS certificates in {directory} ({origin}): {error}") from None
    return context


def _translated(error: aiodocker.DockerError) -> Exception:
    if error.status == _NO_CONNECTION:
        return EngineGoneError(error.message)
    return EngineError(error.status, error.message)


def _registry_header(auth: RegistryAuth) -> str:
    fields = {"username": auth.username, "password": auth.password, "serveraddress": auth.server_address}
    return base64.urlsafe_b64encode(json.dumps(fields).encode()).decode()
