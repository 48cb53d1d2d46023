"""Cluster membership: adding and removing masters, promoting learners, and tracking members' URLs and versions.

A master joins as a learner, which receives the log but does not vote until it has caught up. A new master at the URL of
an existing member replaces that member, which is assumed to be gone along with its data.

A "hello" is the handshake message in which a master states its id, URL and versions. Section numbers refer to Diego
Ongaro's dissertation on Raft.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import aiohttp

from pistage import raft
from pistage.background import wait_at_most
from pistage.core.commands import FoundCluster, RaiseVersion, RegisterMaster, versions
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.master.consensus.handshake import (
    UNREACHABLE,
    duplicate_id_error,
    fetch_hello,
    has_duplicate,
    key_mismatch_error,
    why_unreachable,
)
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.replica import Replica
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries import cluster_queries
from pistage.value import Frozen
from pistage.wire.peers import PeerHello, pack_hello

log = logging.getLogger(__name__)

JOIN_PATH: Final = "/raft/v1/join"
_REFRESH_EVERY_S = 0.5
_VERSIONS_WAIT_S: Final = 3.0
_JOIN_EVERY_S = 1.0
_ASK_EVERY_S = 5.0  # after this long without a leader, the other masters are queried at this interval
_DUPLICATE_EVERY_S = 2.0


class Registration(Frozen, kw_only=False):
    """A master's URL and versions, as recorded in the replicated state."""

    url: str
    version: str
    command_version: int


