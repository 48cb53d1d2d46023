"""Helpers for backup tests: an in-process master with logs and artifacts, its backups and restored data directories."""

from __future__ import annotations

import hashlib
import os
import subprocess
import tarfile
from collections.abc import Callable
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from pistage import wire
from pistage.client import Client
from pistage.core import commands as c
from pistage.master import recovery
from pistage.master.api.context import ApiContext
from pistage.master.backup.create import TakenBackup, take_backup
from pistage.master.backup.restore import RestoredContents, find_backup
from pistage.master.logs.compacted_file import BLOCK_BYTES
from pistage.master.state.checksums import open_read_only
from tests.support.master.fakes import HELLO_YAML, TOKEN, Api, an_agent
from tests.support.master.files.bundles import store_bundle
from tests.support.waiting import until


def context_of(api: Api) -> ApiContext:
    context: ApiContext = api.master.context  # type: ignore[attr-defined]
    return context


async def a_build(api: Api, word: str, *, is_sealed: bool = False, definition: str = HELLO_YAML) -> str:
    """Complete a run that prints `printed(word)` and stores the same bytes as the file `made` of the artifact `out`."""
    data = printed(word)
    bundle, root = await store_bundle(api, {"made": data}, block_bytes=len(data) // 2 + 1)
    async with an_agent(api) as (agent, _):
        run = await api.submit(definition)
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        for at in range(0, len(data), BLOCK_BYTES):
            await agent.print(assign, data[at : at + BLOCK_BYTES], at)
        key: dict[str, Any] = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        await agent.report(c.ArtifactStored(**key, name="out", bundle=bundle, files=1, size=root.size))
        await agent.finish(assign, length=len(data), sha256=hashlib.sha256(data).hexdigest())
    if is_sealed:
        await context_of(api).sealer.seal_ended([assign.attempt_id])
    return str(run["id"])


def printed(word: str) -> bytes:
    return "".join(f"{word} {number}\n" for number in range(500)).encode()


async def read(api: Api, run_id: str) -> tuple[bytes, bytes]:
    """Return the log and the artifact file of a run from `a_build`."""
    found = []
    for path in ("logs?download=1", "artifacts/main/out/made"):
        async with api.session.get(f"{api.url}/api/v1/runs/{run_id}/{path}") as answer:
            found.append(await answer.read())
    return found[0], found[1]


async def back_up(api: Api, directory: Path) -> TakenBackup:
    async with Client([api.url], TOKEN) as client:
        return await take_backup(client, directory)


async def save_snapshot(api: Api, path: Path) -> Path:
    async with Client([api.url], TOKEN) as client:
        await client.save_snapshot(path)
    return path


def restore(data_dir: Path, path: Path, archive: str = "", **choices: Any) -> RestoredContents:
    source = find_backup(path)
    contents = RestoredContents(data_dir, source.directory, archive, reads_all=choices.get("is_trial", False))
    with recovery.hold(data_dir):
        chosen = recovery.RestoreChoices(**choices)
        recovery.restore(data_dir, source.snapshot, "http://m1", fill=contents.bring_back, choices=chosen)
    return contents


def an_archive(directory: Path) -> str:
    (directory / "archive").mkdir()
    return f"file://{directory}/archive"


async def until_archived(api: Api, run_id: str) -> None:
    """Archive all artifacts and this run's compacted logs."""
    await context_of(api).files.archiver.store_new()
    with closing(open_read_only(context_of(api).replica.reader.path)) as db:
        await archive_until(
            api, lambda: bool(db.execute("SELECT 1 FROM archived WHERE run_id = ?", (run_id,)).fetchall())
        )


async def archive_until(api: Api, claim: Callable[[], bool]) -> None:
    """Wake the archiver repeatedly until `claim` is true."""

    def holds() -> bool:
        context_of(api).archiver.wake()
        return claim()

    await until(holds)


def damage(backup: Path, name: str, *, is_silent: bool = False) -> None:
    """Overwrite the first byte of the file `name` in a backup's packs. Silent damage keeps the modification time."""
    for pack in backup.glob("packs/*.tar"):
        status = pack.stat()
        with tarfile.open(pack) as archive:
            offsets = [member.offset_data for member in archive if fnmatch(member.name, name)]
        if offsets:
            with pack.open("r+b") as file:
                os.pwrite(file.fileno(), b"?", offsets[0])
            os.utime(pack, ns=(status.st_atime_ns, status.st_mtime_ns + (0 if is_silent else 10**9)))
            return
    raise AssertionError(f"{backup} has no {name}")


def unpack(backup: Path) -> None:
    """Extract a backup's packs in place, as the manual describes."""
    subprocess.run("for pack in packs/*.tar; do tar -xf $pack; done", shell=True, cwd=backup, check=True)


def files_below(directory: Path) -> set[Path]:
    return {path.relative_to(directory) for path in directory.rglob("*") if path.is_file()}
