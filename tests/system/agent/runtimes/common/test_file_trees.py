"""Tests that every runtime finds, reads and writes the files of a workspace or container in the same way."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest

from pistage.agent import runtimes
from pistage.agent.gpus import GpuPool
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, FileChangedError, StepCommand
from pistage.agent.runtimes.common.file_trees import ContentChunk, FileTree, fingerprint_of
from pistage.agent.runtimes.process.directory_files import DirectoryTree
from pistage.agent.runtimes.process.open_directories import MappedDirectory
from pistage.background import running
from pistage.config.services import AgentConfig
from pistage.core.paths.selection import Selection
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.plan import Task
from pistage.core.runtimes import WITH_IMAGES
from pistage.wire import new_id
from pistage.wire.bundles import BundleEntry, FileKind
from tests.support.agent.fake_master import an_assign, script, task
from tests.support.agent.runtimes.oci import ON_OCI, oci_settings
from tests.support.kubernetes.agents import settings_in

CACHE = Cache(paths=("x",), key="x")


class Notes:
    is_inherited = False
    is_of_this_boot = True

    def __init__(self) -> None:
        self.known: dict[str, Any] = {}

    def read(self, key: str) -> Any:
        return self.known.get(key)

    def notes(self, prefix: str) -> Iterable[tuple[str, Any]]:
        return [(key, note) for key, note in self.known.items() if key.startswith(prefix)]

    def write(self, key: str, note: Any) -> None:
        self.known[key] = note

    async def flush(self) -> None:
        return


class Printed:
    is_discarding = False

    def __init__(self) -> None:
        self.text = {1: b"", 2: b""}

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self.text[stream] += chunk

    def length_of(self, stream: int) -> int:
        return len(self.text[stream])

    async def note_gap(self, stream: int, offset: int) -> None:
        return


class Room:
    """An attempt that runs directly on a runtime, without an agent."""

    def __init__(self, executor: Executor, task: Task) -> None:
        self.executor = executor
        self.task = task
        self._number = 0

    async def run(self, text: str) -> str:
        """Run a script in the first step's container and return its stdout."""
        self._number += 1
        step = next(self.task.steps())
        command = StepCommand(key=str(self._number), script=text, workdir=step.workdir, user=step.user)
        started = await self.executor.start(self.task.context_of(step), command)
        sink = Printed()
        ended = await started.ended(sink)
        assert ended.code == 0, sink.text
        return sink.text[1].decode("utf-8", "surrogateescape")


@pytest.fixture(
    params=[
        "sandbox",
        "host",
        pytest.param("docker", marks=pytest.mark.engine),
        ON_OCI,
        pytest.param("kubernetes", marks=pytest.mark.kubernetes),
    ]
)
def runtime(request: pytest.FixtureRequest) -> str:
    if request.param == "docker":
        request.getfixturevalue("engine")
    return str(request.param)


@pytest.fixture
async def room(
    request: pytest.FixtureRequest, runtime: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Room]:
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))  # used by the runtimes without containers
    fields = {"image": "busybox"} | getattr(request, "param", {})
    user, image = fields.get("user"), fields["image"]
    values: dict[str, object] = {
        "data_dir": tmp_path / "agent",
        "runtime": runtime,
        "allow_host_runtime": True,
        "ignore_images": runtime != "docker",
    }
    if runtime == "oci":
        values |= oci_settings() | {"ignore_images": False}
    if runtime == "kubernetes":
        values |= settings_in(request.getfixturevalue("restricted"))
    agent_id = new_id()
    of = runtimes.create(AgentConfig.model_validate(values), lambda: agent_id)
    steps = [script("true", cache=CACHE, user=user), script("true", id="2", user=user)]
    made = task(*steps, image=image, shares_workspace=True)
    opened = asyncio.Event()

    async def background() -> None:
        async with asyncio.TaskGroup() as group:
            await of.open(group)
            opened.set()
            await asyncio.Event().wait()

    async with running(background()):
        await opened.wait()
        executor = of.executor(an_assign(made, cluster_id=new_id()), Notes(), GpuPool())
        try:
            await executor.prepare()
            yield Room(executor, made)
        finally:
            await executor.close()
            await of.close()


