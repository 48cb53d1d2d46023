"""Tests of building a container's root file system from an image with symlinks or declared volumes.

They use the `oci` runtime, which runs containers without a Docker daemon.
"""

import tarfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.oci.tools import find_tool
from pistage.core.model import State
from pistage.core.plans.plan import HealthCheck, Mount, Service, Volume
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.agent.runtimes.oci import leaving_nothing
from tests.support.oci_images import Entry, Layer, entry, write_archive

pytestmark = [pytest.mark.root, pytest.mark.runc, pytest.mark.busybox]


def link(name: str, target: str) -> Entry:
    return entry(name, kind=tarfile.SYMTYPE, linkname=target)


def image_with(tmp_path: Path, name: str, *entries: Entry, **configuration: Any) -> Path:
    shell = entry("bin/busybox", Path(str(find_tool("busybox"))).read_bytes(), mode=0o755)
    base = Layer.of(shell, *(link(f"bin/{one}", "busybox") for one in ("sh", "stat", "readlink")), pack=bytes)
    return write_archive(tmp_path / f"{name}.tar", f"{name}:1", [base, Layer.of(*entries)], **configuration)


async def words_of(master: FakeMaster, image: str, text: str, *targets: str) -> list[str]:
    mounts = tuple(Mount(kind="volume", source="v", target=target) for target in targets)
    work = with_contexts(task(script(text), image=image), mounts=mounts)
    end = await master.run(work, volumes=(Volume(name="v"),))
    assert end.result.state is State.SUCCEEDED, (end.result, master.stderr(end.attempt_id))
    return master.stdout(end.attempt_id).decode().split()


async def test_symlinks_in_an_image_cannot_redirect_mounts(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    moved = [link(name, f"/elsewhere/{name}") for name in ("proc", "sys", "dev", ".pistage")]
    etc = [entry("etc/", mode=0o775), link("etc/resolv.conf", "/proc/net/pnp")]
    archives = [
        image_with(tmp_path, "links", *moved, *etc, link("alias", "/.pistage")),
        image_with(tmp_path, "owned", entry("etc/", uid=7)),
    ]
    looks = "stat -c %F /proc /sys /dev /.pistage; stat -c %a /etc; readlink /etc/mtab; test -f /.dockerenv"
    async with leaving_nothing(tmp_path / "agent"):
        await start_agent(runtime="oci", oci_outbound=False, image_archives=archives)
        assert await words_of(master, "links:1", looks, "/alias") == [*["directory"] * 4, "775", "/proc/mounts"]
        assert await words_of(master, "owned:1", "stat -c %u /etc") == ["7"]


async def test_volume_declared_by_an_image_exists_as_a_directory(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    archive = image_with(tmp_path, "store", Volumes={"/var/lib/store": {}})
    health = HealthCheck(command="test -d /var/lib/store", interval_s=0.01, retries=1)
    service = Service(name="store", image="store:1", command=("busybox", "sleep", "600"), health=health)
    async with leaving_nothing(tmp_path / "agent"):
        await start_agent(runtime="oci", oci_outbound=False, image_archives=[archive])
        end = await master.run(replace(task(script(health.command), image="store:1"), services=(service,)))
        assert end.result.state is State.SUCCEEDED, end.result


async def test_volume_receives_owners_and_modes_through_a_link_in_the_image(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    files = entry("srv/db/deep/rows", b"abc", mode=0o4750, uid=7), link("srv/db/last", "/nowhere"), link("at", "/srv")
    async with leaving_nothing(tmp_path / "agent"):
        await start_agent(runtime="oci", oci_outbound=False, image_archives=[image_with(tmp_path, "db", *files)])
        found = await words_of(master, "db:1", "stat -c '%u %a %s' /v/deep/rows; readlink /v/last", "/at/db", "/v")
        assert found == ["7", "4750", "3", "/nowhere"]
