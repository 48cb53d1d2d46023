"""Starts remote runs from a real clone through the API of an in-process master with a real agent."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pistage.cli.local.packed_tree import pack_tree
from pistage.core.plans.git import Checkout, GitEvent, GitFacts
from pistage.wire.bundles import BundleRoot, block_of, pack_entries
from tests.support.git.server import WorkingTree
from tests.support.git.watched import FILE
from tests.support.master.fakes import Api
from tests.support.master.files.trees import upload_blocks
from tests.support.master.reuse import Ended, Site

REPOSITORY = "shop/prices"


class Clone:
    """A clone of a site's repository, with uncommitted changes."""

    def __init__(self, site: Site, directory: Path) -> None:
        self.api = site.watched.api
        site.watched.tree.git("clone", "-q", ".", str(directory))
        self.tree = WorkingTree(directory)
        self._tree_commit = ""  # of the last upload

    def edit(self, files: Mapping[str, str | None]) -> None:
        """Write these files, and remove those that are None."""
        for name, text in files.items():
            path = self.tree.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if text is None:
                path.unlink()
            else:
                path.write_text(text)

    def body(self, bundle: str = "", repository: str = REPOSITORY, **facts: str) -> dict[str, Any]:
        known = {"commit": self.tree.git("rev-parse", "HEAD"), "branch": self.tree.git("branch", "--show-current")}
        remote = {"repository": repository, "bundle": bundle, "ancestors": self.tree.git("rev-list", "HEAD").split()}
        tree = {"file": FILE, "remote": remote, "tree_commit": self._tree_commit} | known | facts
        return {"definition": (self.tree.directory / FILE).read_text(), "working_tree": tree}

    async def upload(self, user: Api, project: str = "default") -> str:
        """Upload the working tree, and return its bundle."""
        git = GitFacts(repository="", event=GitEvent.LOCAL, commit=self.tree.git("rev-parse", "HEAD"))
        async with pack_tree(self.tree.directory, git, [Checkout()], "origin") as packed:
            contents = [bytes(block) async for block in packed.read(packed.entries, packed.lengths)]
        self._tree_commit = packed.commit
        entries = list(pack_entries(packed.entries))
        root = BundleRoot(
            contents=tuple(map(block_of, contents)),
            entries=tuple(map(block_of, entries)),
            files=len(packed.entries),
            size=packed.size,
        ).pack()
        await upload_blocks(user, [*contents, *entries, root], project)
        return block_of(root).name

    async def submit(
        self, user: Api, *, repository: str = REPOSITORY, project: str = "default", simulated: str = "", **more: object
    ) -> tuple[int, Any]:
        body = self.body(await self.upload(user, project), repository, simulated=simulated) | more
        return await user.call("POST", f"/api/v1/runs?project={project}", json=body)

    async def run(self, user: Api, **more: Any) -> Ended:
        """Start a remote run as `user`, and return it once it has finished."""
        status, run = await self.submit(user, **more)
        assert status == 201, run
        return Ended(self.api, await self.api.ended(run["id"]))


async def retry_as(user: Api, run: Ended) -> Ended:
    status, retry = await user.call("POST", f"{run.path}/retry")
    assert status == 201, retry
    return Ended(run.api, await run.api.ended(retry["id"]))


def executed(run: Ended) -> list[str]:
    """Return the tasks and matrix jobs that an agent has run."""
    return sorted(name for name, task in run.tasks.items() if task["attempts"] and not task["kept_from"])


async def push(site: Site, files: Mapping[str, str | None]) -> Ended:
    """Like `Site.push`, which would mistake earlier remote runs for runs of the push."""
    await site.watched.look()
    return await site.push(files)
