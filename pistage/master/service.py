"""Startup and shutdown of a master.

The master opens its data directory, bootstraps or joins its cluster and serves requests. While it is the leader, it
also runs the leader's services. `ApiContextBuilder` creates the components, and this module starts them.

Everything that must be closed is put on one `AsyncExitStack`, so shutdown is startup in reverse order. `running(...)`
runs coroutines as background tasks until its context exits. `replica` is this master's Raft node with its copy of the
state.

A *trial* is a master that was started from a backup as a test restore. It only serves reads, so it starts no background
work and few of the leader's services.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Container, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from aiohttp.typedefs import Middleware

from pistage import wire
from pistage.background import running
from pistage.config.addresses import is_loopback, split_address
from pistage.config.services import MasterConfig
from pistage.core.ssrf import AddressRules
from pistage.errors import Code, PistageError
from pistage.master.agents.history_compactor import HistoryCompactor
from pistage.master.api.access.audit import audited_routes
from pistage.master.api.access.stored_sso import StoredSso
from pistage.master.api.context import ApiContext
from pistage.master.api.context_builder import ApiContextBuilder
from pistage.master.api.declaration import Route
from pistage.master.api.repositories.hook_upkeep import HookUpkeep
from pistage.master.api.repositories.patterns import PatternFollower
from pistage.master.api.repositories.setup import RepositorySetupHandlers
from pistage.master.api.routes import routes_of, served
from pistage.master.api.routes import wire as wire_routes
from pistage.master.api.trial_restore import refuse_in_trial
from pistage.master.audit.requests import record_requests
from pistage.master.audit.retention import AuditRetention
from pistage.master.consensus import bootstrap
from pistage.master.consensus.driver import RaftTiming
from pistage.master.consensus.handshake import duplicate_id_error, hello_of
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.deployer import Deployer
from pistage.master.repositories.forge_monitor import ForgeMonitor
from pistage.master.reuse import releases
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.images import ImageCheck
from pistage.master.reuse.lookups import TagLookups
from pistage.master.reuse.merges import MergeSources
from pistage.master.reuse.reuser import ReuseDecider
from pistage.master.secrets.cluster_key import ClusterKey, read_cluster_keys
from pistage.master.secrets.sources import SecretSources
from pistage.master.secrets.stored_passwords import PasswordMigration
from pistage.master.splitting.resolver import SplitResolver
from pistage.master.sso.refusal_page import sso_error_page_middleware
from pistage.master.state.directories import locked
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries.restore_queries import CONFIRM, unconfirmed_restore
from pistage.master.state.queries.run_list_queries import newest_id
from pistage.master.traces.exporter import TraceExporter
from pistage.master.traces.otlp import OtlpEndpoint
from pistage.master.web import csrf, http
from pistage.master.web.authentication import require_cluster_key, require_token
from pistage.master.web.client_address import trust_proxies
from pistage.master.web.console import console_routes, serve_not_found_page
from pistage.master.web.credentials import credential_of
from pistage.master.web.permissions import Permission, Permissions
from pistage.master.web.server import PortTls, listening
from pistage.value import replace
lazy from pistage.master.repositories.forges.github import api_url_of
lazy from pistage.master.sso.github import GitHubLogin
lazy from pistage.master.sso.provider import provider_of
lazy from pistage.master.tls.certificates import MasterCertificates

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider

log = logging.getLogger(__name__)

_KEY_PROOFS_SINCE = 3  # masters with an older command version send no cluster key proofs
# How long shutdown waits for webhook deliveries that still need a leader. The next start handles the rest.
_DELIVERIES_WAIT_S = 2.0

_Work = Callable[[], Coroutine[Any, Any, None]]


class Master:
    """A master server, used as an async context manager.

    `async with Master(settings, token=token) as master:` serves at `master.url` until the block exits. A founding
    member of a multi-master cluster first waits for the other founders.

    Entering raises PistageError before anything is changed: `usage` for a non-loopback address without a token or for a
    lease that is too short for the heartbeat interval, and `conflict` if another master has the directory open. If the
    disk or the state fails later, the block is cancelled with that error.
    """

    def __init__(
        self,
        settings: MasterConfig,
        *,
        token: str | None,
        takes_working_trees: bool = False,
        opened_trees: Callable[[], Container[str]] = tuple,
        on_waiting: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_waiting = on_waiting  # called if the start waits for other masters to form the cluster
        # Returns the working trees whose files the master may read for `reuse`. The default returns an empty tuple.
        self._opened_trees = opened_trees
        self._settings = settings
        self._takes_working_trees = takes_working_trees  # not configurable: only `pistage run` and `dev` enable it
        self._token = token
        self._certificates: MasterCertificates | None = None
        self._identity_provider: IdentityProvider | None = None
        self._collector: OtlpEndpoint | None = None
        self._stack = AsyncExitStack()
        self.url = ""
        self.routes: list[Route] = []
        self._cluster_keys: tuple[ClusterKey, ...] = ()

    async def __aenter__(self) -> Master:
        host, port = split_address(self._settings.listen)
        if not self._token and not is_loopback(host):
            raise PistageError(
                Code.USAGE,
                f"refusing to listen on {self._settings.listen} without a token: anyone who can connect could run code",
                hint="set token_file or PISTAGE_TOKEN, or listen on 127.0.0.1",
            )
        if self._settings.lease <= 2 * self._settings.heartbeat:
            raise PistageError(
                Code.USAGE,
                f"a lease of {self._settings.lease:g} s is two heartbeats or less: every agent would be marked lost",
                hint="set lease to several times the heartbeat",
            )
        AddressRules.of(self._settings.notice_allow)  # raises PistageError before anything is opened
        if self._settings.traces_url:
            self._collector = OtlpEndpoint(self._settings.traces_url, self._settings.traces_headers_file)
        self._identity_provider = _identity_provider_of(self._settings, has_token=bool(self._token))
        if (key_file := self._settings.cluster_key_file) is not None:
            self._cluster_keys = read_cluster_keys(key_file)
        self.url = bootstrap.advertised_url(self._settings)
        if self._settings.tls != "off":
            self._certificates = await asyncio.to_thread(MasterCertificates, self._settings, self.url)
        async with AsyncExitStack() as stack:
            await self._start(stack, host, port)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return await self._stack.__aexit__(kind, error, trace)

    async def deliver_due_notices(self, patience_s: float) -> None:
        """Wait up to `patience_s` seconds until delivery of every due notification has been attempted."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                await self.context.notifier.until_idle()

    async def _start(self, stack: AsyncExitStack, host: str, port: int) -> None:
        """Start all components in order, and register them on `stack`, which closes them in reverse order."""
        stack.enter_context(locked(self._settings.data_dir))
        port_tls = await self._start_tls(stack)
        replica, peers = await self._start_raft(stack, port_tls)

        context = self.context = self._create_components(stack, replica, peers)
        await context.secrets.refuse_foreign_key()  # raises if the cluster keys cannot decrypt the stored secrets
        if self._certificates is not None:
            self._certificates.last_keys.remember()  # for `refuse_others` at the next start
        await _start_basic_services(stack, context)
        is_trial = context.audit.is_trial = await _is_trial(replica)
        if not is_trial:
            context = self.context = _with_sso(stack, context, self._identity_provider)
            await _start_background_work(stack, context)

        bound_port = await stack.enter_async_context(self._listening(context, host, port, port_tls, is_trial=is_trial))
        stack.push_async_callback(context.sessions.close)
        await stack.enter_async_context(running(context.feed.serve()))  # closes its streams before the server stops
        if port == 0:  # the operating system has chosen a free port
            self.url = self.url.removesuffix(":0") + f":{bound_port}"
        await context.members.refuse_duplicate()
        await stack.enter_async_context(running(context.members.watch_for_duplicate()))

        work = await self._leader_work(context)
        await stack.enter_async_context(_leading_when_elected(context, work, is_trial=is_trial))
        stack.push_async_callback(_hand_over, context)
        log.info("master=%s serves at %s", replica.node_id, self.url)

    async def _start_tls(self, stack: AsyncExitStack) -> PortTls | None:
        """Start the upkeep of the certificates. Return the TLS settings of the master's port, or None without TLS."""
        certificates = self._certificates
        if certificates is None:
            return None
        certificates.last_keys.refuse_others()  # at least one cluster key of the previous start must remain
        port_tls = PortTls(context=certificates.server, takes_plain=self._settings.tls == "migrate")
        await stack.enter_async_context(running(certificates.serve()))
        return port_tls

    async def _start_raft(self, stack: AsyncExitStack, port_tls: PortTls | None) -> tuple[Replica, Peers]:
        """Open the Raft log, which may first have to be created with the other founders, and connect to the peers."""
        tls_to_masters = None if self._certificates is None else self._certificates.to_masters
        fingerprints = tuple(key.fingerprint for key in self._cluster_keys)
        founder = bootstrap.founder_of(self._settings, self._token, port_tls, tls_to_masters)
        founder = replace(founder, cluster_keys=fingerprints, key_proofs=self._key_proofs())
        durable_log = await bootstrap.open_log(founder, self._on_waiting)
        incarnation = wire.new_id()  # tells this process from another one with the same node id
        peers = Peers(
            lambda: hello_of(durable_log.identity, self.url, incarnation=incarnation, cluster_keys=fingerprints),
            self._token,
            tls_to_masters,
            self._key_proofs(),
        )
        await stack.enter_async_context(running(peers.serve()))
        replica = await stack.enter_async_context(self._replica(durable_log, peers).running())
        peers.on_message(replica.receive)
        peers.on_duplicate(lambda url: replica.stop(duplicate_id_error(url)))
        return replica, peers

    def _replica(self, durable_log: RaftLog, peers: Peers) -> Replica:
        settings = self._settings
        return Replica(
            durable_log,
            settings.data_dir,
            transport=peers,
            timing=RaftTiming.of(election_timeout_s=settings.election_timeout),
            entries_kept=settings.log_entries_kept,
        )

    def _create_components(self, stack: AsyncExitStack, replica: Replica, peers: Peers) -> ApiContext:
        builder = ApiContextBuilder(
            settings=self._settings,
            token=self._token,
            cluster_keys=self._cluster_keys,
            certificates=self._certificates,
            takes_working_trees=self._takes_working_trees,
            url=self.url,
            url_of_page=self._url_of_page,
            url_of_run=self._url_of_run,
            replica=replica,
            peers=peers,
            stack=stack,
        )
        return builder.build()

    def _listening(
        self, context: ApiContext, host: str, port: int, port_tls: PortTls | None, *, is_trial: bool
    ) -> AbstractAsyncContextManager[int]:
        self.routes = routes_of(context)
        # The console's files are public, because all the data that it displays comes from the API.
        console = console_routes(context.gate.is_outsider)
        permissions = {handler: Permission.PUBLIC for _, _, handler in console}
        permissions |= {route.handler: route.permission for route in self.routes}
        checks = self._credential_checks(context, permissions, is_trial=is_trial)
        middlewares = [serve_not_found_page, http.explain_errors, *checks, http.normalize_path_names]
        return listening([*served(self.routes), *console], middlewares, host, port, port_tls)

    async def _leader_work(self, context: ApiContext) -> list[_Work]:
        """Return background jobs that only the leader runs: result reuse, test splitting and, if enabled, trace export.

        They are not part of the `ApiContext`, because no HTTP route uses them.
        """
        contents = ContentDigests(context.files.reader, context.watcher.history_of, self._opened_trees)
        work: list[_Work] = [self._reuser(context, contents).serve, SplitResolver(context.replica, contents).serve]
        if self._collector is not None:
            exporter = TraceExporter(context.replica, self._collector, context.trace_status, self._url_of_run)
            await exporter.open()
            work.append(exporter.serve)
        return work

    def _reuser(self, context: ApiContext, contents: ContentDigests) -> ReuseDecider:
        lookups = TagLookups(context.replica, context.secrets, context.audit, SecretSources(context.settings))
        image_check = partial(ImageCheck, context.sessions, is_personal=self._takes_working_trees, lookups=lookups)
        merges = MergeSources(context.remotes.at_forge, context.watcher.history_of)
        return ReuseDecider(context.replica, contents, image_check, merges)

    def _key_proofs(self) -> tuple[str, ...]:
        """Return, for each cluster key, a value that proves to other masters that this master has the key.

        Each value is derived from both the key and the cluster token. If the values are ever exposed on an unencrypted
        network, along with the token, changing the token is therefore enough to replace them all.
        """
        return tuple(key.derive(f"masters {credential_of(self._token)}").hex() for key in self._cluster_keys)

    def _credential_checks(self, context: ApiContext, permissions: Permissions, *, is_trial: bool) -> list[Middleware]:
        """Return the middlewares that check credentials.

        With `tls: on`, masters must also prove that they have the cluster key.
        """
        host_names = {urlsplit(self._settings.advertise).hostname or ""}
        public_url = "" if is_trial else self._settings.public_url  # the public URL points to the real cluster
        checks: list[Middleware] = []
        if public_url:
            checks += [csrf.attach_public_url(public_url), sso_error_page_middleware]
        checks += [
            record_requests(context.audit, context.directory, audited_routes(self.routes)),
            trust_proxies(self._token, self._settings.trusted_proxies),
            require_token(
                self._token, context.logins, host_names, context.agent_credentials, permissions, gate=context.gate
            ),
        ]
        if self._token and self._settings.tls == "on":
            replica = context.replica
            checks.append(
                require_cluster_key(
                    self._key_proofs(), lambda: replica.command_version >= _KEY_PROOFS_SINCE, permissions
                )
            )
        if is_trial:
            checks.append(refuse_in_trial(self.routes, permissions))
        return checks

    def _url_of_run(self, project: str, run_id: str) -> str:
        return self._url_of_page(project, f"/runs/{run_id}")

    def _url_of_page(self, project: str, path: str) -> str:
        return (self._settings.public_url or self.url) + http.in_project(path, project)


