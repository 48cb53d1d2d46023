"""Startup and shutdown of a master.

The master opens its data directory, bootstraps or joins its cluster and serves requests. While it is the leader, it
also runs the leader's services. On shutdown, its components are closed in reverse order.

A trial is a master that was started from a backup as a test restore. It only serves reads, so it starts no background
work and few of the leader's services. The `_…Parts` dictionaries are groups of arguments for `ApiContext`.

`running(...)` runs coroutines as background tasks until its context exits.

`replica` is this master's Raft node with its copy of the state. `replica.command_version` is the newest format of Raft
commands that the cluster may use. Features are switched on by it, so that older masters can still follow the log.

A "personal" master is one that `pistage run` or `pistage dev` starts. Only such a master takes local working trees.

Two callbacks go to many components. `directory.is_lone` tells whether a project is the only one, and so may use the
whole of a shared limit. `clock.earliest_ms` is a lower bound on the time, for irreversible decisions such as deletions.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Container, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypedDict
from urllib.parse import urlsplit

from aiohttp.typedefs import Middleware

from pistage import wire
from pistage.background import running
from pistage.config.addresses import is_loopback, split_address
from pistage.config.services import MasterConfig
from pistage.core.commands import versions
from pistage.core.machine import Outcome
from pistage.core.ssrf import AddressRules
from pistage.errors import Code, PistageError
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.agents.cleanup import Cleanup
from pistage.master.agents.credentials import AgentCredentials
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.agents.failure_detector import FailureDetector
from pistage.master.agents.file_access import AgentFileAccess
from pistage.master.agents.history_compactor import HistoryCompactor
from pistage.master.agents.retirement import Retirement
from pistage.master.agents.sessions import Sessions
from pistage.master.agents.shells import ShellRelay
from pistage.master.api.access.audit import audited_routes
from pistage.master.api.access.stored_sso import StoredSso
from pistage.master.api.context import ApiContext
from pistage.master.api.declaration import Route
from pistage.master.api.expiries import ExpiryFinder
from pistage.master.api.feed.cluster_feed import ClusterFeed
from pistage.master.api.files.signed_urls import FileTickets
from pistage.master.api.logs.excerpts import load_excerpt
from pistage.master.api.logs.live_run import OutputContext
from pistage.master.api.logs.response import ReaderResources
from pistage.master.api.repositories.hook_upkeep import HookUpkeep
from pistage.master.api.repositories.patterns import PatternFollower
from pistage.master.api.repositories.setup import RepositorySetupHandlers
from pistage.master.api.routes import routes_of, served
from pistage.master.api.routes import wire as wire_routes
from pistage.master.api.runs.scripts import languages_of
from pistage.master.api.trial_restore import refuse_in_trial
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.audit.requests import record_requests
from pistage.master.audit.retention import AuditRetention
from pistage.master.consensus import bootstrap
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.driver import RaftTiming
from pistage.master.consensus.handshake import duplicate_id_error, hello_of
from pistage.master.consensus.members import Members
from pistage.master.consensus.peers import Peers
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.consensus.replica import Replica
from pistage.master.files.storage import FileStorage
from pistage.master.logins.sessions import Logins
from pistage.master.logs.archiver import Archiver
from pistage.master.logs.compactor import LogCompactor
from pistage.master.logs.inventory import StateInventory
from pistage.master.logs.repair import OutputRepair
from pistage.master.logs.replication import HttpReplicationTransport, OutputReplication
from pistage.master.logs.retention import OutputRemover, OutputRetention, dropped_runs_by
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import OutputLimits
from pistage.master.planning.planner import Planner
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.master.repositories.called_commits import CallResolver
from pistage.master.repositories.comment_details import CommentSources, LoadExcerpt
from pistage.master.repositories.deployer import Deployer
from pistage.master.repositories.forge_monitor import ForgeMonitor
from pistage.master.repositories.polling import PollContext
from pistage.master.repositories.provider_tokens import ProviderTokenIssuer
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.status_poster import StatusPoster
from pistage.master.repositories.unfiltered_runs import check_paths
from pistage.master.repositories.watcher import Watcher
from pistage.master.reuse import releases
from pistage.master.reuse.contents import ContentDigests
from pistage.master.reuse.images import ImageCheck
from pistage.master.reuse.lookups import TagLookups
from pistage.master.reuse.merges import MergeSources
from pistage.master.reuse.reuser import ReuseDecider
from pistage.master.secrets.cluster_key import ClusterKey, read_cluster_keys
from pistage.master.secrets.credentials import Credentials
from pistage.master.secrets.id_tokens import IdTokenSigner
from pistage.master.secrets.rsa_keys import RsaKeys
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.secrets.sources import SecretSources
from pistage.master.secrets.store import SecretStore
from pistage.master.secrets.stored_passwords import PasswordMigration
from pistage.master.secrets.vault import VaultReader
from pistage.master.splitting.resolver import SplitResolver
from pistage.master.sso.refusal_page import sso_error_page_middleware
from pistage.master.state.directories import locked, refuse_unless_space
from pistage.master.state.disk_usage import DiskMeter
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries.restore_queries import CONFIRM, unconfirmed_restore
from pistage.master.state.queries.run_list_queries import newest_id
from pistage.master.state.signals import Signals
from pistage.master.state.snapshots import Snapshots
from pistage.master.traces.exporter import TraceExporter
from pistage.master.traces.otlp import OtlpEndpoint
from pistage.master.triggers.afters import AfterRunsTrigger
from pistage.master.triggers.approval_timeouts import ApprovalTimeouts
from pistage.master.triggers.backfills import BackfillTrigger
from pistage.master.triggers.notifier import Notifier
from pistage.master.triggers.schedules import CronTrigger
from pistage.master.triggers.waits import WaitTimer
from pistage.master.triggers.webhook_inbox import WebhookInbox
from pistage.master.web import csrf, http
from pistage.master.web.authentication import require_cluster_key, require_token
from pistage.master.web.client_address import trust_proxies
from pistage.master.web.console import console_routes, serve_not_found_page
from pistage.master.web.credentials import credential_of
from pistage.master.web.outbound import OutboundHttp
from pistage.master.web.permissions import Permission, Permissions
from pistage.master.web.server import PortTls, listening
from pistage.value import replace

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider
    from pistage.master.tls.certificates import MasterCertificates

log = logging.getLogger(__name__)

_KEY_PROOFS_SINCE = 3  # masters with an older command version send no cluster key proofs
# How long shutdown waits for webhook deliveries that still need a leader. The next start handles the rest.
_DELIVERIES_WAIT_S = 2.0

_Work = Callable[[], Coroutine[Any, Any, None]]


class _AccessParts(TypedDict):
    directory: Directory
    logins: Logins
    gate: ClientGate
    tickets: FileTickets
    audit: AuditRecorder


class _OutputParts(TypedDict):
    output_store: OutputStore
    sealer: LogCompactor  # `ApiContext` calls the log compactor its `sealer`
    replication: OutputReplication


class _UpkeepParts(TypedDict):
    failure_detector: FailureDetector
    retention: OutputRetention
    cleanup: Cleanup
    resolver: RuntimeExpressionResolver
    waits: WaitTimer
    approval_timeouts: ApprovalTimeouts


class _TriggerParts(TypedDict):
    cron_trigger: CronTrigger
    backfill_trigger: BackfillTrigger
    after_runs_trigger: AfterRunsTrigger
    inbox: WebhookInbox
    remotes: Remotes
    provider_tokens: ProviderTokenIssuer
    watcher: Watcher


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
            from pistage.master.tls.certificates import MasterCertificates  # noqa: PLC0415 - slow to import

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
        settings = self._settings
        token = self._token
        stack.enter_context(locked(settings.data_dir))

        # Set up TLS.
        port_tls = None
        to_masters = None  # the TLS context for connections to the other masters
        certificates = self._certificates
        if certificates is not None:
            certificates.last_keys.refuse_others()  # at least one cluster key of the previous start must remain
            port_tls = PortTls(context=certificates.server, takes_plain=settings.tls == "migrate")
            to_masters = certificates.to_masters
            await stack.enter_async_context(running(certificates.serve()))

        # Open the Raft log, which may first have to be created with the other founders, and connect to the peers.
        fingerprints = tuple(key.fingerprint for key in self._cluster_keys)
        founder = bootstrap.founder_of(settings, token, port_tls, to_masters)
        founder = replace(founder, cluster_keys=fingerprints, key_proofs=self._key_proofs())
        durable_log = await bootstrap.open_log(founder, self._on_waiting)
        incarnation = wire.new_id()  # tells this process from another one with the same node id
        peers = Peers(
            lambda: hello_of(durable_log.identity, self.url, incarnation=incarnation, cluster_keys=fingerprints),
            token,
            to_masters,
            self._key_proofs(),
        )
        await stack.enter_async_context(running(peers.serve()))
        replica = await stack.enter_async_context(self._replica(durable_log, peers).running())
        peers.on_message(replica.receive)
        peers.on_duplicate(lambda url: replica.stop(duplicate_id_error(url)))

        # Create the other components, and start their background tasks.
        context = self.context = self._context(stack, replica, peers)
        await context.secrets.refuse_foreign_key()  # raises if the cluster keys cannot decrypt the stored secrets
        if certificates is not None:
            certificates.last_keys.remember()  # for `refuse_others` at the next start
        await _start_basic_services(stack, context)
        is_trial = context.audit.is_trial = await _is_trial(replica)
        if not is_trial:
            context = self.context = _with_sso(stack, context, self._identity_provider)
            await _start_background_work(stack, context)

        # Serve requests, and run the leader's services when elected.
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

    def _listening(
        self, context: ApiContext, host: str, port: int, port_tls: PortTls | None, *, is_trial: bool
    ) -> AbstractAsyncContextManager[int]:
        self.routes = routes_of(context)
        # The console's files are public, because all the data that it displays comes from the API.
        console = console_routes(context.gate.is_outsider)
        permissions = {handler: Permission.PUBLIC for _, _, handler in console}
        permissions |= {route.handler: route.permission for route in self.routes}
        checks = self._checks(context, permissions, is_trial=is_trial)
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

    def _checks(self, context: ApiContext, permissions: Permissions, *, is_trial: bool) -> list[Middleware]:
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

    def _replica(self, durable_log: RaftLog, peers: Peers) -> Replica:
        settings = self._settings
        return Replica(
            durable_log,
            settings.data_dir,
            transport=peers,
            timing=RaftTiming.of(election_timeout_s=settings.election_timeout),
            entries_kept=settings.log_entries_kept,
        )

    def _secret_store(self, replica: Replica, peers: Peers) -> SecretStore:
        others_have = partial(_all_others_have_key, replica, peers)
        return SecretStore(replica, self._cluster_keys, others_have, lost=self._settings.lost_cluster_keys)

    def _id_token_signer(self, replica: Replica, secrets: SecretStore) -> IdTokenSigner:
        keys = self._cluster_keys
        settings = self._settings
        return IdTokenSigner(keys, settings.issuer, RsaKeys(replica, secrets, keys), settings.issuer_algorithm)

    def _access_parts(self, replica: Replica, peers: Peers, clock: MasterClock) -> _AccessParts:
        directory = Directory(replica, self._settings.projects)
        logins = Logins(replica, peers, self._token, clock.now_ms, directory)
        return {
            "directory": directory,
            "logins": logins,
            "gate": ClientGate(
                directory, logins, self._token, clock.now_ms, partial(replica.is_cut_off, self._settings.lease)
            ),
            "tickets": FileTickets(self._token, replica.identity.group_id, clock.now_ms),
            "audit": AuditRecorder(replica, peers),
        }

    def _trigger_parts(
        self,
        stack: AsyncExitStack,
        replica: Replica,
        planner: Planner,
        secrets: SecretStore,
        directory: Directory,
        *,
        excerpt: LoadExcerpt,
    ) -> _TriggerParts:
        settings = self._settings
        refuse_full_disk = partial(refuse_unless_space, settings)
        remotes = Remotes(replica, secrets)
        stack.push_async_callback(remotes.close)
        poll_context = PollContext(
            replica=replica,
            planner=planner,
            remotes=remotes,
            mirrors=MasterPath.MIRRORS.within(settings.data_dir),
            mirror_bytes_max=settings.repository_max,
            free_bytes_min=2 * settings.disk_free_min,  # mirrors stop growing before logs and submissions are rejected
            refuse_unless_space=refuse_full_disk,
        )
        planner.check_paths_with(partial(check_paths, poll_context))
        planner.resolve_calls_with(partial(CallResolver, poll_context))
        watcher = Watcher(
            poll_context, StatusPoster(replica, remotes, self._url_of_run, CommentSources(poll_context, excerpt))
        )
        return {
            "cron_trigger": CronTrigger(
                replica, planner, refuse_unless_space=refuse_full_disk, refresh=watcher.refresh
            ),
            "after_runs_trigger": AfterRunsTrigger(replica, planner, refuse_unless_space=refuse_full_disk),
            "backfill_trigger": BackfillTrigger(replica, planner, refuse_unless_space=refuse_full_disk),
            "inbox": WebhookInbox(MasterPath.INBOX.within(settings.data_dir), directory.is_lone),
            "remotes": remotes,
            "provider_tokens": ProviderTokenIssuer(replica, remotes),
            "watcher": watcher,
        }

    def _notifier(
        self, replica: Replica, sender: OutboundHttp, credentials: Credentials, directory: Directory
    ) -> Notifier:
        return Notifier(
            replica, sender, reveal=credentials.revealed, url_of_page=self._url_of_page, is_lone=directory.is_lone
        )

    def _url_of_run(self, project: str, run_id: str) -> str:
        return self._url_of_page(project, f"/runs/{run_id}")

    def _url_of_page(self, project: str, path: str) -> str:
        return (self._settings.public_url or self.url) + http.in_project(path, project)

    def _context(self, stack: AsyncExitStack, replica: Replica, peers: Peers) -> ApiContext:
        settings = self._settings
        logs = MasterPath.OUTPUT.within(self._settings.data_dir)
        output = self._output_parts(stack, replica, peers, logs)
        output_store = output["output_store"]
        replication = output["replication"]
        outbound_http = OutboundHttp.of_master(settings)
        stack.push_async_callback(outbound_http.close)
        clock = MasterClock(replica, lambda: peers.clocks, MasterPath.CLOCK.within(settings.data_dir))
        peers.on_clock(clock.update)
        files = FileStorage(settings, replica, peers, clock.earliest_ms, self._token)
        stack.callback(files.close)
        agents = AgentCredentials(replica, self._token)
        own_files = AgentFileAccess(replica, files.blocks, self._token)
        sessions = _sessions(settings, replica, replication, agents, own_files, url_of_run=self._url_of_run)
        dispatcher = Dispatcher(replica, sessions, output_store)
        sessions.on_change(dispatcher.wake)
        secrets = self._secret_store(replica, peers)
        credentials = Credentials(replica, secrets)
        given_values = SecretInputStore(replica, secrets)  # secret values that come with a run or a pipeline file
        access = self._access_parts(replica, peers, clock)
        directory = access["directory"]
        planner = _planner(settings, replica, given_values, directory, is_personal=self._takes_working_trees)
        readers = ReaderResources(logs, directory.is_lone)
        excerpt = partial(load_excerpt, OutputContext(replica, output_store, replication), readers.files)
        return ApiContext(
            settings=settings,
            has_token=self._token is not None,
            authority="" if self._certificates is None else self._certificates.authority,
            replica=replica,
            clock=clock,
            peers=peers,
            members=Members(replica, peers, settings.data_dir, seeds=settings.peers),
            snapshots=Snapshots(MasterPath.SNAPSHOTS.within(settings.data_dir)),
            sessions=sessions,
            shell_relay=ShellRelay(replica, sessions, directory.is_lone),
            dispatcher=dispatcher,
            **self._upkeep_parts(replica, sessions, clock),
            **self._trigger_parts(stack, replica, planner, secrets, directory, excerpt=excerpt),
            **access,
            secrets=secrets,
            id_tokens=self._id_token_signer(replica, secrets),
            credentials=credentials,
            given_values=given_values,
            agent_credentials=agents,
            own_files=own_files,
            outbound_http=outbound_http,
            notifier=self._notifier(replica, outbound_http, credentials, directory),
            output_remover=OutputRemover(replica, output_store, replication),
            archiver=_archiver(settings, replica, output_store, replication),
            **output,
            readers=readers,
            files=files,
            planner=planner,
            **self._observer_parts(replica, clock, directory),
        )

    def _output_parts(self, stack: AsyncExitStack, replica: Replica, peers: Peers, logs: Path) -> _OutputParts:
        """Create the components that store, compact and replicate the output of steps."""
        store = OutputStore(logs, _output_limits(self._settings))
        stack.callback(store.close)
        transport = HttpReplicationTransport(peers, replica.identity.group_id)
        return _OutputParts(
            output_store=store,
            sealer=_log_compactor(stack, replica, store, logs, OutputRepair(replica, transport, logs)),
            replication=_replication(self._settings, replica, store, transport),
        )

    def _upkeep_parts(self, replica: Replica, sessions: Sessions, clock: MasterClock) -> _UpkeepParts:
        """Create the leader's services that advance runs and remove old state without a request."""
        settings = self._settings
        return _UpkeepParts(
            failure_detector=_failure_detector(settings, replica, sessions),
            retention=OutputRetention(replica, clock.earliest_ms),
            cleanup=Cleanup(replica, sessions, clock.earliest_ms, lost_agents_kept_s=settings.lost_agents_kept),
            resolver=RuntimeExpressionResolver(replica),
            waits=WaitTimer(replica, clock.now_ms),
            approval_timeouts=ApprovalTimeouts(replica, clock.earliest_ms),
        )

    def _observer_parts(self, replica: Replica, clock: MasterClock, directory: Directory) -> dict[str, Any]:
        """Create the components through which clients watch the cluster."""
        vault = VaultReader(self._settings)
        return {
            "feed": ClusterFeed(replica, directory.is_lone),
            "run_signals": _run_signals(replica),
            "vault": vault,
            "expiries": ExpiryFinder(replica=replica, url=self.url, vault=vault, certificates=self._certificates),
            "disk_meter": DiskMeter(self._settings.data_dir, replica.reader, clock.now_ms),
        }


