"""End-to-end tests of debugging: a step fails on a missing file, `pistage debug` creates it, and `resume` continues."""

import os
import subprocess
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from tests.support import program
from tests.support.agent.runtimes.oci import no_containers_left, oci_settings
from tests.support.e2e.processes import a_cluster, until
from tests.support.e2e.secure_masters import SecureMasters
from tests.support.e2e.terminals import in_a_terminal, said
from tests.support.e2e.watching import Engine
from tests.support.kubernetes.agents import flags_in
from tests.support.kubernetes.cluster import Namespace

Call = Callable[..., Awaitable[tuple[int, bytes, bytes]]]

BUILD = """
name: Build
image: busybox
retry: 0
uses:
  test:
    steps:
      - {name: clone, run: echo cloned >>ran}
      - {name: install, run: echo installed >>ran}
      - {name: check, run: cat config, env: {WANTED: mended}}
      - {name: tell, run: cat ran}
"""
TASK = "Build#1/test"
BY_NIGHT = pytest.mark.nightly("tests/system/agent/runtimes/common/test_contract.py")


def run_and_hold(
    environ: Mapping[str, str], directory: Path, *flags: str
) -> AbstractAsyncContextManager[subprocess.Popen[bytes]]:
    (directory / "build.yaml").write_text(BUILD)
    return in_a_terminal(environ, directory / "run.log", "run", "--hold", "30m", *flags, str(directory / "build.yaml"))


async def mend_and_resume(call: Call, running: subprocess.Popen[bytes], log: Path) -> None:
    await said(running, log, f"pistage resume '{TASK}'")
    code, _, err = await call("debug", TASK, "--", "sh", "-c", 'echo "$WANTED" >config')
    assert code == 0, err
    code, _, err = await call("resume", TASK)
    assert code == 0, err
    await until(lambda: running.poll() is not None)
    assert running.returncode == 0, log.read_text()
    printed = [line.partition(" | ")[::2] for line in log.read_text().splitlines() if " | " in line]
    failed, mark, mended = [text for step, text in printed if step == "test/check"]
    assert ("config" in failed, mark, mended) == (True, "--- pistage: resumed by cluster, try 2 ---", "mended")
    assert [text for step, text in printed if step == "test/tell"] == ["cloned", "installed"], "each of them ran once"


@pytest.mark.engine
async def test_debug_and_resume_survive_a_leader_kill_in_a_tls_cluster(tmp_path: Path, engine: Engine) -> None:
    masters = SecureMasters(tmp_path)
    masters.environ |= {"PISTAGE_SERVER": ",".join(masters.secure_urls), "PISTAGE_TLS_CA": masters.authority}
    masters.environ["DOCKER_HOST"] = f"unix://{engine.socket}"
    try:
        for name in masters.founders:
            masters.serve_with(name, "on")
        masters.start_secure_agent("agent", "docker")
        async with masters.client() as client:

            async def leader() -> str | None:
                url = (await client.fetch_cluster())["leader_url"]
                return dict(zip(masters.secure_urls, masters.founders, strict=True)).get(url)

            await until(leader)
            async with run_and_hold(masters.environ, tmp_path) as running:
                await said(running, tmp_path / "run.log", f"pistage debug '{TASK}'")
                log, words = tmp_path / "shell.log", ("debug", TASK, "--", "sh", "-c", "echo is-open; sleep 3600")
                async with in_a_terminal(masters.environ, log, *words) as shell:
                    await said(shell, log, "is-open\n")
                    masters.kill(await until(leader))
                    await until(lambda: shell.poll() is not None)
                assert "the shell has ended" in log.read_text() and shell.returncode != 0
                assert (await client.fetch_run("Build#1"))["held"] == ["test"]

                async def has_agent() -> bool:
                    return any(agent["is_connected"] for agent in (await client.fetch_agents())["items"])

                await until(has_agent)
                await mend_and_resume(masters.cli, running, tmp_path / "run.log")

        async def is_removed() -> bool:
            return not await engine.leftovers()

        await until(is_removed)
    finally:
        for name in masters.running:
            print(f"--- {name}\n{masters.log_of(name)[-3000:]}")
        masters.stop_all()


@pytest.mark.parametrize("runtime", ["sandbox", pytest.param("host", marks=BY_NIGHT)])
async def test_local_run_is_debugged_from_a_second_terminal(tmp_path: Path, runtime: str) -> None:
    environ = {"HOME": str(tmp_path), "PATH": os.environ["PATH"]}

    async def call(*words: str) -> tuple[int, bytes, bytes]:
        return await program.call(words, environ)

    async with run_and_hold(environ, tmp_path, "--runtime", runtime) as running:
        await mend_and_resume(call, running, tmp_path / "run.log")


async def test_debug_explains_how_to_resume_a_killed_local_run(tmp_path: Path) -> None:
    environ = {"HOME": str(tmp_path), "PATH": os.environ["PATH"]}
    async with run_and_hold(environ, tmp_path, "--runtime", "host") as running:
        await said(running, tmp_path / "run.log", f"pistage resume '{TASK}'")
    code, _, err = await program.call(["debug", TASK, "--", "true"], environ)
    assert (code, b"pistage watch 'Build#1'" in err) == (7, True), err


@pytest.mark.engine
@BY_NIGHT
async def test_debug_and_resume_work_on_the_oci_runtime(tmp_path: Path) -> None:
    settings = oci_settings()
    archives = ",".join(map(str, settings["image_archives"]))
    flags = ("--no-oci-outbound", "--images-dir", str(settings["images_dir"]), "--image-archives", archives)
    async with a_cluster(tmp_path, "oci", flags) as (owned, _), run_and_hold(owned.environ, tmp_path) as running:
        await mend_and_resume(owned.cli, running, tmp_path / "run.log")
        await no_containers_left(tmp_path / "agent")


@pytest.mark.kubernetes
@BY_NIGHT
async def test_debug_and_resume_work_in_a_pod(restricted: Namespace, tmp_path: Path) -> None:
    async with (
        a_cluster(tmp_path, "kubernetes", tuple(flags_in(restricted))) as (owned, _),
        run_and_hold(owned.environ, tmp_path) as running,
    ):
        await mend_and_resume(owned.cli, running, tmp_path / "run.log")
