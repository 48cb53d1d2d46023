"""Planner entry points: `build_plan` turns a file into a plan, and `lint_pipeline` checks it without parameters.

Both configure and run a `PlanningPass`. `build_plan` then restricts the plan's secrets, and leaves out the fields that
older masters cannot read. `lint_pipeline` runs up to two more passes, with sample values.

- A "slip" is a line that does not do what it says. It is an error in a new file, and a warning in a stored one.
- A `todo` is a key that marks what `pistage import` could not convert. It makes its task fail.
- A request for a secret is "exposed" if the user who starts the run could read the value. The masters deny such a
  request any secret that is restricted to a registered action.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

from pistage.core import limits
from pistage.core.definition.document.findings import (
    Finding,
    LintReport,
    StopError,
)
from pistage.core.definition.keys.levels import HOMES
from pistage.core.definition.other_tools.documents import ImportCheck, suggest_import
from pistage.core.definition.planner.isolation import ActionUse
from pistage.core.definition.planner.optional_secrets import has_optional_secrets, settle_optional_secrets
from pistage.core.definition.planner.path_filters import fingerprints_of, with_changed_tasks
from pistage.core.definition.planner.planning_pass import PlanningPass
from pistage.core.definition.readers.schedules import Schedules
from pistage.core.definition.repository.events import Events
from pistage.core.definition.source.library import Actions
from pistage.core.definition.source.loading import TreeReader
from pistage.core.definition.templates.schedule_values import SAMPLE_TIME
from pistage.core.definition.templates.scope import (
    GIVEN_TO_RUN,  # noqa: F401 - a released name of this module
    ValueSupplier,
)
from pistage.core.definition.templates.values import Value
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.languages import DEFAULTS, Language
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.transforms import with_exposed_secrets, without_caches, without_computed_lists
from pistage.core.repositories.commits import Commit
from pistage.core.trigger_settings import After
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import ScalarNode, shortened
from pistage.value import Frozen, Hidden, field, replace


class PlanningResult(Frozen):
    """The result of planning a pipeline file: the plan, its warnings, and the supplied secret values.

    The plan holds only generated names for those secrets, and `secrets` maps each name to its value.
    """

    plan: Plan
    findings: tuple[Finding, ...]
    secrets: Hidden[Mapping[str, str]] = field(default_factory=dict)
    paths: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # the `paths` of each task that has them
    has_external_skips: bool = False  # the Git context or a missing secret may skip steps
    has_optional_secrets: bool = False  # the plan depends on which secrets exist
    has_unchanged_tasks: bool = False  # `changed` skips tasks
    action_uses: tuple[ActionUse, ...] = ()  # the steps that each `dep` and `call` has become
    withheld_calls: frozenset[str] = frozenset()  # the called files that a remote run may not read
    forgiven: tuple[Finding, ...] = ()  # the warnings that would be errors if the file or the value were not stored


class Lint(Frozen):
    """The result of checking a pipeline file without running it.

    `normalised` is the source after repairs (see `core.values.yaml.repairs`), or None if it needed none.
    `images_missing` has the paths of steps that start a container without an image. `schedules`, `afters` and `events`
    are the file's triggers.
    """

    findings: tuple[Finding, ...]
    normalised: str | None = None
    is_read: bool = True  # false if the file is neither YAML nor JSON
    is_cut: bool = False  # the check stopped at the error limit
    name: str | None = None
    dialect: str | None = None
    parameters_needed: tuple[str, ...] = ()
    images_missing: tuple[str, ...] = ()
    actions_missing: tuple[str, ...] = ()
    has_calls: bool = False  # the file calls a registered or predefined action
    approvers: tuple[str, ...] = ()  # the entries of `approve.by`
    schedules: Schedules = field(default_factory=dict)
    afters: tuple[After, ...] = ()
    events: Events | None = None
    conditions: tuple[ScalarNode, ...] = ()  # the values of `when` in the file itself
    forgiven: tuple[Finding, ...] = ()  # as in `PlanningResult`
    draft: Plan | None = None  # the plan, with placeholders for what is unknown; None after an error

    @property
    def errors(self) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if finding.severity == "error")

    @property
    def is_ok(self) -> bool:
        """Return whether there are no errors. Warnings do not count."""
        return not self.errors


def build_plan(
    text: str | bytes,
    *,
    actions: Actions,  # returns an action by name
    parameters: Mapping[str, object] | None = None,
    start_node: str | None = None,  # overrides the start task that the file sets
    languages: Mapping[str, Language] = DEFAULTS,  # the available script languages
    default_image: str = "",  # for steps without an image; with "", they need an agent without containers
    bytes_max: int = limits.DOCUMENT_BYTES_MAX,  # limits the size of the file
    is_stored: bool = False,  # the file was already accepted, so slips in it are only warnings
    is_unattended: bool = False,  # a trigger starts the run, so slips in the file and the parameters are only warnings
    may_share: bool = True,  # store shared parameters once per task, which some released versions cannot read
    names_secrets: bool = False,  # a parameter can be `{from_secret: NAME}`
    keeps_parameters: bool = False,  # the parameters will be stored unchanged, so secret ones must use `from_secret`
    secret_suffix: Callable[[str], str] | None = None,  # gives the suffix of the generated name of a secret value
    knows_approvals: bool = True,  # every master supports approvals; otherwise an approval is an error
    may_refuse_tasks: bool = True,  # every master can fail a single task; otherwise a `todo` is an error
    commit: Commit | None = None,
    has_fingerprints: bool = False,  # add a hash of each task, by which `path_filters.with_skips` skips unchanged ones
    has_caption: bool = False,  # add the title and parameters that lists of runs show (masters of version 5)
    has_parameters: bool = False,  # add the parameters that downstream runs read (masters of version 7)
    marks_computed_lists: bool = False,  # record which matrix lists a template or `exclude` may shrink (version 8)
    upstream: Mapping[str, Value] | None = None,  # the value of `.after`, for a run that an `after` trigger starts
    foreign: Collection[str] = (),  # the parameters that come from a webhook payload or a user with the runner role
    is_foreign_of_editor: bool = False,  # an editor gave them: they are plain data, but `raw` accepts them
    parse: TreeReader = read_tree,  # turns YAML text into a tree, and may cache it
    scheduled: ScheduledTime | None = None,  # the run's logical date
    now_ms: int = 0,  # serves as the logical date if `scheduled` is None
    check_import: ImportCheck = suggest_import,  # reports on a GitHub or GitLab file; see `importers.diagnostics`
) -> PlanningResult:
    """Plan a pipeline file. Raise PistageError `invalid`, with all diagnostics in its details, if it has errors.

    With a `commit`, `text` is its file `commit.git.file`, and slips are errors outside `exempt_files`. The plan gets
    the Git context and its tasks get a checkout. The event is not matched against `on`.

    Using a `foreign` parameter as code is an error. With a `commit`, so is any use that could select code.
    """
    lint_report = _report_for(commit, is_stored=is_stored or is_unattended)
    planner = PlanningPass(lint_report, actions, languages, bytes_max, is_lint=False, is_unattended=is_unattended)
    planner.check_import = check_import
    planner.library.default_image = default_image
    planner.library.commit = commit
    planner.library.parse = parse
    planner.set_compatibility(may_share=may_share, knows_approvals=knows_approvals, may_refuse_tasks=may_refuse_tasks)
    planner.set_secret_rules(secret_suffix, foreign, names_secrets=names_secrets, keeps_parameters=keeps_parameters)
    planner.is_foreign_of_editor = is_foreign_of_editor
    planner.set_origin(scheduled, now_ms, upstream)

    draft = planner.plan(text, parameters or {}, start_node)
    if planner.lint_report.errors or draft is None:
        raise planner.lint_report.refusal()
    # An optional secret becomes required if the task may get it, and otherwise an empty variable.
    plan = settle_optional_secrets(draft, actions, planner.lint_report.for_document())
    plan = _restricted_if_injected(planner, plan, actions)
    plan = _with_fingerprints(planner, plan) if has_fingerprints else plan
    plan = replace(plan, parameters=planner.parameters) if has_parameters else plan
    plan = plan if marks_computed_lists else without_computed_lists(plan)
    plan = replace(plan, caption=planner.caption) if has_caption else plan
    return _result_of(planner, plan, draft)


def lint_pipeline(
    text: str | bytes,
    *,
    actions: Actions | None,
    languages: Mapping[str, Language] = DEFAULTS,
    is_stored: bool = False,
    given: Collection[str] = (),
    knows_approvals: bool = True,
    commit: Commit | None = None,
    foreign: Collection[str] = (),
    check_import: ImportCheck = suggest_import,
) -> Lint:
    """Check a pipeline file before its parameters are known. If `actions` is None, no action is resolved.

    `given` names the parameters that runs will receive. The other options are the same as for `build_plan`.

    A file with events in `on`, or with a `commit`, is checked as a repository's pipeline file. The commit serves only
    as a source of files, so the diagnostics do not depend on its event.
    """
    lint_report = _report_for(commit, is_stored=is_stored)

    def run_pass(report: LintReport, time: ScheduledTime | None, *, assumes_text: bool = False) -> PlanningPass:
        planner = PlanningPass(report, actions, languages, limits.DOCUMENT_BYTES_MAX, is_lint=True)
        planner.knows_approvals = knows_approvals
        planner.library.commit = None if commit is None else replace(commit, changed=None)
        planner.foreign = frozenset(foreign)
        planner.renderer.time = time
        planner.renderer.assumes_text = assumes_text
        planner.check_import = check_import
        planner.draft = planner.plan(text, parameters={}, start_node=None, names=given)
        return planner

    planner = run_pass(lint_report, time=None)
    # The first pass could not evaluate templates that read the date, so check again with a sample date.
    if planner.renderer.is_dated and not lint_report.errors:
        with_sample_date = run_pass(LintReport(is_stored=lint_report.is_stored, homes=HOMES), SAMPLE_TIME)
        with suppress(StopError):
            for finding in _errors_for_any_date(with_sample_date.lint_report):
                lint_report.add(finding)
    # Some input may accept arbitrary text from the user who starts a run. Check again as if such text had been given,
    # and warn about each place where the run would then be rejected.
    if planner.renderer.takes_text and not lint_report.errors:
        with_free_text = run_pass(
            LintReport(is_stored=lint_report.is_stored, homes=HOMES), time=None, assumes_text=True
        )
        for finding in with_free_text.lint_report.errors:
            if finding.code == "free-text":
                message = f"a start that gives free text to an input will be rejected: {finding.message}"
                lint_report.add(replace(finding, severity="warning", message=message))
    return _lint_of(planner)


def checked_pipeline_name(text: str | bytes, *, check_import: ImportCheck = suggest_import) -> str:
    """Return the name under which a file would be registered. Raise PistageError `invalid` if the file has errors.

    The actions that it calls are not checked.
    """
    result = lint_pipeline(text, actions=None, check_import=check_import)
    if result.errors or result.name is None:
        lint_report = LintReport()
        for finding in result.findings:
            lint_report.add(finding)
        raise lint_report.refusal()
    return result.name


def _report_for(commit: Commit | None, *, is_stored: bool) -> LintReport:
    """Return an empty report, which forgives the slips of a stored file, or of the exempt files of a commit."""
    report = LintReport(is_stored=is_stored and commit is None, homes=HOMES)
    if commit is not None and commit.git.file in commit.exempt_files:
        report.changed_files = frozenset(commit.files).difference(commit.exempt_files)
    return report


def _lint_of(planner: PlanningPass) -> Lint:
    document = planner.document
    return Lint(
        findings=planner.lint_report.findings,
        normalised=document.normalised if document is not None else None,
        is_read=document is not None,
        is_cut=planner.is_cut,
        name=planner.name,
        dialect=planner.dialect,
        parameters_needed=tuple(sorted(planner.renderer.needed)),
        images_missing=tuple(dict.fromkeys(planner.images_missing)),
        actions_missing=tuple(sorted(planner.library.missing)),
        has_calls=bool(planner.library.pins),
        approvers=planner.approvers,
        schedules=planner.schedules,
        afters=planner.afters,
        events=planner.events,
        conditions=tuple(planner.renderer.conditions.values()),
        forgiven=tuple(planner.lint_report.forgiven),
        draft=planner.draft,
    )


def _errors_for_any_date(report: LintReport) -> list[Finding]:
    """Return the lint errors that would occur whatever date the run is scheduled for.

    Lint renders `.schedule` templates with a made-up date, which can cause false errors. An invalid template or a type
    mismatch occurs for any date. A mismatch with an input's pattern or options might occur only for the made-up date.
    """
    return [one for one in report.errors if one.code == "bad-template" or (one.action, one.path) in report.mistyped]


def _restricted_if_injected(planner: PlanningPass, plan: Plan, actions: Actions) -> Plan:
    """Take away the secrets that are restricted to an action if a parameter supplied to the run injects code.

    A parameter injects code if it becomes shell syntax or selects an image. Values from the `CALLER` do not count here,
    because they are not supplied to the run: the file itself passes them to an action, in `with`.
    """
    injected = next((one for one in planner.renderer.scripts.injected if one.giver is not ValueSupplier.CALLER), None)
    if injected is None:
        return plan
    why = f"the value of '{shortened(injected.name, 40)}' is code: shell syntax in a script, or an image"
    if actions(plan.name) is not None:  # the injected code must not use the caches of the action with this name
        plan = without_caches(plan)
    # The secrets are withheld even if there is no such action, because this source may be registered as one later.
    return with_exposed_secrets(plan, why)


def _with_fingerprints(planner: PlanningPass, plan: Plan) -> Plan:
    """Add the hashes with which path filters detect the tasks whose definition has changed, if path filters apply."""
    commit = planner.library.commit
    if commit is None or not _has_path_filters(commit.git):
        return plan
    fingerprints = fingerprints_of(plan, planner.paths)
    return replace(plan, fingerprints=with_changed_tasks(plan, fingerprints, planner.with_changed))


def _has_path_filters(git: GitFacts) -> bool:
    """Return whether path filters apply to a run. They do not to a tag, or to a working tree that runs locally."""
    if git.event is GitEvent.LOCAL:
        return git.remote is not None
    return not git.is_of_tag


def _result_of(planner: PlanningPass, plan: Plan, draft: Plan) -> PlanningResult:
    """Build the result. `draft` is the plan before its optional secrets were settled."""
    return PlanningResult(
        plan=planner.with_date_if_used(plan),
        findings=planner.lint_report.warnings,
        secrets=planner.renderer.secrets.values,
        paths={task.name: planner.paths[task.name].patterns for task in plan.tasks if task.name in planner.paths},
        has_external_skips=planner.renderer.skips_by_git,
        has_optional_secrets=has_optional_secrets(draft),
        has_unchanged_tasks=planner.renderer.skips_unchanged,
        action_uses=planner.action_uses,
        withheld_calls=frozenset(planner.library.withheld),
        forgiven=tuple(planner.lint_report.forgiven),
    )
