"""Creates and removes the Docker networks and volumes of runs, and finds them by their labels."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

from pistage.agent.runtimes.common import mounts
from pistage.agent.runtimes.common.private_engine import ENGINE
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.failures import translated_errors
from pistage.core import ids
from pistage.wire.orphans import WorkOwner

#: The volume with a container's tools is named `pistage-ATTEMPT-tools-CONTAINER`. This is the separator in that name.
TOOLS_VOLUME = "-tools-"
_IN_USE = 409
_MTU = "com.docker.network.driver.mtu"


class NetworksAndVolumes:
    """Creates Docker networks and volumes, and removes those that carry given labels.

    The callback `whole` wraps each creation request, and lets the request finish even if the caller is cancelled. The
    new network or volume can then still be cleaned up.
    """

    def __init__(self, engine: Engine, whole: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]) -> None:
        self._engine = engine
        self._run_to_completion = whole
        self._locks: dict[str, asyncio.Lock] = {}

    async def make_network(self, name: str, driver: str, labels: Mapping[str, str]) -> None:
        """Create a network if it is missing.

        Concurrent calls for one name are serialized, because engines allow two networks with the same name.
        """
        async with self._locks.setdefault(name, asyncio.Lock()):
            if await self._exists("networks", name, labels):
                return
            body = {"Name": name, "Driver": driver, "CheckDuplicate": True, "Labels": dict(labels)}
            # A new bridge does not inherit the engine's `mtu`, and would lose large packets on a smaller link.
            if driver == "bridge" and (mtu := await self._fetch_custom_mtu()) is not None:
                body["Options"] = {_MTU: mtu}
            await self._create("networks", body, self._engine.create_network)

    async def _fetch_custom_mtu(self) -> str | None:
        """Return the MTU of the engine's default bridge, or None if it is the usual 1500."""
        for listed in await self._engine.listed("networks", ()):
            if listed["Name"] == "bridge":
                mtu: str = (listed.get("Options") or {}).get(_MTU, "1500")
                if mtu != "1500":
                    return mtu
        return None

    async def network_names(self) -> set[str]:
        """Return the names of all networks in the engine."""
        return {network["Name"] for network in await self._engine.listed("networks", ())}

    async def make_volume(self, name: str, driver: str, labels: Mapping[str, str]) -> None:
        """Create a volume if missing."""
        body = {"Name": name, "Driver": driver, "Labels": dict(labels)}
        await self._create("volumes", body, self._engine.create_volume)

    async def _create(
        self, kind: str, body: Mapping[str, Any], create: Callable[[Mapping[str, Any]], Coroutine[Any, Any, None]]
    ) -> None:
        """Create a network or volume. A refusal is ignored if a concurrent request has created the same one."""
        try:
            await retry_during_shortage(lambda: self._run_to_completion(create(body)))
        except EngineError:
            if not await self._exists(kind, body["Name"], body["Labels"]):
                raise

    async def _exists(self, kind: str, name: str, labels: Mapping[str, str]) -> bool:
        return any(listed["Name"] == name for listed in await self._engine.listed(kind, _filters(labels)))

    async def join(self, network: str, container: str, aliases: Sequence[str]) -> None:
        """Connect a container to an additional network before it starts."""
        body = {"Container": container, "EndpointConfig": {"Aliases": list(aliases)}}
        await self._engine.connect_network(network, body)

    async def release(self, labels: Mapping[str, str]) -> None:
        """Remove all networks and volumes with these labels. Raise the last error if some cannot be removed."""
        labels = {f"pistage.{key}": value for key, value in labels.items()}
        await self._remove("networks", labels, lambda _: True)
        await self._remove("volumes", labels, lambda _: True)

    async def sweep(self, labels: Mapping[str, str], attempts: Collection[str], runs: Collection[str]) -> None:
        """Remove leftover containers, networks and volumes that carry `labels`.

        Those that belong to the active attempts and runs, whose ids are in `attempts` and `runs`, are not removed.
        """
        labels = {f"pistage.{key}": value for key, value in labels.items()}
        for container in await self._containers_in_removal_order(labels):
            if container["Labels"].get("pistage.attempt") not in attempts:
                await self._engine.remove(container["Id"])
        for kind in ("networks", "volumes"):
            await self._remove(kind, labels, lambda own_labels: not _is_live(own_labels, attempts, runs))

    async def fetch_owners(self, cluster_id: str) -> set[WorkOwner]:
        """Return which agents, runs and attempts own the cluster's containers, networks and volumes, according to their
        labels.
        """
        owners = set()
        for kind in ("containers", "networks", "volumes"):
            for listed in await self._engine.listed(kind, [f"pistage.cluster={cluster_id}"]):
                owner = _owner_in(listed["Labels"])
                if not (ids.is_id(owner.agent_id) and ids.is_id(owner.run_id)):
                    continue
                if kind != "containers" or _has_our_name(listed):
                    owners.add(owner)
        return owners

    async def remove_owned(self, owner: WorkOwner) -> None:
        """Remove the containers, networks and volumes whose labels match `owner` exactly."""
        labels = {"pistage.run": owner.run_id}
        for container in await self._containers_in_removal_order(labels):
            if _owner_in(container["Labels"]) == owner and _has_our_name(container):
                await self._engine.remove(container["Id"])
        for kind in ("networks", "volumes"):
            await self._remove(kind, labels, lambda own_labels: _owner_in(own_labels) == owner)

    async def _containers_in_removal_order(self, labels: Mapping[str, str]) -> Sequence[Mapping[str, Any]]:
        """List the containers with these labels. Private engines come last, because the others use their network."""
        return sorted(await self._engine.listed("containers", _filters(labels)), key=is_engine)

    async def _remove(
        self, kind: str, labels: Mapping[str, str], should_remove: Callable[[Mapping[str, str]], bool]
    ) -> None:
        """Remove the networks or volumes that have all `labels`, and whose full labels `should_remove` accepts."""
        refusal: EngineError | None = None
        for listed in await self._engine.listed(kind, _filters(labels)):
            own_labels = listed.get("Labels") or {}
            # Some versions of Podman list the volumes that match any one of the labels.
            if not (labels.items() <= own_labels.items() and should_remove(own_labels)):
                continue
            try:
                if kind == "networks":
                    await self._engine.remove_network(listed["Id"])
                else:
                    await self._remove_volume(listed)
            except EngineError as error:
                if await self._exists(kind, listed["Name"], labels):
                    refusal = error  # in use; the others can still be removed
        if refusal is not None:
            raise refusal

    async def _remove_volume(self, volume: Mapping[str, Any]) -> None:
        """Unmount whatever the agent has mounted in a volume, and then remove the volume."""
        if directory := local_directory(volume):
            mounts.release(directory)
        await self._engine.remove_volume(volume["Name"])


