"""End-to-end tests that infrastructure failures give a clear reason and leave nothing behind.

They cover failed image pulls, out-of-memory kills, timeouts, huge log lines, full disks and a killed Docker engine.
"""

import asyncio
import hashlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support import nightly
from tests.support.e2e.counting import let_go
from tests.support.e2e.engine_events import Engine
from tests.support.e2e.fleets import the_engine
from tests.support.e2e.processes import a_cluster, ended, output_of, until
from tests.support.e2e.progress import nothing_left, printed
from tests.support.master.fakes import Api
from tests.support.paths import ROOT
from tests.support.small_disks import a_small_disk

pytestmark = [pytest.mark.engine]

ONCE = {"limit": 0, "on": ["failure", "oom", "lost", "pull"]}


def a_definition(script: str, image: str = "busybox", **more: object) -> str:
    return json.dumps({"name": "Failing", "image": image, "run": script, "retry": ONCE} | more)


async def fail(api: Api, definition: str, timeout_s: float = 400) -> dict[str, Any]:
    done = await ended(api, (await api.submit(definition))["id"], timeout_s)
    assert done["state"] in {"failed", "lost"}, done
    attempt: dict[str, Any] = done["tasks"][-1]["attempts"][-1]
    return done | {"last": attempt}


async def test_failed_pull_names_the_image_and_follows_the_retry_policy(tmp_path: Path, engine: Engine) -> None:
    images = ("no-such-image:1", "127.0.0.1:1/team/image:1", "nowhere.invalid/image:1")
    retry = {"limit": 1, "on": ["pull"], "backoff": {"initial": 0.1}}
    async with a_cluster(tmp_path) as (_, api):
        again = fail(api, a_definition("true", "127.0.0.1:1/image:1", retry=retry))
        tried, *once = await asyncio.gather(again, *(fail(api, a_definition("true", image)) for image in images))
        for image, done in zip(images, once, strict=True):
            assert done["last"]["failure"] == "pull"
            assert image in done["reason"] and "could not be pulled" in done["reason"]
        assert [attempt["failure"] for attempt in tried["tasks"][0]["attempts"]] == ["pull", "pull"]
        await nothing_left(engine)


@pytest.mark.nightly("tests/system/agent/runtimes/common/test_containers.py")
async def test_out_of_memory_is_distinguished_from_a_failure(tmp_path: Path, engine: Engine) -> None:
    hungry = "x=x; while :; do x=$x$x; done"
    async with a_cluster(tmp_path) as (_, api):
        done = await fail(api, a_definition(hungry, resources={"memory": "32Mi"}))
        assert (done["last"]["failure"], "memory" in done["reason"]) == ("oom", True)
        await nothing_left(engine)


@pytest.mark.nightly("tests/system/agent/runtimes/common/test_contract.py")
async def test_timed_out_step_is_stopped_and_removed(tmp_path: Path, engine: Engine) -> None:
    async with a_cluster(tmp_path, agent_flags=("--stop-grace", "1s")) as (_, api):
        done = await fail(api, a_definition("trap '' TERM; while :; do sleep 1; done", timeout="1s"))
        assert (done["last"]["failure"], "exceeded its timeout" in done["reason"]) == ("timeout", True)
        await nothing_left(engine)


async def test_huge_log_line_is_stored_with_bounded_memory(tmp_path: Path, engine: Engine) -> None:
    size = nightly.seeds(220, 1_000) * 1_000_000
    async with a_cluster(tmp_path) as (owned, api):
        made = await api.submit(a_definition(f"head -c {size} /dev/zero | tr '\\0' x"))
        done = await ended(api, made["id"])
        assert done["state"] == "succeeded", done
        expected = hashlib.sha256()
        for _ in range(size // 1_000_000):
            expected.update(b"x" * 1_000_000)
        (step,) = done["tasks"][0]["attempts"][0]["steps"]
        assert (step["stdout_bytes"], step["stdout_sha256"]) == (size, expected.hexdigest())
        for role in ("master", "agent"):
            status = Path(f"/proc/{owned.running[role].pid}/status").read_text()
            assert int(status.split("VmHWM:")[1].split()[0]) < 200 * 1024, role
        await nothing_left(engine)


@pytest.mark.root
async def test_logs_that_fill_the_master_disk_fail_the_step(tmp_path: Path, engine: Engine) -> None:
    with a_small_disk(tmp_path / "master", "64m"):
        flags = {"master_flags": ("--disk-free-min", "16Mi"), "agent_flags": ("--output-wait", "2s")}
        async with a_cluster(tmp_path, **flags) as (_, api):  # type: ignore[arg-type]
            done = await fail(api, a_definition("{ yes $(printf %01000d 0) || :; } | head -c 90000000"))
            assert "disk is full" in done["reason"]
            status, refused = await api.call("POST", "/api/v1/runs", data=a_definition("true"))
            assert (status, refused["code"]) == (507, "storage")
            await nothing_left(engine)


@pytest.mark.root
async def test_step_continues_when_the_full_disk_has_space_again(tmp_path: Path, engine: Engine) -> None:
    with a_small_disk(tmp_path / "master", "64m"):
        filler = tmp_path / "master" / "filler"
        async with a_cluster(tmp_path, master_flags=("--disk-free-min", "16Mi")) as (owned, api):
            waits = "echo first; until [ -e /go ]; do sleep 0.1; done; { yes x || :; } | head -c 1000000"
            made = await api.submit(a_definition(waits))
            await printed(api, made["id"], 1)
            with filler.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler.parent).free - (1 << 20))
            async with the_engine(engine.socket) as docker:
                await let_go(docker, made["id"])
            await until(lambda: "disk is full" in owned.log_of("master"))
            filler.unlink()
            done = await ended(api, made["id"])
            assert done["state"] == "succeeded", done
            assert await output_of(api, made["id"]) == b"first\n" + b"x\n" * 500_000


@pytest.fixture
def own_engine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the directory of a private Docker engine that a test may kill."""
    directory = Path(tempfile.mkdtemp(prefix="pistage-e-"))  # short: a socket's path has at most 108 characters
    try:
        run_script("start", directory)
        run_script("images", directory, "busybox:latest")
        monkeypatch.setenv("DOCKER_HOST", f"unix://{directory}/docker.sock")
        yield directory
    finally:
        run_script("stop", directory)
        run_script("remove", directory)


def run_script(verb: str, directory: Path, *words: str) -> None:
    subprocess.run([ROOT / "scripts" / "engine", verb, directory, *words], check=True, stdout=subprocess.DEVNULL)


@pytest.mark.root
async def test_step_under_a_killed_engine_ends_with_a_clear_reason(tmp_path: Path, own_engine: Path) -> None:
    async with a_cluster(tmp_path) as (_, api):
        made = await api.submit(a_definition("echo begun; sleep 600"))
        await printed(api, made["id"], 1)
        os.kill(int((own_engine / "pid").read_text()), signal.SIGKILL)
        await asyncio.to_thread(run_script, "start", own_engine)
        done = await ended(api, made["id"])
        assert done["state"] in {"failed", "lost"}, done
        assert "engine" in done["reason"] or "signal" in done["reason"], done["reason"]
        assert await output_of(api, made["id"]) == b"begun\n"
        await nothing_left(Engine(f"{own_engine}/docker.sock", tmp_path))