async def _is_trial(replica: Replica) -> bool:
    """Return whether this master is a test restore, and log a warning if any restore is still unconfirmed."""
    restore = await unconfirmed_restore(replica.reader)
    if restore is not None:
        log.warning("this master was restored: %s", "it is a read-only test restore" if restore.is_trial else CONFIRM)
    return restore is not None and restore.is_trial


def _identity_provider_of(settings: MasterConfig, *, has_token: bool) -> IdentityProvider | None:
    if settings.sso is None:
        return None
    if settings.sso.kind == "oidc":
        return provider_of(settings, has_token=has_token)
    api_url = api_url_of(settings.sso.issuer.removesuffix("/"))
    return provider_of(settings, has_token=has_token, make=partial(GitHubLogin, api_url=api_url))


def _with_sso(stack: AsyncExitStack, context: ApiContext, provider: IdentityProvider | None) -> ApiContext:
    """Add single sign-on: the `provider` from the settings, or else the login that is stored with a Git provider.

    The result is a shallow copy of `context`, so it has the same components, including those that already run.
    """
    public_url = context.settings.public_url
    if provider is not None:
        stack.push_async_callback(provider.close)
        return replace(context, identity_provider=provider)
    if context.has_token and public_url:
        stored = StoredSso(context.replica, context.remotes, public_url)
        stack.push_async_callback(stored.close)
        return replace(context, stored_sso=stored)
    return replace(context, identity_provider=None)  # no single sign-on


