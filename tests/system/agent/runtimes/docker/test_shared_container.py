"""Tests of backward compatibility: an upgraded agent resumes Docker containers that earlier releases started.

The first release ran the commands of several steps through a shell in one shared container.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

import pytest
from aiodocker.stream import Stream

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, StepCommand
from pistage.agent.runtimes.docker.engine.attached import close
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.policy import ContainerSpec
from pistage.agent.runtimes.docker.shared_container import SharedContainer
from pistage.wire import new_id
from tests.support.agent.runtimes.contexts import client_of
from tests.support.oci_images import entry, tar_of
from tests.support.waiting import until

pytestmark = [pytest.mark.engine, pytest.mark.timeout(300)]

KEEPER = r"""
open=$1; shift
for w; do [ -d "$w" ] || { mkdir -p "$w" && [ "$open" != open ] || chmod 1777 "$w"; }; done
trap 'exit 0' TERM INT
mkdir -m 1777 /.pistage
while :; do sleep 86400 & wait $!; done
"""
WRAPPER = r"""
d=/.pistage/$1; n=$2; w=$3; shift 3
i=0; until [ -d /.pistage ]; do i=$((i+1)); [ $i -lt 300 ] || exit 125; sleep 0.1 2>/dev/null || sleep 1; done
mkdir "$d" || exit 125
trap : TERM INT HUP
if mkfifo "$d/1" "$d/2" 2>/dev/null && command -v tee >/dev/null; then
  ( trap '' TERM INT HUP PIPE; exec tee "$d/out" <"$d/1" 2>/dev/null 3>&- ) & a=$!
  ( trap '' TERM INT HUP PIPE; exec tee "$d/err" <"$d/2" 1>&2 2>/dev/null ) & b=$!
  exec 3>"$d/1" 4>"$d/2"
  echo "$$ $a $b" >"$d/pid"
else
  exec 3>&1 4>&2
  echo "$$" >"$d/pid"
fi
if cd "$w" 2>&4 3>&-; then { ( exec "$@" </dev/null >&3 2>&4 3>&- 4>&- ); c=$?; } 2>/dev/null; else c=126; fi
printf '\001%s:%s\n' "$n" "$c" >&3
printf '\001%s:%s\n' "$n" "$c" >&4
exec 3>&- 4>&-
wait
exit "$c"
"""


class Heard:
    """A log sink that collects a command's output."""

    is_discarding = False

    def __init__(self) -> None:
        self.streams = {STDOUT: b"", STDERR: b""}

    @property
    def stdout(self) -> bytes:
        return self.streams[STDOUT]

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self.streams[stream] = self.streams[stream][:offset] + chunk

    def length_of(self, stream: int) -> int:
        return len(self.streams[stream])

    async def note_gap(self, stream: int, offset: int) -> None:
        raise AssertionError


class Notes:
    """Fake journal notes left by the previous agent process."""

    is_inherited = True
    is_of_this_boot = True

    def __init__(self, **known: Any) -> None:
        self.known = known

    def read(self, key: str) -> Any:
        return self.known.get(key)

    def notes(self, prefix: str) -> Iterable[tuple[str, Any]]:
        return [(key, note) for key, note in self.known.items() if key.startswith(prefix)]

    def write(self, key: str, note: Any) -> None:
        self.known[key] = note

    async def flush(self) -> None:
        return


async def begun_before(client: Engine, name: str, text: str) -> Stream:
    """Create a container and start a command in it as the first release did. The command's output is not read."""
    words = ["/bin/sh", "-c", KEEPER, "pistage", "closed", "/workspace"]
    container = await client.create(name, {"Image": "busybox", "Entrypoint": words[:1], "Cmd": words[1:]})
    await client.start(container)
    words = ["/bin/sh", "-c", WRAPPER, "pistage", "1", "nonce1", "/workspace", "/bin/sh", "-ec", text]
    body = {"Cmd": words, "AttachStdout": True, "AttachStderr": True}
    return await client.start_exec(await client.create_exec(container, body))


async def test_a_container_of_the_first_release_is_resumed(engine: str) -> None:
    client, name = Engine(engine), f"pistage-test-{new_id()}"
    await client.connect()

    async def image() -> dict[str, Any]:
        return {"Config": {}}

    async def create(spec: ContainerSpec) -> None:
        return None  # the container already exists

    try:
        await close(
            await begun_before(client, name, "trap 'echo bye; exit 3' TERM; echo on; while :; do sleep 0.1; done")
        )
        shared = SharedContainer(
            client,
            Notes(**{"exec:1": "nonce1"}),
            context_id="c1",
            image=image,
            create=create,
            name=name,
            workdirs=("/workspace",),
            own=(),
            users=("",),
        )
        first, second = Heard(), Heard()
        running = await shared.start(StepCommand(key="1", script="it runs"))
        async with asyncio.TaskGroup() as group:
            ended = group.create_task(running.ended(first))
            await until(lambda: first.stdout == b"on\n")
            await running.signal("TERM")
            assert (await ended).code == 3
        assert first.stdout == b"on\nbye\n"
        assert (await (await shared.start(StepCommand(key="2", script="pwd; exit 4"))).ended(second)).code == 4
        assert second.stdout == b"/workspace\n"
    finally:
        await client.remove(name)
        await client.close()


async def test_an_older_supervisor_is_replaced_before_it_would_receive_secrets(engine: str) -> None:
    name = f"pistage-test-{new_id()}"
    older = b'#!/bin/sh\n[ "$1" = init ] || exit 2\n: >/.pistage/ready\nexec sleep 600\n'

    async def image() -> dict[str, Any]:
        return {"Config": {}}

    async def create(spec: ContainerSpec) -> None:
        return None  # the container already exists

    async with client_of(engine) as client:
        await client.create(name, {"Image": "busybox", "Entrypoint": [supervisor.PATH], "Cmd": ["init"]})
        try:
            await client.unpack(name, tar_of(entry(supervisor.PATH.lstrip("/"), older, mode=0o755)))
            await client.start(name)
            await until_ready(client, name)
            places: dict[str, Any] = {"workdirs": (), "own": (), "users": ("",)}
            shared = SharedContainer(client, Notes(), context_id="c1", image=image, create=create, name=name, **places)
            secrets: dict[str, Any] = {"env": {"A": "one"}, "secret_files": {"B": "two"}, "has_secrets": True}
            running = await shared.start(StepCommand(key="2", script='echo $A; cat "$B"', workdir="/", **secrets))
            assert (await running.ended(heard := Heard())).code == 0
            assert heard.stdout == b"one\ntwo"
        finally:
            await client.remove(name)


async def until_ready(client: Engine, container: str) -> None:
    body = {"Cmd": ["sh", "-c", "until [ -e /.pistage/ready ]; do sleep 0.05; done; echo"], "AttachStdout": True}
    stream = await client.start_exec(await client.create_exec(container, body))
    await stream.read_out()
    await close(stream)
