"""Fakes of the leader's other inputs to reuse and deployment decisions: artifact blocks, Git and the agent's images."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from pistage import wire
from pistage.errors import Code, PistageError
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.images import ImageCheck
from pistage.master.reuse.merges import MergeSources
from pistage.master.reuse.reuser import ReuseDecider
from pistage.wire.bundles import BundleEntry, BundleRoot, block_of, pack_entries
from tests.support.ci_simulator.builds import ArtifactModel
from tests.support.ci_simulator.forge import SimForge

if TYPE_CHECKING:
    from tests.support.ci_simulator.leader import Leader


def new_reuser(
    leader: Leader, forge: SimForge, blocks: SimBlocks, sessions: SimSessions, propose: Callable[[Any], Awaitable[Any]]
) -> ReuseDecider:
    """Create the real `ReuseDecider` on these fakes. It sends its decisions to `propose`."""
    agents: Any = sessions
    replica: Any = SimpleNamespace(reader=leader, now_ms=leader.now_ms, on_applied=leader.on_applied, propose=propose)
    replica.command_version = leader.command_version
    history: Any = SimHistory(forge)

    async def at_forge(repository: object) -> Any:
        return forge

    merges = MergeSources(at_forge, lambda _: history)
    return ReuseDecider(replica, new_digests(forge, blocks), lambda: ImageCheck(agents, is_personal=False), merges)


def new_digests(forge: SimForge, blocks: SimBlocks) -> ContentDigests:
    """Create the real `ContentDigests` on these fakes."""
    parts: Any = SimpleNamespace(history=SimHistory(forge), blocks=blocks)
    return ContentDigests(BundleReader(parts.blocks), lambda _: parts.history)


class SimBlocks:
    """A fake `BlockStore`. `artifacts` has the content of each bundle, even after its blocks are lost."""

    def __init__(self) -> None:
        self._blocks: dict[bytes, bytes] = {}
        self._digests: dict[str, list[bytes]] = {}  # by bundle
        self.artifacts: dict[str, ArtifactModel] = {}

    def store(self, artifact: ArtifactModel, *, mtime_ns: int) -> str:
        """Store an artifact and return its bundle name."""
        content = artifact.content.encode()
        [entries] = pack_entries([BundleEntry(path="out", mode=artifact.mode, mtime_ns=mtime_ns, size=len(content))])
        root = BundleRoot(contents=(block_of(content),), entries=(block_of(entries),), files=1, size=len(content))
        blocks = {block_of(one).digest: one for one in (content, entries, root.pack())}
        self._blocks |= blocks
        bundle = block_of(root.pack()).name
        self._digests[bundle], self.artifacts[bundle] = list(blocks), artifact
        return bundle

    def lose(self, bundle: str, choice: Callable[[list[bytes]], bytes]) -> None:
        self._blocks.pop(choice(self._digests[bundle]), None)

    def is_whole(self, bundle: str) -> bool:
        return all(one in self._blocks for one in self._digests[bundle])

    async def get(self, digest: bytes) -> bytes:
        await self.refuse_unless_there([digest])
        return self._blocks[digest]

    async def refuse_unless_there(self, digests: Sequence[bytes]) -> None:
        if not all(one in self._blocks for one in digests):
            raise PistageError(Code.NOT_FOUND, "no master has a block")

    async def run(self, function: Callable[..., Any], *arguments: object) -> Any:
        return function(*arguments)


class SimHistory:
    """A fake `CommitHistory`, because Git processes would dominate the simulation time."""

    def __init__(self, forge: SimForge) -> None:
        self._forge = forge

    async def list_files(self, commit: str) -> bytes:
        self._forge.refuse_if_down()
        return self._forge.list_files(commit)

    async def is_ancestor(self, commit: str, of: str) -> bool:
        return commit in self._forge.ancestors_of(of)

    async def changed_paths(self, since: str, commit: str) -> tuple[str, ...]:
        old, new = (self._forge.commits[one].contents.texts() for one in (since, commit))
        return tuple(sorted({path for path, _ in old.items() ^ new.items()}))


class SimSessions:
    """A fake `Sessions`. The agent is always connected, and resolves every image name to `image`."""

    opened_at = 0.0
    image = "1"

    def takes_work(self, agent_id: str) -> bool:
        return True

    def is_connected(self, agent_id: str) -> bool:
        return True

    async def ask(self, agent_id: str, asked: wire.AskImages) -> wire.ImageIds:
        return wire.ImageIds(question=asked.question, runtime="docker", ids=dict.fromkeys(asked.names, self.image))
