"""Reports the state of the Git providers' credentials for the leader's metrics."""

from __future__ import annotations

from contextlib import suppress

from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.remotes import Remotes
from pistage.master.state.queries.repositories import forge_queries
from pistage.value import Frozen
from pistage.wire.metrics import LabelValues


class ForgeMonitor(Frozen, kw_only=False):
    """Watches the credentials of the Git providers that have repositories."""

    replica: Replica
    remotes: Remotes

    async def load_samples(self) -> dict[str, list[tuple[LabelValues, float]]]:
        """Return the samples of the metrics about providers, by metric name. No request is sent."""
        async with self.replica.reader.single() as snapshot:
            rows = await forge_queries.in_use(snapshot)
        limits, remaining = [], []
        for project, name, _ in rows:
            with suppress(PistageError):  # its repositories report credentials that cannot be read
                for account, queue in (await self.remotes.load_forge(project, name)).api.queues.items():
                    if (known := queue.rate_limit) is not None:
                        limits.append(((project, name, account), known.limit))
                        remaining.append(((project, name, account), known.remaining))
        return {"pistage_provider_requests_limit": [*limits], "pistage_provider_requests_remaining": [*remaining]}
