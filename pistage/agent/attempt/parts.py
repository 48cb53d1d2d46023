"""Creates the objects that carry out one attempt, and connects them to each other."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from pistage.agent.attempt.added_masks import AddedMasks
from pistage.agent.attempt.build_results import BuildResults
from pistage.agent.attempt.builders import WarmBuilders
from pistage.agent.attempt.built_images import AttemptBuiltImages
from pistage.agent.attempt.caches import StepCaches
from pistage.agent.attempt.cancellation import StopController
from pistage.agent.attempt.checkout import AttemptCheckout
from pistage.agent.attempt.image_reports import ImageReports
from pistage.agent.attempt.mounted_tools import MountedTools
from pistage.agent.attempt.mounted_trees import MountedTrees
from pistage.agent.attempt.outputs import AttemptOutputs
from pistage.agent.attempt.phases import PhaseTimer
from pistage.agent.attempt.private_engine import AttemptEngine, BuilderLoan
from pistage.agent.attempt.publishing import AttemptPublisher
from pistage.agent.attempt.report_files import ReportFiles
from pistage.agent.attempt.reuse_inputs import InputObserver
from pistage.agent.attempt.secrets import AttemptSecrets, FetchSecrets
from pistage.agent.attempt.services import AttemptServices
from pistage.agent.attempt.shares import AttemptShare
from pistage.agent.attempt.step import StepRunner
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.attempt.tool_caches import ToolCaches
from pistage.agent.attempt.tools import AttemptTools
from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.attempt.workspace_files import WorkspaceFiles
from pistage.agent.checkout.checkouts import Checkouts
from pistage.agent.checkout.stored_checkout import StoredCheckout
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.files.unpacked_trees import UnpackedTrees
from pistage.agent.gpus import GpuPool
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox
from pistage.agent.runtimes.common.contract import ExecutionError, Executor, FetchLogin, Runtime
from pistage.agent.runtimes.common.registry.image_files import ImageFiles
from pistage.agent.runtimes.process.secret_files import SecretFiles
from pistage.agent.step_defaults import AgentDefaults
from pistage.config.services import AgentConfig
from pistage.core.attempt_events import AttemptEvent
from pistage.core.runtimes import WITH_IMAGES
from pistage.value import Frozen


class AgentFacilities(Frozen):
    """The objects and settings that an agent provides to an attempt."""

    agent_name: str
    grace_s: float
    settings: AgentConfig | None
    defaults: AgentDefaults
    runtime: Runtime
    gpus: GpuPool
    outbox: Outbox
    transfers: FileTransfers
    fetch_secrets: FetchSecrets
    fetch_login: FetchLogin
    checkouts: Checkouts | None
    mask_files: SecretFiles | None
    image_files: ImageFiles | None
    builders: WarmBuilders | None
    trees: UnpackedTrees | None


class AttemptParts:
    """The objects that `Runner` drives.

    They call back `report` to send an event to the masters, `on_masks_change` when the values to mask have changed, and
    `fail` to fail the attempt at once.
    """

    def __init__(
        self,
        entry: JournalEntry,
        agent: AgentFacilities,
        stops: StopController,
        *,
        report: Callable[[AttemptEvent], Awaitable[None]],
        on_masks_change: Callable[[Masks], None],
        fail: Callable[[ExecutionError], None],
    ) -> None:
        self._entry = entry
        self._agent = agent
        self._stops = stops
        self._report = report

        self.defaults = AttemptDefaults(agent.defaults, entry)
        self.secrets = AttemptSecrets(entry.assign, agent.fetch_secrets, agent.fetch_login, self.defaults.secrets)
        self.executor: Executor = agent.runtime.executor(
            self.defaults.for_runtime(), entry, agent.gpus, self.secrets.login
        )

        self.outputs = AttemptOutputs(entry, self.executor, self.secrets.title_of)
        self.warnings = AttemptWarnings(entry)
        self.added_masks = AddedMasks(entry, agent.mask_files, self.warnings, on_change=on_masks_change, fail=fail)
        self.images = ImageReports(entry.assign, report)
        self.phases = PhaseTimer()
        self._observe_pulls()

        self.share = AttemptShare(entry, self.executor, self.warnings, is_on_host=agent.runtime.name == "host")
        self.reports = ReportFiles(entry, self.executor, self.warnings, self.share)
        stored_checkout = StoredCheckout(entry.assign, agent.transfers, report)
        self.checkout = AttemptCheckout(entry, self.executor, agent.checkouts, self.warnings, stored_checkout)
        self.inputs = InputObserver(entry, agent.runtime)
        self.mounted_trees = MountedTrees(entry, self.executor, agent.transfers, agent.trees)
        self.mounted_tools = MountedTools(entry, self.executor, agent.transfers, agent.trees)
        self.files = WorkspaceFiles(
            entry, self.executor, agent.transfers, stops, self.warnings, report=report, grace_s=agent.grace_s
        )

        built = None
        if agent.image_files is not None:
            built = AttemptBuiltImages(entry, agent.transfers, agent.image_files, report)
        self.engine = self._create_engine(built)
        publisher = AttemptPublisher(entry.assign, agent.settings, self.secrets.login, built.fetch if built else None)

        self.steps = self._create_step_runner(publisher)
        self.services = AttemptServices(
            entry, self.executor, agent.outbox, self.secrets, report, defaults=self.defaults, added=self.added_masks
        )

    def use_masks(self, masks: Masks) -> None:
        """Give new masks to every part that passes on text from the task."""
        self.steps.masks = masks
        self.outputs.masks = masks
        self.warnings.masks = masks
        self.services.masks = masks

    def _observe_pulls(self) -> None:
        self.executor.pulls.record = self.images.record
        self.executor.pulls.remark = self.warnings.add
        self.executor.pulls.time_pull_or_start = self.phases.timed

    def _create_engine(self, built: AttemptBuiltImages | None) -> AttemptEngine:
        builds = None
        if built is not None:
            builds = BuildResults(self._entry, self.executor, built, self.secrets, self.warnings.add)
        loan = None
        if self._agent.builders is not None:
            loan = BuilderLoan(self._agent.builders, self._entry, self.secrets)
        return AttemptEngine(self._entry.assign, self.executor, self.defaults, builds, loan)

    def _create_step_runner(self, publisher: AttemptPublisher) -> StepRunner:
        entry = self._entry
        agent = self._agent
        has_containers = agent.runtime.name in WITH_IMAGES
        caches = StepCaches(
            entry, self.executor, agent.transfers, self.warnings, report=self._report, mounted=self.mounted_trees
        )
        tools = AttemptTools(
            entry,
            self.executor,
            ToolCaches(entry, agent.transfers, self.warnings, self.mounted_tools, self._report),
            directory=agent.settings.data_dir if agent.settings else Path(),
            has_secrets=bool(self.defaults.secrets),
            has_containers=has_containers,
        )
        return StepRunner(
            entry,
            self.executor,
            self.outputs,
            agent.outbox,
            self._stops,
            caches=caches,
            tools=tools,
            has_containers=has_containers,
            secrets=self.secrets,
            added=self.added_masks,
            defaults=self.defaults,
            files=self.checkout,
            engine=self.engine,
            publisher=publisher,
            artifacts=self.files,
            phases=self.phases,
            agent_name=agent.agent_name,
            grace_s=agent.grace_s,
            report=self._report,
        )
