"""Lists the failing destinations of a master's outgoing workers, for the metrics and for `cluster status`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from pistage.api_types.cluster import FailingDestination
from pistage.config.services import MasterConfig
from pistage.core.commands import versions
from pistage.core.wording import displayed
from pistage.master.consensus.replica import Replica
from pistage.master.files.block_archiver import BlockArchiver
from pistage.master.logs.archiver import Archiver
from pistage.master.secrets.vault import VaultReader
from pistage.master.state.queries import outgoing_queries
from pistage.master.traces.status import ExportStatus
from pistage.value import Frozen

#: The parts of a URL that can hold a credential: the user information and the query. Removing the matches turns
#: `https://me:pw@host/path?key=1` into `https://host/path`.
_CREDENTIALS: Final = re.compile(r"(?<=://)[^/\s]*@|\?\S+")
_WHOLE_CLUSTER: Final = ""  # in place of a project, for a destination that belongs to no project


class OutgoingWorkers(Frozen):
    """The background jobs that send requests to other systems. To monitor another one, add it to `load_failures`."""

    replica: Replica
    settings: MasterConfig
    log_archiver: Archiver
    block_archiver: BlockArchiver
    trace_status: ExportStatus
    vault: VaultReader

    async def load_failures(self) -> dict[str, list[FailingDestination]]:
        """Map each worker that runs on this master to the destinations for which its latest attempt failed."""
        settings = self.settings
        found = {}
        if self.replica.is_leading:
            async with self.replica.reader.snapshot() as snapshot:
                found["repositories"] = _failing(await outgoing_queries.unreadable_repositories(snapshot))
                found["statuses"] = _failing(await outgoing_queries.failing_statuses(snapshot))
                if self.replica.command_version >= versions.FAILING_NOTICES_SINCE:
                    notices = await outgoing_queries.failing_notices(snapshot, self.replica.now_ms())
                    found["notifications"] = _failing(notices)
            archived = [
                (_WHOLE_CLUSTER, "logs", self.log_archiver.last_error),
                (_WHOLE_CLUSTER, "artifacts", self.block_archiver.last_error),
            ]
            # Even without the setting, the log archiver can fail: it still deletes logs from a former archive.
            if settings.archive or self.log_archiver.last_error:
                found["archive"] = _failing(archived)
            if settings.traces_url:
                problem = "it does not accept spans; see the leader's log" if self.trace_status.is_failing else ""
                found["traces"] = _failing([(_WHOLE_CLUSTER, "collector", problem)])
        if settings.vault:
            found["vault"] = _failing([(_WHOLE_CLUSTER, "token renewal", self.vault.last_error)])
        return found


def _failing(results: Iterable[Sequence[str]]) -> list[FailingDestination]:
    """Convert (project, destination, problem) triples, leaving out those whose problem is ""."""
    return [
        FailingDestination(project=project, name=name, problem=_CREDENTIALS.sub("", displayed(problem)))
        for project, name, problem in results
        if problem
    ]
