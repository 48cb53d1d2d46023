"""How an agent asks which containers, networks and volumes of other agents on its machine are orphans."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from pistage.value import Frozen

ORPHANS_PATH: Final = "/agent/v1/orphans"
OWNERS_MAX: Final = 500


class WorkOwner(Frozen):
    """For whom something was created. `attempt_id` is "" if it belongs to the whole run."""

    cluster_id: str
    agent_id: str
    run_id: str
    attempt_id: str


class WorkOwners(Frozen):
    """The request. The answer has those whose objects can be removed."""

    owners: Annotated[tuple[WorkOwner, ...], Meta(max_length=OWNERS_MAX)]