def _all_others_have_key(replica: Replica, peers: Peers, fingerprint: str) -> bool:
    """Return whether every other master has reported that it has the cluster key with this fingerprint."""
    others = [member for member in replica.membership.members if member != replica.node_id]
    return all(member in peers.hellos and fingerprint in peers.hellos[member].cluster_keys for member in others)


def _log_compactor(
    stack: AsyncExitStack, replica: Replica, store: OutputStore, logs: Path, repair: OutputRepair
) -> LogCompactor:
    sealer = LogCompactor(lambda: replica.reader, store, logs, repair=repair)
    stack.callback(sealer.close)
    replica.on_applied(sealer.on_applied)
    return sealer


def _replication(
    settings: MasterConfig, replica: Replica, store: OutputStore, transport: HttpReplicationTransport
) -> OutputReplication:
    dropped = dropped_runs_by(replica)
    inventory = StateInventory(replica, store.directory)
    return OutputReplication(
        replica, store, transport, replicas=settings.log_replicas, dropped=dropped, inventory=inventory
    )


def _sessions(
    settings: MasterConfig,
    replica: Replica,
    replication: OutputReplication,
    agents: AgentCredentials,
    files: AgentFileAccess,
    *,
    url_of_run: Callable[[str, str], str],
) -> Sessions:
    return Sessions(
        replica,
        replication,
        heartbeat_s=settings.heartbeat,
        lease_s=settings.lease,
        credentials=agents,
        own_files=files,
        url_of_run=url_of_run,
        is_traced=bool(settings.traces_url),
    )


