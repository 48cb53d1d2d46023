"""Kills the client or the master at seeded random points of backups and restores, and compares the result."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

import pytest

from pistage.client import Client
from tests.support.master.backup.clusters import a_build, back_up, files_below, printed, read
from tests.support.master.fakes import TOKEN, a_master
from tests.support.ports import free_port

ENV = {**os.environ, "PISTAGE_TOKEN": TOKEN}
NIGHTLY = pytest.mark.nightly("tests/integration/master/backup/test_interruptions.py")


async def killing(count: int, directory: Path, pid: int, *words: object) -> asyncio.subprocess.Process:
    arguments = map(str, (count, directory, pid, "cluster", *words))
    module = "tests.support.master.backup.killing"
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, *arguments, env=ENV, cwd=Path(__file__).parents[3]
    )


@asynccontextmanager
async def master_process(data_dir: Path, listen: str) -> AsyncIterator[asyncio.subprocess.Process]:
    words = ("serve", "--role", "master", "--data-dir", str(data_dir), "--listen", listen)
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "pistage", *words, env=ENV)
    try:
        async with Client([f"http://{listen}"], TOKEN, first_patience_s=120) as client:
            await client.fetch_cluster()
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=NIGHTLY) for seed in range(1, 8))])
async def test_killed_backups_and_restores_end_complete_and_equal(tmp_path: Path, seed: int) -> None:
    rng, listen = Random(seed), f"127.0.0.1:{free_port()}"
    old, backups, new = (tmp_path / name for name in ("old", "backups", "new"))
    backup = ("backup", backups, "--server", f"http://{listen}")
    async with a_master(old, listen=listen) as api:
        runs = {word: await a_build(api, word, is_sealed=True) for word in "abc"}
        await back_up(api, backups)
        for word in "ab":  # the next backup rewrites the first pack
            await api.call("DELETE", f"/api/v1/runs/{runs.pop(word)}")
        runs |= {word: await a_build(api, word, is_sealed=True) for word in "defghi"}

    async with master_process(old, listen) as master:
        for _ in range(2):
            assert await (await killing(rng.randint(1, 70), backups, 0, *backup)).wait() == -signal.SIGKILL
        client = await killing(rng.randint(5, 30), backups, master.pid, *backup)
        await master.wait()
    async with master_process(old, listen):
        assert await client.wait() == 0
    assert len(await asyncio.to_thread(lambda: list(backups.iterdir()))) == 3  # two backups and the lock

    restore = ("restore", backups, "--trial", "--data-dir", new)
    for _ in range(2):
        assert await (await killing(rng.randint(1, 70), new, 0, *restore)).wait() == -signal.SIGKILL
    assert await (await killing(0, new, 0, *restore)).wait() == 0
    logs = {name for name in files_below(old / "logs") if name.parts[0] in runs.values()}
    assert files_below(new / "logs") == logs
    assert not [name for name in ("restoring", "restore-journal") if (new / name).exists()]
    async with a_master(new) as api:
        for word, run_id in runs.items():
            assert await read(api, run_id) == (printed(word), printed(word))
