"""The container of a master's components, from which the API route classes get their dependencies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from pistage.config.services import MasterConfig
from pistage.master.access.authorization import ClientGate
from pistage.master.access.directory import Directory
from pistage.master.access.passwords import Passwords
from pistage.master.agents.cleanup import Cleanup
from pistage.master.agents.credentials import AgentCredentials
from pistage.master.agents.dispatch import Dispatcher
from pistage.master.agents.failure_detector import FailureDetector
from pistage.master.agents.file_access import AgentFileAccess
from pistage.master.agents.sessions import Sessions
from pistage.master.agents.shells import ShellRelay
from pistage.master.api.access.stored_sso import StoredSso
from pistage.master.api.callers import Callers
from pistage.master.api.cluster.outgoing import OutgoingWorkers
from pistage.master.api.expiries import ExpiryFinder
from pistage.master.api.feed.cluster_feed import ClusterFeed
from pistage.master.api.files.signed_urls import FileTickets
from pistage.master.api.logs.live_run import OutputContext
from pistage.master.api.logs.response import ReaderResources
from pistage.master.api.masters import Masters
from pistage.master.api.repositories.forge_store import (
    ForgeStore,
)
from pistage.master.api.repositories.hook_setup import HookSetup
from pistage.master.api.repositories.setup_locks import SetupLocks
from pistage.master.api.triggers.webhook_runs import DeliveryRuns
from pistage.master.audit.recorder import AuditRecorder
from pistage.master.consensus.clock import MasterClock
from pistage.master.files.storage import FileStorage
from pistage.master.logins.sessions import Logins
from pistage.master.logs.archiver import Archiver
from pistage.master.logs.compactor import LogCompactor
from pistage.master.logs.replication import OutputReplication
from pistage.master.logs.retention import OutputRemover, OutputRetention
from pistage.master.logs.store import OutputStore
from pistage.master.planning.outdated import OutdatedFinder
from pistage.master.planning.planner import Planner
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.master.repositories.provider_tokens import ProviderTokenIssuer
from pistage.master.repositories.remotes import Remotes
from pistage.master.repositories.watcher import Watcher
from pistage.master.secrets.credentials import Credentials
from pistage.master.secrets.id_tokens import IdTokenSigner
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.secrets.store import SecretStore
from pistage.master.secrets.vault import VaultReader
from pistage.master.state.directories import refuse_unless_space
from pistage.master.state.disk_usage import DiskMeter
from pistage.master.state.signals import Signals
from pistage.master.state.snapshots import Snapshots
from pistage.master.traces.status import ExportStatus
from pistage.master.triggers.afters import AfterRunsTrigger
from pistage.master.triggers.approval_timeouts import ApprovalTimeouts
from pistage.master.triggers.backfills import BackfillTrigger
from pistage.master.triggers.notifier import Notifier
from pistage.master.triggers.schedules import CronTrigger
from pistage.master.triggers.waits import WaitTimer
from pistage.master.triggers.webhook_inbox import WebhookInbox
from pistage.master.web.outbound import OutboundHttp
from pistage.value import field

if TYPE_CHECKING:
    from pistage.master.sso.provider import IdentityProvider


class ApiContext(Masters, kw_only=False):
    """All components of a running master that the API needs.

    `service.Master` creates the context, and `routes_of` passes each route class the components that it declares as
    fields.
    """

    settings: MasterConfig
    has_token: bool
    authority: str  # CA certificate of the masters, in the format of the agents' `tls_ca`; "" without TLS
    clock: MasterClock
    snapshots: Snapshots
    disk_meter: DiskMeter
    sessions: Sessions
    shell_relay: ShellRelay
    dispatcher: Dispatcher
    failure_detector: FailureDetector
    retention: OutputRetention
    cleanup: Cleanup
    cron_trigger: CronTrigger
    backfill_trigger: BackfillTrigger
    after_runs_trigger: AfterRunsTrigger
    resolver: RuntimeExpressionResolver
    audit: AuditRecorder
    approval_timeouts: ApprovalTimeouts
    waits: WaitTimer
    inbox: WebhookInbox
    remotes: Remotes
    provider_tokens: ProviderTokenIssuer
    watcher: Watcher
    directory: Directory
    gate: ClientGate
    logins: Logins
    secrets: SecretStore
    id_tokens: IdTokenSigner
    credentials: Credentials
    given_values: SecretInputStore
    agent_credentials: AgentCredentials
    own_files: AgentFileAccess
    outbound_http: OutboundHttp
    notifier: Notifier
    output_remover: OutputRemover
    sealer: LogCompactor
    archiver: Archiver
    output_store: OutputStore
    replication: OutputReplication
    readers: ReaderResources
    files: FileStorage
    tickets: FileTickets
    planner: Planner
    feed: ClusterFeed
    run_signals: Signals  # signals run state changes, by run id
    vault: VaultReader  # renews this master's token
    identity_provider: IdentityProvider | None = None  # the single sign-on provider
    passwords: Passwords = field(default_factory=Passwords)
    delivery_signals: Signals = field(default_factory=Signals)  # by repository id; used on the leader
    trace_status: ExportStatus = field(default_factory=ExportStatus)
    stored_sso: StoredSso | None = None
    setup_locks: SetupLocks = field(default_factory=SetupLocks)
    expiries: ExpiryFinder | None = None  # without it, the API lists no expiries
    outdated: OutdatedFinder | None = None  # without it, the API lists nothing that an upgrade affects

    @property
    def masters(self) -> Masters:
        return Masters(self.replica, self.peers, self.members)

    @property
    def callers(self) -> Callers:
        return Callers(has_token=self.has_token, projects=self.directory.projects)

    @property
    def forge_store(self) -> ForgeStore:
        return ForgeStore(self.replica, self.callers, self.secrets, self.setup_locks, self.settings)

    @property
    def hook_setup(self) -> HookSetup:
        return HookSetup(
            settings=self.settings,
            replica=self.replica,
            masters=self.masters,
            secrets=self.secrets,
            remotes=self.remotes,
            delivery_signals=self.delivery_signals,
            locks=self.setup_locks,
        )

    @property
    def outgoing(self) -> OutgoingWorkers:
        return OutgoingWorkers(
            replica=self.replica,
            settings=self.settings,
            log_archiver=self.archiver,
            block_archiver=self.files.archiver,
            trace_status=self.trace_status,
            vault=self.vault,
        )

    @property
    def output_context(self) -> OutputContext:
        return OutputContext(self.replica, self.output_store, self.replication)

    @property
    def delivery_runs(self) -> DeliveryRuns:
        return DeliveryRuns(
            self.masters, self.replica, self.credentials, self.planner, self.refuse_unless_space, self.audit
        )

    def why_waiting(self, run_id: str, position: int) -> tuple[str, bool]:
        """Ask the scheduler why a queued task has not started.

        Return a one-line reason, and whether any known agent could ever run the task.
        """
        explanation = self.dispatcher.explain((run_id, position))
        return ("", True) if explanation is None else (explanation.brief, explanation.is_placeable)

    def refuse_unless_space(self) -> None:
        """Reject a request with PistageError `storage` if the master's disk is nearly full.

        The check is in `state.directories`.
        """
        refuse_unless_space(self.settings)

    # The following helpers exist for programs written against earlier releases. Route classes use `callers` instead.
    @property
    def cluster_owner(self) -> str:
        return self.callers.cluster_owner

    def owner_of(self, request: web.Request) -> str:
        return self.callers.owner_of(request)

    def project_of(self, request: web.Request) -> str:
        return self.callers.project_of(request)
