"""Creates the components of a master and connects them. The result is the `ApiContext`, from which routes get them.

Nothing is started here: `pistage.master.service` runs the background tasks. The `_…Parts` dictionaries are groups of
arguments for `ApiContext`.

Two callbacks go to many components. `directory.is_lone` tells whether a project is the only one, and so may use the
whole of a shared limit. `clock.earliest_ms` is a lower bound on the time, for irreversible decisions such as deletions.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypedDict

from pistage.config.services import MasterConfig
from pistage.core.commands import versions
from pistage.core.limits import SILENCE_MAX_S
from pistage.core.machine import Outcome
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.agents.cleanup import Cleanup
from pistage.master.agents.credentials import AgentCredentials
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.agents.failure_detector import FailureDetector
from pistage.master.agents.file_access import AgentFileAccess
from pistage.master.agents.retirement import Retirement
from pistage.master.agents.sessions import Sessions
from pistage.master.agents.shells import ShellRelay
from pistage.master.api.context import ApiContext
from pistage.master.api.expiries import ExpiryFinder
from pistage.master.api.feed.cluster_feed import ClusterFeed
from pistage.master.api.files.signed_urls import FileTickets
from pistage.master.api.logs.excerpts import load_excerpt
from pistage.master.api.logs.live_run import OutputContext
from pistage.master.api.logs.response import ReaderResources
from pistage.master.api.runs.scripts import languages_of
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.consensus.clock import MasterClock
from pistage.master.consensus.members import Members
from pistage.master.consensus.peers import Peers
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
from pistage.master.planning.outdated import OutdatedFinder
from pistage.master.planning.planner import Planner
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.master.repositories.called_commits import CallResolver
from pistage.master.repositories.comment_details import CommentSources, LoadExcerpt
from pistage.master.repositories.polling import PollContext
from pistage.master.repositories.provider_tokens import ProviderTokenIssuer
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.status_poster import StatusPoster
from pistage.master.repositories.unfiltered_runs import check_paths
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.credentials import Credentials
from pistage.master.secrets.id_tokens import IdTokenSigner
from pistage.master.secrets.rsa_keys import RsaKeys
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.secrets.store import SecretStore
from pistage.master.secrets.vault import VaultReader
from pistage.master.state.directories import refuse_unless_space
from pistage.master.state.disk_usage import DiskMeter
from pistage.master.state.layout import MasterPath
from pistage.master.state.signals import Signals
from pistage.master.state.snapshots import Snapshots
from pistage.master.triggers.afters import AfterRunsTrigger
from pistage.master.triggers.approval_timeouts import ApprovalTimeouts
from pistage.master.triggers.backfills import BackfillTrigger
from pistage.master.triggers.notifier import Notifier
from pistage.master.triggers.schedules import CronTrigger
from pistage.master.triggers.waits import WaitTimer
from pistage.master.triggers.webhook_inbox import WebhookInbox
from pistage.master.web.outbound import OutboundHttp

if TYPE_CHECKING:
    from pistage.master.tls.certificates import MasterCertificates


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


@dataclass(frozen=True, kw_only=True, repr=False)  # no repr, because it holds the token
class ApiContextBuilder:
    """What the components of a master are made from. Call `build` once."""

    settings: MasterConfig
    token: str | None
    cluster_keys: tuple[ClusterKey, ...]
    certificates: MasterCertificates | None
    takes_working_trees: bool
    url: str
    url_of_page: Callable[[str, str], str]  # takes a project, and a path in the console
    url_of_run: Callable[[str, str], str]  # takes a project and a run id
    replica: Replica
    peers: Peers
    stack: AsyncExitStack  # closes the components at shutdown

    def build(self) -> ApiContext:
        """Create all components."""
        settings = self.settings
        replica = self.replica
        peers = self.peers
        logs = MasterPath.OUTPUT.within(settings.data_dir)
        output = self._output_parts(logs)
        output_store = output["output_store"]
        replication = output["replication"]
        outbound_http = OutboundHttp.of_master(settings)
        self.stack.push_async_callback(outbound_http.close)
        clock = MasterClock(replica, lambda: peers.clocks, MasterPath.CLOCK.within(settings.data_dir))
        peers.on_clock(clock.update)
        files = FileStorage(settings, replica, peers, clock.earliest_ms, self.token)
        self.stack.callback(files.close)
        agent_credentials = AgentCredentials(replica, self.token)
        own_files = AgentFileAccess(replica, files.blocks, self.token)
        sessions = self._sessions(replication, agent_credentials, own_files)
        dispatcher = Dispatcher(replica, sessions, output_store)
        sessions.on_change(dispatcher.wake)
        secrets = self._secret_store()
        credentials = Credentials(replica, secrets)
        given_values = SecretInputStore(replica, secrets)  # secret values that come with a run or a pipeline file
        access = self._access_parts(clock)
        directory = access["directory"]
        planner = self._planner(given_values)
        readers = ReaderResources(logs, directory.is_lone)
        excerpt = partial(load_excerpt, OutputContext(replica, output_store, replication), readers.files)
        return ApiContext(
            settings=settings,
            has_token=self.token is not None,
            authority="" if self.certificates is None else self.certificates.authority,
            replica=replica,
            clock=clock,
            peers=peers,
            members=Members(replica, peers, settings.data_dir, seeds=settings.peers),
            snapshots=Snapshots(MasterPath.SNAPSHOTS.within(settings.data_dir)),
            sessions=sessions,
            shell_relay=ShellRelay(replica, sessions, directory.is_lone),
            dispatcher=dispatcher,
            **self._upkeep_parts(sessions, clock),
            **self._trigger_parts(planner, secrets, directory, excerpt),
            **access,
            secrets=secrets,
            id_tokens=self._id_token_signer(secrets),
            credentials=credentials,
            given_values=given_values,
            agent_credentials=agent_credentials,
            own_files=own_files,
            outbound_http=outbound_http,
            notifier=self._notifier(outbound_http, credentials, directory),
            output_remover=OutputRemover(replica, output_store, replication),
            archiver=self._archiver(output_store, replication),
            **output,
            readers=readers,
            files=files,
            planner=planner,
            outdated=OutdatedFinder(self.replica, planner),
            **self._observer_parts(clock, directory),
        )

    def _output_parts(self, logs: Path) -> _OutputParts:
        """Create the components that store, compact and replicate the output of steps."""
        settings = self.settings
        replica = self.replica
        output_limits = OutputLimits(
            run_bytes_max=settings.run_log_max,
            step_bytes_max=settings.step_log_max,
            free_bytes_min=settings.disk_free_min,
        )
        store = OutputStore(logs, output_limits)
        self.stack.callback(store.close)
        transport = HttpReplicationTransport(self.peers, replica.identity.group_id)
        compactor = LogCompactor(lambda: replica.reader, store, logs, repair=OutputRepair(replica, transport, logs))
        self.stack.callback(compactor.close)
        replica.on_applied(compactor.on_applied)
        dropped = dropped_runs_by(replica)
        inventory = StateInventory(replica, store.directory)
        replication = OutputReplication(
            replica, store, transport, replicas=settings.log_replicas, dropped=dropped, inventory=inventory
        )
        return _OutputParts(output_store=store, sealer=compactor, replication=replication)

    def _sessions(
        self, replication: OutputReplication, agent_credentials: AgentCredentials, own_files: AgentFileAccess
    ) -> Sessions:
        return Sessions(
            self.replica,
            replication,
            heartbeat_s=self.settings.heartbeat,
            lease_s=self.settings.lease,
            is_lease_default="lease" not in self.settings.model_fields_set,
            credentials=agent_credentials,
            own_files=own_files,
            url_of_run=self.url_of_run,
            is_traced=bool(self.settings.traces_url),
        )

    def _secret_store(self) -> SecretStore:
        others_have = partial(_all_others_have_key, self.replica, self.peers)
        return SecretStore(self.replica, self.cluster_keys, others_have, lost=self.settings.lost_cluster_keys)

    def _access_parts(self, clock: MasterClock) -> _AccessParts:
        """Create the components that identify callers, check their permissions and audit them."""
        replica = self.replica
        directory = Directory(replica, self.settings.projects)
        logins = Logins(replica, self.peers, self.token, clock.now_ms, directory)
        is_cut_off = partial(replica.is_cut_off, min(self.settings.lease, SILENCE_MAX_S))
        return _AccessParts(
            directory=directory,
            logins=logins,
            gate=ClientGate(directory, logins, self.token, clock.now_ms, is_cut_off),
            tickets=FileTickets(self.token, replica.identity.group_id, clock.now_ms),
            audit=AuditRecorder(replica, self.peers),
        )

    def _planner(self, given_values: SecretInputStore) -> Planner:
        replica = self.replica
        # `command_version` is the newest format of Raft commands that all masters support. Newer features stay off.
        return Planner(
            lambda: replica.reader.path,
            languages_of(self.settings),
            self.settings.default_image,
            may_share=lambda: replica.command_version > versions.FIRST,  # a plan may store parameters once per task
            given=given_values,
            takes_working_trees=self.takes_working_trees,
            knows_approvals=lambda: replica.command_version >= versions.APPROVALS_SINCE,
            knows_fingerprints=lambda: replica.command_version >= versions.RESULTS_SINCE,
            knows_captions=lambda: replica.command_version >= versions.CAPTIONS_SINCE,
            knows_warnings=lambda: replica.command_version >= versions.WARNINGS_SINCE,
            stores_layers=lambda: replica.command_version >= versions.STORED_IMAGES_SINCE,
            knows_parameters=lambda: replica.command_version >= versions.PLAN_PARAMETERS_SINCE,
            knows_computed_lists=lambda: replica.command_version >= versions.MATRIX_IDENTITY_SINCE,
            stores_errors=lambda: replica.command_version >= versions.STORED_ERRORS_SINCE,
            knows_rules=lambda: replica.command_version >= versions.FAILURE_RULES_SINCE,
        )

    def _upkeep_parts(self, sessions: Sessions, clock: MasterClock) -> _UpkeepParts:
        """Create the leader's services that advance runs and remove old state without a request."""
        settings = self.settings
        replica = self.replica
        retirement = Retirement(replica, sessions)
        return _UpkeepParts(
            failure_detector=FailureDetector(
                replica, sessions, lease_s=settings.lease, heartbeat_s=settings.heartbeat, retirement=retirement
            ),
            retention=OutputRetention(replica, clock.earliest_ms),
            cleanup=Cleanup(replica, sessions, clock.earliest_ms, lost_agents_kept_s=settings.lost_agents_kept),
            resolver=RuntimeExpressionResolver(replica),
            waits=WaitTimer(replica, clock.now_ms),
            approval_timeouts=ApprovalTimeouts(replica, clock.earliest_ms),
        )

    def _trigger_parts(
        self, planner: Planner, secrets: SecretStore, directory: Directory, excerpt: LoadExcerpt
    ) -> _TriggerParts:
        """Create the components that start runs: from schedules, other runs, webhooks and Git repositories."""
        settings = self.settings
        replica = self.replica
        refuse_full_disk = partial(refuse_unless_space, settings)
        remotes = Remotes(replica, secrets)
        self.stack.push_async_callback(remotes.close)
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
            poll_context, StatusPoster(replica, remotes, self.url_of_run, CommentSources(poll_context, excerpt))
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

    def _id_token_signer(self, secrets: SecretStore) -> IdTokenSigner:
        rsa_keys = RsaKeys(self.replica, secrets, self.cluster_keys)
        return IdTokenSigner(self.cluster_keys, self.settings.issuer, rsa_keys, self.settings.issuer_algorithm)

    def _notifier(self, sender: OutboundHttp, credentials: Credentials, directory: Directory) -> Notifier:
        return Notifier(
            self.replica, sender, reveal=credentials.revealed, url_of_page=self.url_of_page, is_lone=directory.is_lone
        )

    def _archiver(self, store: OutputStore, replication: OutputReplication) -> Archiver:
        url = self.settings.archive
        after_s = self.settings.archive_after
        return Archiver(self.replica, store, store.directory, url=url, after_s=after_s, replication=replication)

    def _observer_parts(self, clock: MasterClock, directory: Directory) -> dict[str, Any]:
        """Create the components through which clients watch the cluster."""
        replica = self.replica
        vault = VaultReader(self.settings)
        return {
            "feed": ClusterFeed(replica, directory.is_lone),
            "run_signals": _run_signals(replica),
            "vault": vault,
            "expiries": ExpiryFinder(replica=replica, url=self.url, vault=vault, certificates=self.certificates),
            "disk_meter": DiskMeter(self.settings.data_dir, replica.reader, clock.now_ms),
        }


def _all_others_have_key(replica: Replica, peers: Peers, fingerprint: str) -> bool:
    """Return whether every other master has reported that it has the cluster key with this fingerprint."""
    others = [member for member in replica.membership.members if member != replica.node_id]
    return all(member in peers.hellos and fingerprint in peers.hellos[member].cluster_keys for member in others)


def _run_signals(replica: Replica) -> Signals:
    signals = Signals()

    def wake(outcome: Outcome) -> None:
        for run_id in outcome.runs:
            signals.wake(run_id)

    replica.on_applied(wake)
    return signals