class Members:
    """Manages the membership of the Raft cluster. Run `serve` on every master, and `lead` on the leader."""

    def __init__(self, replica: Replica, peers: Peers, data_dir: Path, *, seeds: Sequence[str]) -> None:
        self._replica = replica
        self._peers = peers
        self._seeds = {seed.rstrip("/") for seed in seeds}  # the configured URLs at which to look for the cluster
        self._joining = asyncio.Lock()
        # Set when this master, as leader, knows every member's command version or stops waiting. Never cleared.
        self._knows_versions = asyncio.Event()
        self.registered: Mapping[str, Registration] = {}  # by node id
        self.is_removed = False  # whether this master knows that it was removed from the cluster
        self._moved_from = ""  # this master's URL before this start, or "" if it has not changed
        # If `watch_for_duplicate` finds another process with this master's id, it writes that process's URL here.
        self._duplicate_path = MasterPath.DUPLICATE_URL.within(data_dir)
        peers.learn_urls(replica.identity.founders)

    # --- on every master -----------------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Keep the other masters' URLs up to date, and join the cluster if this master is not a member yet."""
        while True:
            index = self._replica.applied_index
            await self._refresh()
            has_yet_to_join = not self._replica.membership.members and self._replica.leader is None
            if has_yet_to_join:
                refusal = await self._key_refusal()
                if refusal is not None:
                    self._replica.stop(refusal)
                    return
                await self._request_to_join()
                await asyncio.sleep(_JOIN_EVERY_S)
            elif self._has_lost_contact():
                await self._query_known_masters()
                await asyncio.sleep(_ASK_EVERY_S)
            else:
                self.is_removed = False
                await self._pause(index)

    async def _pause(self, index: int) -> None:
        """Sleep between two checks of the cluster's membership.

        Normally this sleeps for a fixed interval. `index` is the Raft index at the previous check. If this master leads
        a single-master cluster and has applied nothing since `index`, polling is pointless. The sleep then lasts until
        this master's role or the membership changes.
        """
        replica = self._replica
        if replica.is_leading and len(replica.membership.members) == 1 and replica.applied_index == index:
            await replica.until_role_changes()
        else:
            await asyncio.sleep(_REFRESH_EVERY_S)

    def _has_lost_contact(self) -> bool:
        contact_s = self._replica.leader_contact_s  # the time since a leader was last heard from; None if never
        return self._replica.leader is None and (contact_s is None or contact_s > _ASK_EVERY_S)

    async def _query_known_masters(self) -> None:
        """Query every known URL to find the other masters, and to check that this master is still a member.

        The Raft log alone is not enough. All other masters may have changed their URLs, and a removed master may never
        receive the entry that removes it (§4.2.2).
        """
        urls = ({one.url for one in self.registered.values()} | self._seeds) - {self._peers.hello().url}
        hellos = await asyncio.gather(*(fetch_hello(self._peers.http, url) for url in sorted(urls)))
        ours = self._replica.identity
        answers = [one for one in hellos if isinstance(one, PeerHello) and one.group_id == ours.group_id]
        self._peers.learn_urls({one.node_id: one.url for one in answers})
        # A master that lists no members has not joined yet, so its answer says nothing about this one.
        is_removed = any(one.members and ours.node_id not in one.members for one in answers)
        if is_removed and not self.is_removed:
            log.error("this master was removed from the cluster: stop it, or add it again with `pistage cluster join`")
        self.is_removed = is_removed

    async def _refresh(self) -> None:
        async with self._replica.reader.snapshot() as snapshot:
            rows = await cluster_queries.masters(snapshot)
        before = self.registered
        self.registered = {row["id"]: Registration(row["url"], row["version"], row["command_version"]) for row in rows}
        # Use only registrations that have changed. An unchanged one may be older than the URL that the master has
        # announced directly.
        self._peers.learn_urls(
            {node_id: one.url for node_id, one in self.registered.items() if before.get(node_id) != one}
        )
        self._peers.connect(self._replica.membership.members)

    async def _key_refusal(self) -> PistageError | None:
        """Return an error if this master must not join the cluster because it has the wrong cluster key.

        That is the case if this master and some of its peers have cluster keys, but no peer shares a key with this
        master.
        """
        ours = self._peers.hello()
        if not ours.cluster_keys:
            return None
        hellos = await asyncio.gather(*(fetch_hello(self._peers.http, url) for url in sorted(self._seeds - {ours.url})))
        errors = [key_mismatch_error(ours, one) for one in hellos if isinstance(one, PeerHello) and one.cluster_keys]
        some_peer_shares_a_key = any(error is None for error in errors)
        if not errors or some_peer_shares_a_key:
            return None
        return errors[0]

    async def _request_to_join(self) -> None:
        ours = pack_hello(self._peers.hello())
        for url in sorted(self._seeds - {self._peers.hello().url}):
            try:
                timeout = aiohttp.ClientTimeout(total=30)
                async with self._peers.http.post(url + JOIN_PATH, data=ours, timeout=timeout) as response:
                    if response.status == 200:
                        return
                    log.warning("%s refuses to add this master: %s", url, (await response.text())[:500])
            except UNREACHABLE as error:
                log.warning("%s cannot be reached to add this master: %s", url, why_unreachable(error))

    async def refuse_duplicate(self) -> None:
        """Prevent this master from running on a copy of another live master's data directory.

        Raises PistageError `conflict` if this master's URL has changed, and another process with the same node id
        responds at the previous URL.
        """
        await self._refresh()
        ours = self._peers.hello()
        last_url = self._previous_url(ours)
        self._moved_from = "" if last_url == ours.url else last_url
        if self._moved_from and await has_duplicate(self._peers.http, ours, self._moved_from):
            raise duplicate_id_error(self._moved_from)
        self._duplicate_path.unlink(missing_ok=True)

    def _previous_url(self, ours: PeerHello) -> str:
        """Return the URL that this master's node id had before this start, or "" if it is unknown."""
        if exists(self._duplicate_path):
            # `watch_for_duplicate` stopped this master last time. This master had already registered its new URL by
            # then, so only the file still has the previous URL.
            return self._duplicate_path.read_text(encoding="utf-8")
        registered = self.registered.get(self._replica.node_id)
        if registered is not None:
            return registered.url
        return self._replica.identity.founders.get(ours.node_id, "")

    async def watch_for_duplicate(self) -> None:
        """Detect that this master runs on a copy of another master's data directory, even if the original starts later.

        If this master's URL has changed, its previous URL is polled. If a process with the same node id responds there,
        this master stops.
        """
        while self._moved_from:
            await asyncio.sleep(_DUPLICATE_EVERY_S)
            if await has_duplicate(self._peers.http, self._peers.hello(), self._moved_from):
                self._duplicate_path.write_text(self._moved_from, encoding="utf-8")
                self._replica.stop(duplicate_id_error(self._moved_from))
                return

    # --- on the leader -------------------------------------------------------------------------------------------

    async def lead(self) -> None:
        """Keep members' URLs and versions up to date and promote caught-up learners, until cancelled."""
        began = asyncio.get_running_loop().time()
        while True:
            index = self._replica.applied_index
            try:
                await self._refresh()
                await self._register_all()
                await self._raise_version()
                if self._common_version() or asyncio.get_running_loop().time() > began + _VERSIONS_WAIT_S:
                    self._knows_versions.set()
                await self._promote()
            except PistageError as refusal:  # the leader changed, or another membership change is in progress
                log.debug("members: %s", refusal)
                await asyncio.sleep(_REFRESH_EVERY_S)
            else:
                await self._pause(index)

    async def found_cluster(self) -> None:
        """Initialize the cluster: assign its id if it has none.

        If this master is the only voter, also enable the newest Raft command version.
        """
        async with self._replica.reader.snapshot() as snapshot:
            is_founded = bool(await cluster_queries.cluster_id(snapshot))
        if not is_founded:
            await self._replica.propose(FoundCluster(cluster_id=self._replica.identity.group_id))
        if self._replica.is_alone and self._replica.command_version < versions.NEWEST:
            await self._replica.propose(RaiseVersion(command_version=versions.NEWEST))

    async def _register_all(self) -> None:
        members = self._replica.membership.members
        known = {node_id: hello for node_id, hello in self._peers.hellos.items() if node_id in members}
        for node_id, hello in (known | {self._replica.node_id: self._peers.hello()}).items():
            await self._register(node_id, hello)

    async def _register(self, node_id: str, hello: PeerHello) -> None:
        current = Registration(hello.url, hello.version, hello.command_version)
        if self.registered.get(node_id) != current:
            await self._replica.propose(
                RegisterMaster(
                    node_id=node_id,
                    url=hello.url,
                    version=hello.version,
                    command_version=hello.command_version,
                )
            )
            self._peers.learn_urls({node_id: hello.url})
            self.registered = {**self.registered, node_id: current}

    async def until_known(self) -> None:
        """Wait briefly until a newly elected leader knows which Raft command version each master supports."""
        if self._knows_versions.is_set():
            return
        await wait_at_most(self._knows_versions, _VERSIONS_WAIT_S)

    async def until_news(self) -> None:
        """Wait until this master's view of which other masters are reachable is up to date.

        This takes one election timeout, after which a master that has just died is detected as unreachable.
        """
        node = self._replica.node
        # The timeout is given in ticks. To convert it, ask how many milliseconds have passed since that many ticks ago.
        one_timeout_ago = node.now - node.settings.election_ticks
        election_timeout_ms = self._replica.elapsed_ms(one_timeout_ago)
        await asyncio.sleep(election_timeout_ms / 1000)

    def _common_version(self) -> int | None:
        """Return the newest version of the Raft command format that all masters support.

        Returns None until every master has recorded its version in the replicated state.
        """
        members = self._replica.membership.members
        if not all(node_id in self.registered for node_id in members):
            return None
        return min(self.registered[node_id].command_version for node_id in members)

    async def _raise_version(self) -> None:
        common = self._common_version()
        if common is not None and common > self._replica.command_version:
            await self._replica.propose(RaiseVersion(command_version=common))
            log.info("all masters support command version %d", common)

    async def _promote(self) -> None:
        """Ask Raft to promote each live learner that has received entries. Raft refuses one that is still behind."""
        for learner in self._replica.membership.learners:
            replicated_index = self._replica.live_followers.get(learner, 0)
            if replicated_index > 0:
                await self._replica.change_membership(raft.Change(kind=raft.ChangeKind.PROMOTE, node_id=learner))
                log.info("master=%s has caught up and is now a voter", learner)

    async def join(self, hello: PeerHello) -> None:
        """Add a master as a learner, replacing any member at its URL. This is idempotent.

        Raise `PistageError` (`conflict`) if it belongs to another cluster, if its version is too old, or if the member
        at that URL is alive.
        """
        if hello.group_id != self._replica.identity.group_id:
            raise PistageError(Code.CONFLICT, "that master belongs to another cluster", hint="see pistage cluster join")
        if hello.command_version < self._replica.command_version:
            raise PistageError(
                Code.CONFLICT,
                f"that master supports commands up to version {hello.command_version}, but the cluster is at"
                f" {self._replica.command_version}",
                hint="upgrade it first",
            )
        async with self._joining:
            await self._refresh()
            members = self._replica.membership.members
            if hello.node_id in members:
                return
            replaced = [one for one in members if self._url_of(one) == hello.url]
            self._refuse_to_replace_live_member(hello, replaced)
            for node_id in replaced:
                await self.remove(node_id)
            await self._register(hello.node_id, hello)
            await self._replica.change_membership(raft.Change(kind=raft.ChangeKind.ADD_LEARNER, node_id=hello.node_id))
            log.info("master=%s at %s joins", hello.node_id, hello.url)

    def _refuse_to_replace_live_member(self, hello: PeerHello, replaced: Sequence[str]) -> None:
        """Raise if a member to be replaced is alive, so that a misconfigured URL cannot remove a working master."""
        if any(node_id in self._replica.live_followers or node_id == self._replica.node_id for node_id in replaced):
            raise PistageError(
                Code.CONFLICT,
                f"the master at {hello.url} is alive",
                hint="set listen and advertise of the new master to its own URL",
            )

    async def remove(self, node_id: str) -> None:
        """Remove a master. Raise `PistageError` (`conflict`) if the others would have no quorum."""
        if node_id == self._replica.node_id:
            voters = [voter for voter in self._replica.membership.voters if voter != node_id]
            if not voters:
                raise PistageError(Code.CONFLICT, "this is the only master", hint="stop it instead")
        await self._replica.change_membership(raft.Change(kind=raft.ChangeKind.REMOVE, node_id=node_id))
        self._peers.close_links_except(frozenset(self._replica.membership.members))
        log.info("master=%s was removed", node_id)

    def _url_of(self, node_id: str) -> str | None:
        """Return a master's URL from the replicated state, or else from its handshake, or None if it is unknown."""
        if node_id == self._replica.node_id:
            return self._peers.hello().url
        return self.registered[node_id].url if node_id in self.registered else self._peers.url_of(node_id)

    def resolve(self, reference: str) -> str:
        """Return the node id for an id, a unique id prefix, a URL or a host and port.

        Raise `PistageError`: `not_found` if no master matches, or `conflict` if several do.
        """
        members = self._replica.membership.members
        wanted_url = reference.rstrip("/")
        urls = {node_id: self._url_of(node_id) or node_id for node_id in members}
        found = []
        for node_id, url in urls.items():
            host_and_port = url.split("://")[-1]
            if node_id.startswith(reference.lower()) or wanted_url in {url, host_and_port}:
                found.append(node_id)
        if reference in found:  # a complete id wins over any other match
            return reference
        if not reference or not found:
            raise PistageError(Code.NOT_FOUND, f"no master {reference!r}", hint="see pistage cluster status")
        if len(found) > 1:
            raise PistageError(
                Code.CONFLICT, f"{reference!r} is a prefix of the ids of several masters", hint="give a longer prefix"
            )
        return found[0]
