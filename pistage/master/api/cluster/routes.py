"""API routes for the cluster of masters: status, leadership transfer, and removing a master."""

from __future__ import annotations

import asyncio
import json
import shutil
from typing import Any

from aiohttp import web

from pistage import __version__
from pistage.api_types.cluster import ClusterAnswer, Leader, MasterOfGroup, Member, OwnState, RemovedMaster
from pistage.api_types.requests.cluster import MasterBody
from pistage.config.addresses import is_loopback, split_address
from pistage.config.services import MasterConfig
from pistage.core import ids, limits
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.cluster.backups import restore_view
from pistage.master.api.cluster.outgoing import OutgoingWorkers
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.leader_proxy import FORWARDED, fetch_from_master, forward
from pistage.master.api.masters import Masters
from pistage.master.api.read_consistency import freshness
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.members import Members
from pistage.master.consensus.replica import Replica
from pistage.master.state.disk_usage import DiskMeter
from pistage.master.state.queries import cluster_queries, history_queries, secret_queries
from pistage.master.state.queries.restore_queries import unconfirmed_restore
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable


class ClusterHandlers(Mutable, kw_only=False):
    """The routes under /api/v1/cluster, which show and change the set of masters."""

    replica: Replica
    masters: Masters
    members: Members
    callers: Callers
    settings: MasterConfig
    clock: MasterClock
    disk_meter: DiskMeter
    outgoing: OutgoingWorkers | None = None

    @Route("GET", "/api/v1/cluster", Permission.USER, By.THIS_MASTER, query="each disk", answers={200: ClusterAnswer})
    @summary("""Show the masters as this master sees them, and its own state. Only the leader knows the progress of
    each master. ?each=1 adds each master's own report, as `own`. ?disk=1 adds `disk_usage`, `runs_to_compact`,
    `backup_at` and the failures of `outgoing` workers, for cluster administrators.""")
    async def cluster(self, request: web.Request) -> web.Response:
        replica = self.replica
        async with replica.reader.snapshot() as snapshot:
            cluster_id = await cluster_queries.cluster_id(snapshot)
            cluster_keys = await secret_queries.cluster_keys(snapshot)
        restore = await unconfirmed_restore(replica.reader)
        body: ClusterAnswer = {
            "cluster_id": cluster_id,
            "group_id": replica.identity.group_id,
            "node": replica.node_id,
            "role": replica.role_name,
            "leader": replica.leader,
            "leader_url": self.masters.url_of(replica.leader),
            "term": replica.term,
            "last_index": replica.node.log.last_index,
            "last_term": replica.node.log.last_term,
            "applied_index": replica.applied_index,
            "catching_up": replica.catching_up,
            "digest": replica.digest.hex(),
            "command_version": replica.command_version,
            "version": __version__,
            "loop_lag_ms": round(replica.lag_s * 1000),
            "cluster_keys": cluster_keys,
            "is_open_without_tls": _is_open_without_tls(self.settings),
            "is_disk_full": replica.node.writes.is_disk_full,
            "disk_free_bytes": shutil.disk_usage(self.settings.data_dir).free,
            "restore": restore_view(restore) if restore else None,
            "projects": self.callers.projects_of(request),
            "masters": [self._master(node_id) for node_id in replica.membership.members],
        }
        if http.is_set(request, "disk") and self.callers.may(request, Permission.OPERATOR):
            await self._add_operator_fields(body)
        # The other masters get this same request, marked as `FORWARDED`. They must not ask all masters in turn.
        if http.is_set(request, "each") and FORWARDED not in request.headers:
            async with asyncio.TaskGroup() as group:
                asked = [group.create_task(self._with_own_state(request, one, body)) for one in body["masters"]]
            body["masters"] = [one.result() for one in asked]
        return http.answer(body, headers=freshness(self.masters))

    async def _add_operator_fields(self, body: ClusterAnswer) -> None:
        """Add the fields that a cluster administrator gets with `?disk=1`."""
        body["disk_usage"] = await self.disk_meter.usage()
        async with self.replica.reader.snapshot() as snapshot:
            body["runs_to_compact"] = await history_queries.compaction_backlog(snapshot)
            body["backup_at"] = rfc3339(await cluster_queries.backup_at(snapshot) or None)
        if self.outgoing is not None:
            body["outgoing"] = await self.outgoing.load_failures()

    async def _with_own_state(self, request: web.Request, master: MasterOfGroup, here: ClusterAnswer) -> MasterOfGroup:
        """Add a master's self-reported Raft progress and free disk space to its entry in the cluster status.

        Return a copy of the entry `master` with these values in the field `own`, which is None if that master does not
        respond.

        Other masters are asked over HTTP. For the local master, the values come from `here`, the local status.
        """
        status: Any = None
        if master["id"] == here["node"]:
            status = here
        elif master["url"]:
            status = await fetch_from_master(self.masters, request, master["url"])
        # Another master may have taken over the address.
        if not isinstance(status, dict) or status.get("node") != master["id"]:
            return master | {"own": None}
        own = OwnState(
            applied_index=status["applied_index"],
            catching_up=status.get("catching_up"),
            disk_free_bytes=status["disk_free_bytes"],
            is_disk_full=status["is_disk_full"],
        )
        if "disk_usage" in status:
            own["disk_usage"] = status["disk_usage"]
        if "outgoing" in status:
            own["outgoing"] = status["outgoing"]
        return master | {"own": own}

    def _master(self, node_id: str) -> MasterOfGroup:
        replica = self.replica
        registered = self.members.registered.get(node_id)
        leadership = replica.node.leadership
        progress = leadership.followers.get(node_id) if leadership else None
        own_index = replica.applied_index if node_id == replica.node_id else None
        return {
            "id": node_id,
            "url": self.masters.url_of(node_id),
            "role": replica.role_of(node_id),
            "is_voter": node_id in replica.membership.voters,
            "version": registered.version if registered else None,
            "match_index": progress.match if progress else own_index,
            "last_heard_ms": replica.elapsed_ms(progress.heard_tick) if progress else None,
            "clock_offset_ms": self.clock.offset_of(node_id),
        }

    @Route(
        "POST",
        "/api/v1/cluster/transfer",
        Permission.OPERATOR,
        By.LEADER,
        not_in_query="master",
        body=MasterBody,
        needs_body=False,
        answers={200: Leader},
    )
    @summary('Make another master the leader: the one named in {"master": …}, or the most up-to-date one.')
    async def transfer(self, request: web.Request) -> web.Response:
        reference = _reference_in(await http.read_body(request, bytes_max=limits.MIB))
        replica = self.replica
        members = self.members
        target = members.resolve(reference) if reference else self._successor()
        if target in replica.membership.learners:
            raise PistageError(
                Code.CONFLICT, f"master {target} is still a learner", hint="it can lead once it has caught up and votes"
            )
        if target != replica.node_id:
            await replica.transfer(target)
        return http.answer(Leader(leader=target, leader_url=self.masters.url_of(target)))

    @Route(
        "POST",
        "/api/v1/cluster/remove",
        Permission.OPERATOR,
        By.LEADER,
        not_in_query="master",
        body=MasterBody,
        answers={200: RemovedMaster},
    )
    @summary('Remove the master named in {"master": …} from the cluster; a leader hands over first.')
    async def remove(self, request: web.Request) -> web.StreamResponse:
        body = await http.read_body(request, bytes_max=limits.MIB)
        reference = _reference_in(body)
        if not reference:
            raise PistageError(Code.INVALID, "no master is named", hint='send {"master": id or URL}')
        replica = self.replica
        # If the id is not a member, assume that this is a retry and that the master has already been removed.
        is_already_removed = ids.is_id(reference) and reference not in replica.membership.members
        node_id = reference if is_already_removed else self.members.resolve(reference)
        removed = Member(id=node_id, url=self.masters.url_of(node_id))
        # The remaining masters must form a quorum. Wait one election timeout, to notice any that has just died.
        await self.members.until_news()
        if node_id == replica.node_id:  # hand over the leadership, and let the new leader remove this master
            successor = self._successor(is_leader_removed=True)
            await replica.transfer(successor)
            return await forward(self.masters, request, self.masters.url_of(successor) or "", body)
        if not is_already_removed:
            await self.members.remove(node_id)
        return http.answer(RemovedMaster(removed=removed, masters=list(map(self._master, replica.membership.members))))

    def _successor(self, *, is_leader_removed: bool = False) -> str:
        """Choose the master that should take over leadership: the reachable voter whose Raft log is most up to date.

        Raises PistageError `conflict` if there is none. With `is_leader_removed`, it is also raised if the remaining
        masters could not form a quorum.
        """
        replica = self.replica
        others = [voter for voter in replica.membership.voters if voter != replica.node_id]
        if not replica.is_leading:
            raise PistageError(Code.UNAVAILABLE, "this master is no longer the leader", hint="try again")
        if not others:
            raise PistageError(Code.CONFLICT, "the leader is the only master that votes", hint="add another one first")
        # The last log index that each reachable voter is known to have.
        reachable = {voter: index for voter, index in replica.live_followers.items() if voter in others}
        would_have_quorum = len(reachable) > len(others) // 2
        if not reachable or (is_leader_removed and not would_have_quorum):
            raise PistageError(
                Code.CONFLICT,
                "too few of the other masters are available to form a quorum without this one",
                hint="bring the others back first, or add one",
            )
        return max(reachable, key=lambda voter: (reachable[voter], voter))


def _reference_in(body: bytes) -> str:
    """Return the master id or URL from a request body, or "" if the body has none."""
    try:
        return MasterBody.model_validate(json.loads(body or b"{}")).master
    except ValueError, RecursionError:
        raise PistageError(
            Code.INVALID, "the request body does not specify a master", hint='send {"master": id or URL}'
        ) from None


def _is_open_without_tls(settings: MasterConfig) -> bool:
    """Return whether other machines can reach this master over plain HTTP.

    The listen address decides this, not the master's URL: a master can have a loopback URL and still listen on other
    interfaces.
    """
    return settings.tls != "on" and not is_loopback(split_address(settings.listen)[0])