async def _start_basic_services(stack: AsyncExitStack, context: ApiContext) -> None:
    """Start the background tasks that every master needs, even a test restore."""
    await stack.enter_async_context(
        running(context.clock.serve(), context.output_store.serve(), context.members.serve(), context.logins.serve())
    )
    await context.directory.load()
    await stack.enter_async_context(running(context.directory.serve(), context.gate.serve()))
    await stack.enter_async_context(running(context.snapshots.serve(), context.disk_meter.serve()))


async def _start_background_work(stack: AsyncExitStack, context: ApiContext) -> None:
    await stack.enter_async_context(running(context.output_remover.serve(), context.archiver.serve()))
    await stack.enter_async_context(
        running(context.sealer.serve(), context.files.sweeper.serve(), context.audit.serve(), context.watcher.sweep())
    )
    await stack.enter_async_context(running(context.inbox.serve(context.delivery_runs.make_run_on_leader)))
    stack.push_async_callback(context.inbox.until_empty, _DELIVERIES_WAIT_S)  # runs after the server has stopped
    await stack.enter_async_context(
        running(context.id_tokens.serve(), context.vault.keep_token(), context.provider_tokens.serve())
    )


@asynccontextmanager
async def _leading_when_elected(context: ApiContext, work: list[_Work], *, is_trial: bool) -> AsyncIterator[None]:
    """Run the leader's services whenever this master is elected.

    In a single-master cluster, the master becomes the leader before the block is entered.
    """
    replica = context.replica
    if replica.is_alone:
        await replica.until_leading()
        await context.members.found_cluster()
    # A test restore only serves reads, so it runs just these two of the leader's services.
    services = (context.members.lead(), context.replication.lead()) if is_trial else (_lead(context, work),)
    async with running(*services):
        yield


