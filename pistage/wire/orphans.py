"""The request with which an agent finds orphaned containers, networks and volumes of other agents on its machine."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from pistage.value import Frozen

ORPHANS_PATH: Final = "/agent/v1/orphans"
OWNERS_MAX: Final = 500


class WorkOwner(Frozen):
    """The owner of a container, network or volume. `attempt_id` is "" if the object belongs to the whole run."""

    cluster_id: str
    agent_id: str
    run_id: str
    attempt_id: str


class WorkOwners(Frozen):
    """A list of the attempts and runs that own containers, networks or volumes on an agent's machine.

    The agent sends it to find orphaned objects. The response lists the owners whose objects can be removed.
    """

    owners: Annotated[tuple[WorkOwner, ...], Meta(max_length=OWNERS_MAX)]
