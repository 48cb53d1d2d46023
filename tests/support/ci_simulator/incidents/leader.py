"""A simulated leader for several repositories."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pistage.core.machine.repositories.rows import COLUMNS, StoredRepository
from pistage.master.repositories.deployer import Deployer
from pistage.master.repositories.polling import RepositoryPoller
from pistage.master.reuse import releases
from pistage.master.state.queries.repositories.deployment_queries import DeploymentCase
from pistage.wire.git import GitRemote
from tests.support.ci_simulator.forge import SimForge
from tests.support.ci_simulator.leader import Leader
from tests.support.ci_simulator.stores import SimHistory, new_digests


class SharingLeader(Leader):
    """A leader with a Git provider for each repository. The name of a repository is also its id."""

    def __init__(self, directory: Path, forges: Mapping[str, SimForge]) -> None:
        self._forges = forges
        super().__init__(directory, next(iter(forges.values())))

    def elect(self, *, has_mirror: bool = True) -> None:
        super().elect(has_mirror=has_mirror)
        listers: Mapping[str, Any] = self._forges
        self._lookers = {name: RepositoryPoller(self._parts, lister) for name, lister in listers.items()}
        self._digests_of = {name: new_digests(forge, self.blocks) for name, forge in self._forges.items()}

    async def look_at(self, name: str) -> None:
        await self._lookers[name].look(self._stored(name), "a delivery")

    async def post_for(self, name: str) -> None:
        await self._poster.post(self._stored(name), await self._poster.load(self._stored(name)))

    async def decide_deployments(self) -> bool:
        me: Any = self

        async def contents_of(case: DeploymentCase) -> tuple[str, str]:
            return await releases.contents_of(me, self._digests_of[str(case.repository_id)], case)

        return await Deployer(me, lambda one: _LinearHistory(self._forges[one.id]), contents_of).decide_due()

    async def remote_of(self, repository: StoredRepository) -> GitRemote:
        return GitRemote(url=str(self._forges[repository.id].directory))

    async def at_forge(self, repository: StoredRepository) -> SimForge:
        return self._forges[repository.id]

    def _stored(self, name: str) -> StoredRepository:
        return StoredRepository.of(
            self.db.execute(f"SELECT {COLUMNS} FROM repository WHERE id = ?", (name,)).fetchone()
        )


class _LinearHistory(SimHistory):
    """The `Ancestry` of a repository that has one branch and no force pushes."""

    async def committed_at(self, commit: str) -> int:
        return self._forge.commits[commit].at

    async def dropped_commits(self, deployed: str, commit: str, head: str, count: int) -> list[tuple[str, str, str]]:
        kept = self._forge.ancestors_of(commit)
        return [(one, "ada", "Change") for one in self._forge.ancestors_of(deployed) if one not in kept][:count]