async def _lead(context: ApiContext, work: list[_Work]) -> None:
    """Run the leader's services in each term as leader.

    They restart if a wrong clock has put the Raft log's newest timestamp in the future, which `correct_log` resets.
    """
    replica = context.replica
    settings = context.settings
    history_of = context.watcher.history_of
    digests = ContentDigests(context.files.reader, history_of)
    deployer = Deployer(replica, history_of, partial(releases.contents_of, replica, digests))
    while True:
        await replica.until_leading()
        log.info("term=%d this master leads", replica.term)
        async with replica.reader.single() as snapshot:  # the previous leader's clock may have been ahead
            wire.continue_ids_after(await newest_id(snapshot, wire.now_ms()))
        try:
            await context.members.found_cluster()  # gives the cluster an id, unless it has one
        except PistageError as refusal:
            log.info("term=%d this master could not start the leader's services: %s", replica.term, refusal)
            continue
        await context.clock.correct_log()
        context.sessions.open()
        services = (
            context.members.lead(),
            context.sessions.watch_the_clock(),
            context.sessions.answer_heartbeats(),
            context.dispatcher.serve(),
            context.failure_detector.serve(),
            context.retention.serve(),
            context.cleanup.serve(),
            HistoryCompactor(replica, after_s=settings.compact_after, is_traced=bool(settings.traces_url)).serve(),
            AuditRetention(replica, context.clock.earliest_ms, kept_s=settings.audit_kept).serve(),
            context.agent_credentials.serve(),
            context.files.retention.serve(),
            context.cron_trigger.serve(),
            context.backfill_trigger.serve(),
            context.after_runs_trigger.serve(),
            context.watcher.lead(),
            ForgeMonitor(replica, context.remotes).serve(),
            HookUpkeep(context.hook_setup).serve(),
            # `wire_routes` creates the handlers with the components of `context`.
            PatternFollower(wire_routes(RepositorySetupHandlers, context), context.audit).serve(),
            context.resolver.serve(),
            *(serve() for serve in work),
            deployer.serve(),
            context.waits.serve(),
            context.approval_timeouts.serve(),
            context.notifier.serve(),
            context.credentials.serve(),
            context.given_values.serve(MasterPath.CHECKS.within(context.settings.data_dir)),
            PasswordMigration(replica, context.given_values).serve(),
            context.archiver.lead(),
            context.files.archiver.lead(),
            context.replication.lead(),
        )
        async with running(*services):
            await _first_of(replica.until_deposed(), context.clock.until_log_is_wrong())
        await context.sessions.close(leader=context.leader_elsewhere())
        ending = "restarting the leader's services" if replica.is_leading else "this master lost leadership"
        log.info("term=%d %s", replica.term, ending)


async def _first_of(*waits: Coroutine[Any, Any, None]) -> None:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(wait) for wait in waits]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()


async def _hand_over(context: ApiContext) -> None:
    """Transfer leadership and redirect the agents to the new leader, while this master still serves requests."""
    await context.audit.close()
    await context.replica.hand_over()
    await context.sessions.close(leader=context.leader_elsewhere())
    await context.peers.close_incoming()
