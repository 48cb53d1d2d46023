"""`scripts/bench artifacts`: files from one agent to another, beside `tar | sha256sum` and a bare upload and download."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from yarl import URL

from benches.groups import TOKEN, Pistage, free_ports
from pistage.agent.files.block_cache import LocalBlockCache
from pistage.agent.files.requests import FileRequests
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.agent.session.authentication import MasterAccess
from pistage.agent.session.master_calls import MasterCalls
from pistage.core.paths.selection import Selection

_AT_ONCE = 4  # blocks on their way
_FLOOR_PARTS = 3  # of a round, before ours
_PIECE_BYTES = 256 * 1024


@dataclass(frozen=True)
class Options:
    """What to measure: so many rounds, with so many megabytes in one file, on so many masters."""

    rounds: int
    megabytes: int
    masters: tuple[int, ...]


def add_options(parser: argparse.ArgumentParser) -> None:
    """The options of `artifacts`."""
    parser.add_argument("--megabytes", type=int, default=1_000, help="artifacts: size of the one large file")
    parser.add_argument("--masters", default="1,3", help="artifacts: numbers of masters to measure")


def options_of(arguments: argparse.Namespace) -> Options:
    """What was asked for."""
    return Options(arguments.n or 3, arguments.megabytes, tuple(map(int, arguments.masters.split(","))))


async def artifacts(directory: Path, options: Options) -> None:
    """One large file and 10,000 small ones, each round beside the floor; then a cache of half the size."""
    large, small = directory / "large", directory / "small"
    _fill(large, 1, options.megabytes * 1_000_000)
    _fill(small, 10_000, 10_000)
    for masters in options.masters:
        for name, files in ((f"one file of {options.megabytes} MB", large), ("10,000 files of 10 KB", small)):
            place = directory / f"{masters}-{files.name}"
            await _compare(place, files, f"{name}, masters: {masters}", masters, options)
    shutil.rmtree(large)
    _fill(directory / "cache", 2_000, options.megabytes * 250)
    await _cache_hit(directory / "cached", directory / "cache", options)


def _fill(directory: Path, count: int, size: int) -> None:
    """So many files of that size, of random bytes."""
    directory.mkdir()
    for number in range(count):
        with (directory / f"{number:05d}").open("wb") as file:
            for begin in range(0, size, 1_000_000):
                file.write(os.urandom(min(1_000_000, size - begin)))


class Clock:
    """Takes the time of each part, and that of all processors for it: the second is the same under any load."""

    def __init__(self, group: Pistage) -> None:
        self._group, self.floor_pid = group, 0
        self.parts: dict[str, list[tuple[float, float]]] = {}

    def _cpu_s(self) -> float:
        ours, floor = os.times(), 0.0
        if self.floor_pid:
            fields = Path(f"/proc/{self.floor_pid}/stat").read_text().rpartition(")")[2].split()
            floor = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return ours.user + ours.system + ours.children_user + ours.children_system + floor + self._group.cpu_s()

    async def take(self, name: str, work: Awaitable[object]) -> None:
        """Do a part of a round."""
        began, cpu = time.perf_counter(), self._cpu_s()
        await work
        self.parts.setdefault(name, []).append((time.perf_counter() - began, self._cpu_s() - cpu))

    def ratios(self, which: int, floor_parts: int) -> list[float]:
        """The floor as a part of ours, for each round; `which` is 0 for the time, 1 for that of processors."""
        rounds = zip(*([one[which] for one in taken] for taken in self.parts.values()), strict=True)
        return [sum(parts[:floor_parts]) / sum(parts[floor_parts:]) for parts in rounds]

    def show(self) -> None:
        """Print the median of each part."""
        for part, taken in self.parts.items():
            seconds, cpu = ([one[which] for one in taken] for which in (0, 1))
            spread = f"{min(seconds):.2f}–{max(seconds):.2f}, n={len(seconds)}"
            middle = statistics.median(seconds)
            print(f"  {part:<20} {middle:6.2f} s  ({spread}), processors {statistics.median(cpu):.2f} s", flush=True)


async def _compare(directory: Path, files: Path, name: str, masters: int, options: Options) -> None:
    group = Pistage(directory, free_ports(masters), nodes=masters)
    for node in range(masters):
        group.start(node)
    clock = Clock(group)
    try:
        leader = await group.leader()
        async with _floor_server(directory, clock) as floor, _session(TOKEN) as session:
            for _ in range(options.rounds):
                await _round(clock, session, (floor, group.urls[leader]), files, directory / "got")
                _forget(directory, masters)
        memory = max(group.memory_mib(node)[1] for node in range(masters))
    finally:
        group.stop()
        shutil.rmtree(directory, ignore_errors=True)
    times, cpus = clock.ratios(0, _FLOOR_PARTS), clock.ratios(1, _FLOOR_PARTS)
    print(f"{name}: {statistics.median(times):.2f} of the floor's speed ({min(times):.2f}–{max(times):.2f}),")
    print(f"  by the time of processors {statistics.median(cpus):.2f} ({min(cpus):.2f}–{max(cpus):.2f})")
    clock.show()
    print(f"  memory of a master: {memory:.0f} MiB at most", flush=True)


async def _round(clock: Clock, session: aiohttp.ClientSession, urls: tuple[str, str], files: Path, into: Path) -> None:
    floor, master = urls
    await clock.take("tar | sha256sum", asyncio.to_thread(_tar, files))
    await clock.take("bare upload", _upload_bare(session, floor, files))
    await clock.take("bare download", _download_bare(session, floor, into / "floor"))
    async with _transfers(master, into / "kept") as transfers:
        entries = (await _tree(files).find(Selection(["."]))).entries
        names: list[StoredBundle] = []
        await clock.take("upload", _noting(transfers.send(_tree(files), entries), names))
        await clock.take("download", transfers.put(names[0].name, _tree(into / "ours")))
    shutil.rmtree(into)


async def _noting(work: Awaitable[StoredBundle], names: list[StoredBundle]) -> None:
    names.append(await work)


@asynccontextmanager
async def _transfers(master: str, kept: Path) -> AsyncIterator[FileTransfers]:
    """What an agent sends and fetches files with."""
    async with MasterCalls(lambda: [URL(master)], MasterAccess(token=TOKEN)) as calls:
        yield FileTransfers(FileRequests(calls, wait_s=600), LocalBlockCache(kept, bytes_max=1 << 40))


def _tree(directory: Path) -> DirectoryTree:
    """A directory as the workspace of a task."""
    directory.mkdir(parents=True, exist_ok=True)
    return DirectoryTree([MappedDirectory(directory=directory)], names=("/workspace",), home="/")


async def _cache_hit(directory: Path, files: Path, options: Options) -> None:
    """A cache that this agent has stored, put back, beside `cp -r`."""
    group = Pistage(directory, free_ports(1), nodes=1)
    group.start(0)
    clock = Clock(group)
    try:
        await group.leader()
        async with _transfers(group.urls[0], directory / "kept") as transfers:
            entries = (await _tree(files).find(Selection(["."]))).entries
            stored = await transfers.send(_tree(files), entries, is_kept=True)
            for _ in range(options.rounds):
                copy, back = directory / "copy", directory / "back"
                await clock.take("cp -r", asyncio.to_thread(subprocess.run, ["cp", "-r", str(files), str(copy)]))
                await clock.take("cache hit", transfers.put(stored.name, _tree(back), is_kept=True))
                shutil.rmtree(copy)
                shutil.rmtree(back)
    finally:
        group.stop()
        shutil.rmtree(directory, ignore_errors=True)
    times, cpus = ([1 / ratio for ratio in clock.ratios(which, 1)] for which in (0, 1))
    print(f"a cache hit: {statistics.median(times):.2f} times cp -r ({min(times):.2f}–{max(times):.2f}),")
    print(f"  by the time of processors {statistics.median(cpus):.2f} ({min(cpus):.2f}–{max(cpus):.2f})")
    clock.show()


def _forget(directory: Path, masters: int) -> None:
    """The next round stores all blocks again."""
    for node in range(masters):
        for path in (directory / str(node) / "files").glob("??/*"):
            path.unlink()


# --- the floor ----------------------------------------------------------------------------------------------------


def _tar(files: Path) -> None:
    tar = subprocess.Popen(["tar", "c", "-C", str(files), "."], stdout=subprocess.PIPE)
    subprocess.run(["sha256sum"], stdin=tar.stdout, check=True, capture_output=True)
    tar.wait()


@asynccontextmanager
async def _floor_server(directory: Path, clock: Clock) -> AsyncIterator[str]:
    [port] = free_ports(1)
    command = [sys.executable, str(Path(__file__).parent / "file_server.py"), str(port), str(directory / "floor")]
    process = subprocess.Popen(command)
    clock.floor_pid = process.pid
    try:
        while True:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.close()
                break
            except OSError:
                await asyncio.sleep(0.05)
        yield f"http://127.0.0.1:{port}/"
    finally:
        process.terminate()
        process.wait()


def _session(token: str) -> aiohttp.ClientSession:
    headers = {"Authorization": f"Bearer {token}"}
    return aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(total=None))


async def _upload_bare(session: aiohttp.ClientSession, url: str, files: Path) -> None:
    async def content() -> AsyncIterator[bytes]:
        for data in _pieces(files, _PIECE_BYTES):
            yield data

    async with session.put(url, data=content()) as answer:
        assert answer.status == 200


async def _download_bare(session: aiohttp.ClientSession, url: str, into: Path) -> None:
    into.mkdir(parents=True, exist_ok=True)
    async with session.get(url) as answer:
        with (into / "bare").open("wb") as file:
            async for piece in answer.content.iter_any():
                file.write(piece)


def _pieces(files: Path, size: int) -> Iterator[bytes]:
    """The content of all files, one behind the other."""
    collected, length = [], 0
    for path in sorted(files.iterdir()):
        with path.open("rb", buffering=0) as file:
            while data := file.read(size - length):
                collected.append(data)
                length += len(data)
                if length == size:
                    yield b"".join(collected)
                    collected, length = [], 0
    if collected:
        yield b"".join(collected)