async def contents_of(tree: FileTree, files: list[BundleEntry]) -> bytes:
    size = sum(file.size for file in files)
    lengths = [1_000_000] * (size // 1_000_000) + ([size % 1_000_000] if size % 1_000_000 else [])
    return b"".join([bytes(piece) async for piece in tree.read(files, lengths)])


async def pieces(*data: ContentChunk) -> AsyncIterator[ContentChunk]:
    for piece in data:
        yield piece


MAKE = r"""
mkdir -p dist/lib 'a b' && printf 'hello' >dist/app && chmod 755 dist/app && touch -d '2001-02-03 04:05:06' dist/app
: >dist/empty; ln -s ../dist/app dist/lib/link; printf x >"$(printf 'dist/\377\n"')"; printf 'ü' >'a b/ü'
head -c 3000000 /dev/zero >large; mkfifo dist/pipe
"""


async def test_files_of_the_workspace_are_found_and_read(room: Room) -> None:
    await room.run(MAKE)
    tree = await room.executor.workspace()
    found = await tree.find(Selection(["dist", "a b/*", "large"]))
    by_path = {entry.path: entry for entry in found.entries}
    assert list(by_path) == [
        "a b/ü",
        "dist",
        "dist/app",
        "dist/empty",
        "dist/lib",
        "dist/lib/link",
        'dist/\udcff\n"',
        "large",
    ]
    assert found.others == ["dist/pipe"]
    app = by_path["dist/app"]
    assert (app.kind, app.mode, app.size) == (FileKind.FILE, 0o755, 5)
    assert app.mtime_ns % 10**9 == 0
    assert by_path["dist/lib/link"].target == "../dist/app"
    files = [entry for entry in found.entries if entry.kind is FileKind.FILE]
    assert await contents_of(tree, files) == "ü".encode() + b"hello" + b"x" + bytes(3_000_000)


async def test_file_changed_after_listing_raises_an_error(room: Room) -> None:
    await room.run("echo one >a; echo two >b")
    tree = await room.executor.workspace()
    found = list((await tree.find(Selection(["*"]))).entries)
    await room.run("echo more >>b")
    with pytest.raises(FileChangedError, match="b changed while it was read"):
        await contents_of(tree, found)
    await room.run("rm b")
    with pytest.raises(FileChangedError, match="b changed while it was read"):
        await contents_of(tree, found)


ENTRIES = [
    BundleEntry(path="in/app", mode=0o750, size=5, mtime_ns=1_000_000_000_123_456_789),
    BundleEntry(path="in/closed", kind=FileKind.DIRECTORY, mode=0o555, mtime_ns=2_000_000_000),
    BundleEntry(path="in/closed/empty", mode=0o644),
    BundleEntry(path="in/closed/link", kind=FileKind.LINK, target="../app", mode=0o777),
    BundleEntry(path='in/\udcff\n"', size=2, mode=0o600),
]


async def test_written_files_keep_their_content_and_metadata(room: Room, tmp_path: Path) -> None:
    tree = await room.executor.workspace()
    (tmp_path / "piece").write_bytes(b"lo!")
    await tree.write(ENTRIES, pieces(b"hel", tmp_path / "piece", b"\n"))
    found = (await tree.find(Selection(["in"]))).entries
    known = {entry.path: entry for entry in found}
    for entry in ENTRIES:
        read = known[entry.path]
        assert (read.kind, read.size, read.target) == (entry.kind, entry.size, entry.target)
        if entry.kind is not FileKind.LINK:
            assert (read.mode, read.mtime_ns) == (entry.mode, entry.mtime_ns)
    assert await room.run('cat in/app in/closed/link in/?*\\"; echo >in/new') == "hellohello!\n"
    await tree.write(ENTRIES[:1], pieces(b"again"))
    assert await room.run("cat in/app") == "again"


async def test_fingerprint_equals_that_of_the_listed_entries_until_a_file_changes(room: Room) -> None:
    tree, selection = await room.executor.workspace(), Selection(["in/*"], ["in/ignored"])
    await tree.write(ENTRIES, pieces(b"hello!\n"))
    listed = (await tree.find(selection)).entries
    await room.run("touch in/ignored in/gone; rm in/gone")
    seen = [await tree.fingerprint(selection)]
    assert seen == [fingerprint_of(listed)]
    disguised = "touch -r in/app in/ignored; printf jello >in/app; touch -r in/ignored in/app"
    for change in (disguised, "chmod 700 in/app", "touch in/app", "mv in/app in/other", "ln -s other in/link"):
        await room.run(change)
        seen.append(await tree.fingerprint(selection))
    assert len(set(seen)) == len(seen)
    assert seen[-1] == fingerprint_of((await tree.find(selection)).entries)


async def test_many_files_and_large_ones_are_written_in_several_batches(room: Room) -> None:
    sizes = [0, 9_000_000, *[number % 7 for number in range(2_500)], 5_000_000, 0]
    entries = [BundleEntry(path=f"in/{at:04}", size=size) for at, size in enumerate(sizes)]
    data, tree = os.urandom(sum(sizes)), await room.executor.workspace()
    await tree.write(entries, pieces(*(data[at : at + 700_000] for at in range(0, len(data), 700_000))))
    found = list((await tree.find(Selection(["in/*"]))).entries)
    assert found == entries
    assert await contents_of(tree, found) == data


async def test_writing_replaces_links_instead_of_following_them(room: Room) -> None:
    await room.run("mkdir real; echo old >real/file; ln -s real directory; ln -s real/file file")
    entries = [
        BundleEntry(path="directory", kind=FileKind.DIRECTORY, mode=0o700),
        BundleEntry(path="directory/file", size=1),
        BundleEntry(path="file", size=1),
    ]
    await (await room.executor.workspace()).write(entries, pieces(b"ab"))
    assert await room.run("cat directory/file file real/file") == "abold\n"


@pytest.mark.parametrize("room", [{"image": "nonroot:1"}], indirect=True)
async def test_written_files_belong_to_the_user_of_the_steps(room: Room) -> None:
    tree = await room.executor.workspace()
    await tree.write([BundleEntry(path="a/b/c", size=1)], pieces(b"x"))
    await room.run("echo more >>a/b/c; echo new >a/b/d; echo new >a/e; echo new >f")
    step = next(room.task.steps())
    files = await room.executor.files_of(step)
    home = (await files.home()).strip("/")
    await files.write([BundleEntry(path="tmp/c/d/e", size=1)], pieces(b"x"))
    await room.run("echo more >>/tmp/c/d/e; echo new >/tmp/c/d/f")
    assert home or os.geteuid() == 0


async def test_files_visible_to_a_step_are_found_by_absolute_path(room: Room) -> None:
    await room.run("mkdir -p ~/.cache-of-a-test ${TMPDIR:-/tmp}/of-a-test; echo home >~/.cache-of-a-test/x")
    files = await room.executor.files_of(next(room.task.steps()))
    home = (await files.home()).strip("/")
    await files.write([BundleEntry(path=f"{home}/.cache-of-a-test/y", size=1)], pieces(b"y"))
    assert await room.run("cat ~/.cache-of-a-test/*; rm -r ~/.cache-of-a-test") == "home\ny"
    await room.run("echo here >here")
    found = list((await files.find(Selection(["workspace/*"]))).entries)
    assert [entry.path for entry in found] == ["workspace/here"] or home == "workspace"
    assert (await files.find(Selection(["no/such/place"]))).entries == []


async def test_containers_write_through_links_that_stay_inside(room: Room, runtime: str) -> None:
    inside = {"out": "build/out", "build/up": "..", "chain": "./out/..//up/out/", "dangling": "build/new"}
    outside = {"parent": "..", "hidden": "build/up/../tmp", "loop": "loop", "abs": "/workspace", "indirect": "abs"}
    await room.run("mkdir -p build/out" + "".join(f"; ln -s {to} {name}" for name, to in (inside | outside).items()))
    tree = await room.executor.workspace()
    for at, name in enumerate(inside | outside):
        write = tree.write([BundleEntry(path=f"{name}/sub/{at}", size=1)], pieces(b"x"))
        if name in inside and runtime in WITH_IMAGES:
            await write
            await room.run(f"test -L {name}; test -s {name}/sub/{at}")
        else:
            with pytest.raises(ExecutionError, match="Not a directory"):
                await write


async def test_symlink_cannot_escape_the_workspace(room: Room, runtime: str, tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/secret").write_text("secret")
    outside = tmp_path / "outside" if runtime not in WITH_IMAGES else "/etc"
    await room.run(f"ln -s {outside} out")
    tree = await room.executor.workspace()
    assert [entry.kind for entry in (await tree.find(Selection(["out"]))).entries] == [FileKind.LINK]
    link = BundleEntry(path="out/new/x", kind=FileKind.LINK, target="a")
    for entry in (BundleEntry(path="out/x"), BundleEntry(path="out/x", kind=FileKind.DIRECTORY), link):
        with pytest.raises(ExecutionError, match="Not a directory"):
            await tree.write([entry], pieces(b""))
    if runtime in WITH_IMAGES:
        return  # the link's target is inside the container
    assert (await tree.find(Selection(["out/secret", "out/*"]))).entries == []
    assert sorted(path.name for path in (tmp_path / "outside").iterdir()) == ["secret"]


async def test_existing_host_files_are_not_overwritten(tmp_path: Path) -> None:
    machine, workspace, large = tmp_path / "machine", tmp_path / "workspace", bytes(5_000_000)
    for directory in (machine, workspace):
        (directory / "a").mkdir(parents=True)
        (directory / "a/old").write_text("old")
        (directory / "a/link").symlink_to("old")
    (tmp_path / "piece").write_bytes(large)
    places = [
        MappedDirectory(path="workspace", directory=workspace),
        MappedDirectory(directory=machine, is_shared=True),
    ]
    tree = DirectoryTree(places, names=("/",), home="/")
    for above, kept in (("workspace/", False), ("", True)):
        entries = [
            BundleEntry(path=f"{above}a", kind=FileKind.DIRECTORY, mode=0o700),
            BundleEntry(path=f"{above}a/link", kind=FileKind.LINK, target="new"),
            BundleEntry(path=f"{above}a/new", size=3),
            BundleEntry(path=f"{above}a/old", size=len(large)),
        ]
        await tree.write(entries, pieces(b"new", tmp_path / "piece"))
        directory = machine if kept else workspace
        assert (directory / "a/new").read_text() == "new"
        assert (directory / "a/old").read_bytes() == (b"old" if kept else large)
        assert str((directory / "a/link").readlink()) == ("old" if kept else "new")
        assert (directory / "a").stat().st_mode & 0o777 == (0o755 if kept else 0o700)
    (machine / "home").symlink_to("a")
    assert "home/old" in [entry.path for entry in (await tree.find(Selection(["home"]))).entries]