def _failure_detector(settings: MasterConfig, replica: Replica, sessions: Sessions) -> FailureDetector:
    return FailureDetector(replica, sessions, lease_s=settings.lease, retirement=Retirement(replica, sessions))


def _archiver(settings: MasterConfig, replica: Replica, store: OutputStore, replication: OutputReplication) -> Archiver:
    url = settings.archive
    after_s = settings.archive_after
    return Archiver(replica, store, store.directory, url=url, after_s=after_s, replication=replication)


def _planner(
    settings: MasterConfig, replica: Replica, given_values: SecretInputStore, directory: Directory, *, is_personal: bool
) -> Planner:
    return Planner(
        lambda: replica.reader.path,
        languages_of(settings),
        settings.default_image,
        may_share=lambda: replica.command_version > versions.FIRST,  # a plan may store parameters once per task
        given=given_values,
        takes_working_trees=is_personal,
        knows_approvals=lambda: replica.command_version >= versions.APPROVALS_SINCE,
        knows_fingerprints=lambda: replica.command_version >= versions.RESULTS_SINCE,
        knows_captions=lambda: replica.command_version >= versions.CAPTIONS_SINCE,
        knows_warnings=lambda: replica.command_version >= versions.WARNINGS_SINCE,
        stores_layers=lambda: replica.command_version >= versions.STORED_IMAGES_SINCE,
        knows_parameters=lambda: replica.command_version >= versions.PLAN_PARAMETERS_SINCE,
        knows_computed_lists=lambda: replica.command_version >= versions.MATRIX_IDENTITY_SINCE,
        stores_errors=lambda: replica.command_version >= versions.STORED_ERRORS_SINCE,
        is_strict=lambda project: project in directory.projects and directory.projects[project].is_strict,
    )