async def remove_unused_volume(engine: Engine, name: str) -> bool:
    """Remove a volume. Return True if it is gone, and False if a container still uses it."""
    with translated_errors():
        try:
            await engine.remove_volume(name)
        except EngineError as error:
            if error.status == _IN_USE:
                return False
            if error.status != 404:
                raise
    return True


def local_directory(volume: Mapping[str, Any]) -> Path | None:
    """Return the directory of an attempt's volume for the workspace or for tools, if this machine has it."""
    path = Path(volume.get("Mountpoint") or "")
    attempt_id = (volume.get("Labels") or {}).get("pistage.attempt")
    # The path is like `…/volumes/NAME/_data`, where NAME is `pistage-ATTEMPT` or `pistage-ATTEMPT-tools-CONTAINER`.
    is_own = path.parent.name.partition(TOOLS_VOLUME)[0] == f"pistage-{attempt_id}"
    return path if is_own and os.access(path, os.F_OK) else None


def is_engine(container: Mapping[str, Any]) -> bool:
    """Return whether a listed container is a private engine, which must be removed after those that use its network."""
    return bool((container.get("Labels") or {}).get("pistage.context") == ENGINE)


def _owner_in(labels: Mapping[str, str]) -> WorkOwner:
    keys = ("cluster", "agent", "run", "attempt")
    return WorkOwner(**{f"{key}_id": labels.get(f"pistage.{key}", "") for key in keys})


def _has_our_name(container: Mapping[str, Any]) -> bool:
    """Return whether a container's name shows that Pistage created it.

    Labels are not enough: an unrelated container inherits them if its image was committed from a Pistage container.
    """
    return any(name.lstrip("/").startswith("pistage-") for name in container.get("Names") or ())


def _is_live(labels: Mapping[str, str], attempts: Collection[str], runs: Collection[str]) -> bool:
    """Return whether a network or volume belongs to an active attempt or, if it has no attempt, to an active run."""
    if (attempt := labels.get("pistage.attempt")) is not None:
        return attempt in attempts
    return labels.get("pistage.run") in runs


def _filters(labels: Mapping[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in labels.items()]