def _output_limits(settings: MasterConfig) -> OutputLimits:
    return OutputLimits(
        run_bytes_max=settings.run_log_max,
        step_bytes_max=settings.step_log_max,
        free_bytes_min=settings.disk_free_min,
    )


async def _is_trial(replica: Replica) -> bool:
    """Return whether this master is a test restore, and log a warning if any restore is still unconfirmed."""
    restore = await unconfirmed_restore(replica.reader)
    if restore is not None:
        log.warning("this master was restored: %s", "it is a read-only test restore" if restore.is_trial else CONFIRM)
    return restore is not None and restore.is_trial


def _identity_provider_of(settings: MasterConfig, *, has_token: bool) -> IdentityProvider | None:
    if settings.sso is None:
        return None
    from pistage.master.sso.provider import provider_of  # noqa: PLC0415 - most masters have none

    if settings.sso.kind == "oidc":
        return provider_of(settings, has_token=has_token)
    from pistage.master.repositories.forges.github import api_url_of  # noqa: PLC0415 - as above
    from pistage.master.sso.github import GitHubLogin  # noqa: PLC0415 - as above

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


def _run_signals(replica: Replica) -> Signals:
    signals = Signals()

    def wake(outcome: Outcome) -> None:
        for run_id in outcome.runs:
            signals.wake(run_id)

    replica.on_applied(wake)
    return signals
