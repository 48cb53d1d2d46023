"""One pass over a pipeline file, from its text to a plan. `planning` has the entry points that configure a pass.

A pass either plans a run, whose parameters are all known, or lints a file, where values that depend on the run stay
unknown. The renderer and the library call the first mode `is_strict`, which is unrelated to strict projects.

A pass has four stages:

1. Read the document. If it was written for another CI tool, report how to port it, and stop.
2. Build the context of the templates: `.git`, `.schedule`, `.after` and the parameters.
3. Plan the tasks in the file's dialect, which is "pistages" for the YAML syntax and "pipeline" for pipeline JSON.
4. Assemble the plan, and run the checks that need all of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal

from pistage.core import limits
from pistage.core.cron.days import is_latest, logical_time
from pistage.core.definition.document.declaration import read_keys
from pistage.core.definition.document.fields import name_field
from pistage.core.definition.document.findings import (
    PORTING_FINDINGS_MAX,
    DocumentReport,
    LintReport,
    StopError,
)
from pistage.core.definition.document.names import with_plain_spaces
from pistage.core.definition.document.tasks_key import tasks_key_of
from pistage.core.definition.keys.levels import OF_PLAN
from pistage.core.definition.other_tools.documents import ImportCheck, OtherTool, suggest_import, tool_of
from pistage.core.definition.other_tools.interpolation import check_texts
from pistage.core.definition.other_tools.layout import with_tasks_key
from pistage.core.definition.planner.agent_expression_checks import check_agent_expressions, check_agent_labels
from pistage.core.definition.planner.approvals import check_approvals, check_deployments, check_start
from pistage.core.definition.planner.file_rules import with_file_rules
from pistage.core.definition.planner.graph import colocation_groups, upstream_of, with_needs_past_skipped
from pistage.core.definition.planner.input_validation import check_scheduled
from pistage.core.definition.planner.isolation import ActionUse
from pistage.core.definition.planner.matrix_checks import check_legs
from pistage.core.definition.planner.pipeline_json import NAMELESS, plan_pipeline
from pistage.core.definition.planner.plan_parts import PlanParts
from pistage.core.definition.planner.tasks import plan_groups
from pistage.core.definition.readers.afters import afters_field
from pistage.core.definition.readers.schedules import Schedules, schedules_field
from pistage.core.definition.repository.events import Events, parts_of_on
from pistage.core.definition.repository.files import name_by_file, run_name
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.source.library import Actions, Library, dialect_of
from pistage.core.definition.source.loading import Document, read_document
from pistage.core.definition.source.parsing import parse_pistages
from pistage.core.definition.templates.git_values import git_parameter
from pistage.core.definition.templates.parameter_checks import given_value
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.scope import GIVEN_TO_RUN, Scope, ScopedParameter, ValueSupplier
from pistage.core.definition.templates.secret_values import with_stored_secrets
from pistage.core.definition.templates.taint import mark_tainted
from pistage.core.definition.templates.unused_parameters import check_given, check_schedules, has_value_in_file
from pistage.core.definition.templates.upstream_values import upstream_parameter
from pistage.core.definition.templates.values import TemplateError, Value
from pistage.core.plans.calls import tasks_within
from pistage.core.plans.captions import Caption
from pistage.core.plans.dependents import dependents_of
from pistage.core.plans.env_files import names_schedule
from pistage.core.plans.git import GitEvent
from pistage.core.plans.languages import Language
from pistage.core.plans.plan import Plan, Task
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.transforms import with_exposed_secrets
from pistage.core.repositories.commits import DIRECTORY, Commit
from pistage.core.sparse import sparse_size
from pistage.core.trigger_settings import After
from pistage.core.values.nodes import NOT_IN_THE_DOCUMENT, MapNode, SourcePosition, shortened
from pistage.value import replace
lazy from pistage.core.definition.other_tools.porting import ported_draft

_NO_TIME = 0  # `PlanningPass.now_ms` if the run has its own logical date, or if the caller gave no time


class PlanningPass:
    """Plans or lints one file. The caller sets the options, calls `plan`, and reads the other results afterwards.

    The options are described at the parameters of `planning.build_plan`.
    """

    def __init__(
        self,
        lint_report: LintReport,
        actions: Actions | None,
        languages: Mapping[str, Language],
        bytes_max: int,
        *,
        is_lint: bool,
        is_unattended: bool = False,
    ) -> None:
        self.lint_report = lint_report
        self._is_unattended = is_unattended
        self.names_secrets = False
        self.now_ms = _NO_TIME  # the current time, if it serves as the run's logical date
        self.foreign: frozenset[str] = frozenset()
        self.is_foreign_of_editor = False
        self.knows_approvals = True
        self.check_import: ImportCheck = suggest_import
        is_strict = not is_lint
        self.renderer = Renderer(is_strict)
        self.library = Library(actions, lint_report, is_strict, languages=languages)
        self._bytes_max = bytes_max
        # The remaining attributes are results, which `plan` fills in.
        self.is_cut = False  # the pass stopped at the error limit
        self.document: Document | None = None
        self.draft: Plan | None = None  # set by lint
        self.name: str | None = None
        self.dialect: str | None = None
        self.images_missing: tuple[str, ...] = ()
        self.schedules: Schedules = {}
        self.afters: tuple[After, ...] = ()
        self.events: Events | None = None
        self.paths: Mapping[str, NameFilter] = {}  # the `paths` filter of each task that has one
        self.with_changed: frozenset[str] = frozenset()  # the names of the tasks that have the key `changed`
        self.action_uses: tuple[ActionUse, ...] = ()
        self.caption: Caption | None = None
        self.parameters: Mapping[str, str] = {}
        self.approvers: tuple[str, ...] = ()

    @property
    def _is_lint(self) -> bool:
        return not self.renderer.is_strict

    def set_compatibility(self, *, may_share: bool, knows_approvals: bool, may_refuse_tasks: bool) -> None:
        """Restrict the planner to what every master of the cluster supports."""
        self.renderer.may_share = may_share
        self.knows_approvals = knows_approvals
        self.lint_report.defers_todos = may_refuse_tasks  # a `todo` then fails only its task, during the run

    def set_secret_rules(
        self,
        secret_suffix: Callable[[str], str] | None,
        foreign: Collection[str],
        *,
        names_secrets: bool,
        keeps_parameters: bool,
    ) -> None:
        """Set how secret and untrusted parameters are treated."""
        self.names_secrets = names_secrets
        self.foreign = frozenset(foreign)
        self.renderer.keeps_parameters = keeps_parameters
        if secret_suffix is not None:
            self.renderer.secrets.suffix_of = secret_suffix

    def set_origin(self, scheduled: ScheduledTime | None, now_ms: int, upstream: Mapping[str, Value] | None) -> None:
        """Tell the templates what starts the run, and for which time.

        Set `library.commit` and `renderer.keeps_parameters` first, since they decide whether the run is manual.
        """
        self.now_ms = _NO_TIME if scheduled else now_ms
        self.renderer.time = scheduled
        if self.library.commit is not None:
            self.renderer.is_manual = self.library.commit.git.as_seen.event is GitEvent.MANUAL
        else:
            # With `keeps_parameters`, the file is planned to check a trigger that will store these parameters.
            is_triggered = self._is_unattended or self.renderer.keeps_parameters or scheduled
            self.renderer.is_manual = not is_triggered
        # A scheduled run is the latest as long as the schedule's next time has not come yet.
        self.renderer.is_latest = scheduled is None or is_latest(scheduled, now_ms)
        self.renderer.upstream = None if upstream is None else upstream_parameter(upstream)

    def plan(
        self, text: str | bytes, parameters: Mapping[str, object], start_node: str | None, names: Collection[str] = ()
    ) -> Plan | None:
        """Build the plan for the pipeline file `text`, or return None if it cannot be built.

        `names` lists further parameters that runs will receive, without values. The caller must check `lint_report`
        for errors even if a plan is returned.
        """
        try:
            # Here, "foreign" means that another CI tool's file is read even if it uses YAML that Pistage rejects.
            self.document = read_document(
                text, self.lint_report, bytes_max=self._bytes_max, may_be_foreign=True, parse=self.library.parse
            )
            if self.document is None:
                return None
            report = self.lint_report.for_document()
            # Tasks outside the key `tasks` are reported and moved there, so that the check can continue.
            root = with_tasks_key(self.document.root, report, is_of_commit=self.library.commit is not None)
            self._read_name(root)
            self.library.root_text = text
            if tool_by_document := _documents_of_other_tools((root, *self.document.others)):
                self._report_porting_changes(tool_by_document, report)
                return None
            check_texts(root, report)
            self.dialect = dialect_of(root, report)

            self._provide_git(root, report)
            self._provide_schedule(root)
            self._provide_after(root, report)
            scope = self._scope_of_parameters(parameters, root, report)
            known_names = (name for name, entry in scope.entries.items() if not entry.is_unknown)
            self._check_unused_parameters(root, report, [*known_names, *names])

            parts = self._plan_parts(root, report, scope)
            return None if parts is None else self._assemble_plan(root, report, parts, start_node)
        except StopError:
            self.is_cut = self.lint_report.errors_count >= self.lint_report.findings_max
            return None

    def with_date_if_used(self, plan: Plan) -> Plan:
        """Return the plan with the date that the run is for, if the plan's templates or scripts read that date.

        Otherwise the date is left out, which makes the plan valid for any time (see `Plan.for_time`). As an exception,
        a manual run of a file that has a schedule always gets the date, since scripts inside container images may read
        the date from environment variables.
        """
        is_dated = self.renderer.is_dated or names_schedule(plan)  # the latter finds PISTAGE_SCHEDULE_* in steps
        is_manual_run_of_schedule = self.now_ms != _NO_TIME and bool(self.schedules)
        return replace(plan, scheduled=self.renderer.time) if is_dated or is_manual_run_of_schedule else plan

    def _report_porting_changes(self, documents: Mapping[MapNode, OtherTool], report: DocumentReport) -> None:
        """Report all the changes needed to port pipelines written for other tools."""
        # No run will be created, so check the drafts as lint does.
        self.renderer.is_strict = False
        self.library.is_strict = False
        self.lint_report.findings_max = PORTING_FINDINGS_MAX
        try:
            for root, tool in documents.items():
                draft = ported_draft(root, tool, report, self.check_import, default_name=self.name)
                if not draft.entries:
                    continue
                if tool.is_of_repository or self.library.commit is not None or "on" in root.entries:
                    self.library.is_of_repository = True
                    self.renderer.git = git_parameter(None)
                _plan_fields(draft.without("notify"), report, "pistages")  # other tools have a `notify` of their own
                # The draft is planned only to report its problems.
                parts = self._plan_yaml_parts(draft, report, Scope())
                check_legs(parts.tasks if parts else (), places={}, report=report, tries_values=False)
        finally:
            self.lint_report.sort()

    def _read_name(self, root: MapNode) -> None:
        """Record the pipeline's name, for the lint result and for detecting actions that call the pipeline back.

        An invalid name is not reported here, because the file's parser reports it later.
        """
        self.name = name_field(LintReport().for_document(), root.get("name"), root)
        if root.get("name") is None and self.library.commit is not None:
            self.name = name_by_file(self.library.commit.git.file)
        self.library.root_name = self.name or ""

    def _provide_git(self, root: MapNode, report: DocumentReport) -> None:
        """Determine whether the pipeline file belongs to a Git repository.

        If so, provide `.git` to its templates, and reject what such files cannot use: `after` and pipeline JSON.
        """
        commit = self.library.commit
        triggers = None
        is_already_stored = report.forgives_slips  # such a file is not taken for a repository's because of its `on`
        if self.dialect == "pistages" and not is_already_stored:
            triggers, _failure_hooks = parts_of_on(root)
        # Without a commit, only lint concludes from the triggers in `on` that the file belongs to a repository.
        is_lint_with_triggers = self._is_lint and triggers is not None
        if commit is None and not is_lint_with_triggers:
            return
        self.library.is_of_repository = True
        git = None if commit is None or self._is_lint else commit.git  # in lint, `.git` stays unknown
        self.renderer.git = git_parameter(git)
        if root.get("after") is not None:
            hint = "write both as tasks of one file, with 'needs'; or submit a file outside .pistage/ with pistage run"
            report.error(root.keys["after"], "after-in-repository", "a repository's file cannot have 'after'", hint)
        if self.dialect == "pipeline":
            message = "a repository's file cannot be pipeline JSON"
            report.error(root, "pipeline-in-repository", message, "write its tasks under 'tasks'")

    def _provide_schedule(self, root: MapNode) -> None:
        """Set the value of `.schedule` from the current time, for a run that no schedule started.

        `.schedule` gives templates the date and time that a run is for. In lint, the value stays unknown.
        """
        if not self._is_lint and self.renderer.time is None:
            # Only the time zone matters here. Errors are reported later, when the schedules are read in full.
            discarded_report = LintReport().for_document()
            found = schedules_field(discarded_report, root.get("schedule"), name="", has_group=False)
            first_schedule = next(iter(found.values()), None)  # if there is one, it supplies the time zone
            self.renderer.time = logical_time(first_schedule, self.now_ms)

    def _provide_after(self, root: MapNode, report: DocumentReport) -> None:
        """Read the `after` triggers. A file that is being stored or linted has no upstream run: `.after` is unknown."""
        self.afters = afters_field(report, root.get("after"), self.name)
        is_only_checked = self.renderer.keeps_parameters or self._is_lint
        if self.afters and is_only_checked:
            self.renderer.upstream = upstream_parameter(None)

    def _scope_of_parameters(self, parameters: Mapping[str, object], root: MapNode, report: DocumentReport) -> Scope:
        """Convert the run's parameters into a template scope. A parameter whose value is None counts as absent."""
        entries = {}
        for name, value in parameters.items():
            if value is None:
                continue
            try:
                entries[name] = self._convert_parameter(name, value, root)
            except TemplateError as error:
                report.error(NOT_IN_THE_DOCUMENT, error.code, f"the parameter '{shortened(name)}' {error.message}")
                entries[name] = ScopedParameter("", GIVEN_TO_RUN, is_unknown=True)
        return Scope(entries, open_names=self.foreign)

    def _convert_parameter(self, name: str, value: object, root: MapNode) -> ScopedParameter:
        """Convert a parameter of the run, and record who supplied it for the check of script injection.

        `STRANGER` stands for a webhook payload or a user with the runner role, and `STARTER` for an editor.
        """
        template_value = given_value(value)
        is_from_file = has_value_in_file(root, name, template_value)
        if name in self.foreign:
            # In a repository's file, also mark the value as free text, so that it cannot be used to select code.
            input_text = "" if self.library.commit is None else name
            parameter = ScopedParameter(template_value, GIVEN_TO_RUN, input_text=input_text, is_fresh=True)
            giver = ValueSupplier.STARTER if self.is_foreign_of_editor else ValueSupplier.STRANGER
            return mark_tainted(name, parameter, giver, may_be_code=is_from_file)
        if self.names_secrets:
            # These secrets are exposed: the user who starts the run could read them.
            template_value = with_stored_secrets(template_value, is_exposed=True)
        parameter = ScopedParameter(template_value, GIVEN_TO_RUN, is_fresh=not self._is_unattended and not is_from_file)
        # A repository's file gets no secrets of actions, so its parameters cannot expose any.
        giver = ValueSupplier.TRUSTED if self.library.is_of_repository else ValueSupplier.STARTER
        return mark_tainted(name, parameter, giver, may_be_code=is_from_file, is_stored=self._is_unattended)

    def _check_unused_parameters(self, root: MapNode, report: DocumentReport, names: Collection[str]) -> None:
        """Report the parameters that the run or a schedule supplies but that the pipeline file never uses.

        A file that declares `inputs` is not checked here, because input validation already covers its parameters.
        """
        if self.dialect is None or root.get("inputs") is not None:
            return
        report_typo = report.warn if self._is_unattended else report.error
        check_given(root, names, self.renderer, refuse=report_typo, warn=report.warn)
        check_schedules(root, self.renderer, refuse=report.slip, warn=report.warn)

    def _plan_parts(self, root: MapNode, report: DocumentReport, scope: Scope) -> PlanParts | None:
        if self.dialect == "pipeline":
            return plan_pipeline(root, report, scope, self.renderer)
        return self._plan_yaml_parts(root, report, scope) if self.dialect == "pistages" else None

    def _plan_yaml_parts(self, root: MapNode, report: DocumentReport, scope: Scope) -> PlanParts | None:
        """Plan the tasks of a file in the YAML dialect, and check its triggers. Return None if it cannot be parsed."""
        commit = self.library.commit
        name = self.name
        if commit is None and self.library.is_of_repository:
            name = name or NAMELESS  # a run will take its name from the file name
        definition = parse_pistages(root, report, default_name=name, file="" if commit is None else commit.git.file)
        if definition is None:
            return None
        parts = plan_groups(definition, scope, self.library, self.renderer)  # "group" is the older word for a task
        parts = self._skip_all_if_unchanged(parts, definition.events, commit)
        self.images_missing = parts.images_missing
        self.events = definition.events
        self._warn_if_on_has_no_effect(root, report)
        self._warn_if_never_started(root, report, commit)
        check_scheduled(definition.inputs, root.get("schedule"), report, self.renderer)
        concurrency = parts.concurrency
        schedules = schedules_field(
            report, root.get("schedule"), name=self.name or "", has_group=bool(concurrency), group=concurrency
        )
        return replace(parts, schedules=schedules)

    def _skip_all_if_unchanged(self, parts: PlanParts, events: Events | None, commit: Commit | None) -> PlanParts:
        """Skip every task of a remote run whose changed files do not match the file's `on.changed`."""
        reason = events.reason_to_skip_tree(commit) if commit and events else None
        if not reason:
            return parts
        self.renderer.skips_unchanged = True
        skipped = tuple(replace(task, skip_reason=task.skip_reason or reason) for task in parts.tasks)
        return replace(parts, tasks=skipped)

    def _warn_if_on_has_no_effect(self, root: MapNode, report: DocumentReport) -> None:
        if self.events is not None and not self.library.is_of_repository and not self.lint_report.errors_count:
            message = "this run has no Git context: 'on' triggers nothing, and tasks have no checkout"
            report.warn(
                root.keys["on"], "no-commit", message, f"put the file in {DIRECTORY}/, and see pistage repo add"
            )

    def _warn_if_never_started(self, root: MapNode, report: DocumentReport, commit: Commit | None) -> None:
        if commit is not None and self._is_lint and _has_no_start(root, commit):
            message = "nothing on a server starts this file: it has 'inputs', but no 'on' or 'schedule'"
            report.warn(root.keys["inputs"], "no-start", message, "to start it by hand, add on: {manual: true}")

    def _assemble_plan(
        self, root: MapNode, report: DocumentReport, parts: PlanParts, start_node: str | None
    ) -> Plan | None:
        """Build the plan from its parts, and run the checks that need the whole plan."""
        self._record_results(parts)
        start, at = _start_of(parts, start_node)
        dialect: Literal["pistages", "pipeline"] = "pistages" if self.dialect == "pistages" else "pipeline"
        fields = _plan_fields(root, report, dialect)
        if len(parts.tasks) > limits.PLAN_TASKS_MAX:
            report.error(root, "plan-too-large", f"the plan has more than {limits.PLAN_TASKS_MAX} tasks", "split it up")
        # A task that needs a skipped task also waits for the dependencies of that task.
        tasks = with_needs_past_skipped(self._skip_before_start(parts, start, at, report))
        if self.lint_report.errors or self.dialect is None:
            return None
        tasks = with_file_rules(tasks)
        gangs = colocation_groups(tasks)  # a "gang" is a group of tasks that must run on the same agent
        check_agent_expressions(tasks, gangs, report, root)
        # The labels of a skipped task must not restrict the choice of agent for the rest of its gang.
        tasks = tuple(_without_labels_if_skipped(task) if task.name in gangs else task for task in tasks)
        self._check_matrix_jobs(tasks, root, report)
        plan = Plan(
            name=self.name or NAMELESS,
            dialect=dialect,
            tasks=tuple(replace(task, gang=gangs.get(task.name)) for task in tasks),
            networks=parts.used_networks,
            volumes=parts.used_volumes,
            pins=tuple(pin for _, pin in sorted(self.library.pins.items())),
            has_private_files=self.library.has_private_files,
            start_node=start,
            concurrency=parts.concurrency,
            **fields,
        )
        plan = plan if self.library.commit is None else _with_commit(plan, self.library.commit)
        self._check_whole_plan(plan, parts, root, report)
        return plan

    def _record_results(self, parts: PlanParts) -> None:
        """Record the results that the caller reads from the planner rather than from the plan."""
        self.schedules = parts.schedules
        self.paths = parts.paths
        self.caption = parts.caption
        self.with_changed = parts.with_changed
        self.action_uses = parts.action_uses
        self.parameters = parts.parameters
        approvals = [task.approval for task in parts.tasks if task.approval]
        self.approvers = tuple(dict.fromkeys(approver for approval in approvals for approver in approval.by))

    def _check_whole_plan(self, plan: Plan, parts: PlanParts, root: MapNode, report: DocumentReport) -> None:
        # Lint cannot tell which tasks are skipped if that may depend on parameters, on a commit or on the date.
        has_unknowns = self.renderer.needed or self.library.commit or root.get("on") or parts.schedules
        check_agent_labels(plan.tasks, report, root, is_certain=not (self._is_lint and has_unknowns))
        check_approvals(plan, report, root, are_known=self.knows_approvals)
        check_deployments(plan, report, root)
        self.renderer.scripts.refuse_chosen_images(plan)  # images whose publisher an untrusted parameter selects
        if sparse_size(plan) > limits.PLAN_BYTES_MAX:
            report.error(
                root, "plan-too-large", f"the plan is larger than {limits.PLAN_BYTES_MAX} bytes", "split it up"
            )

    def _check_matrix_jobs(self, tasks: Sequence[Task], root: MapNode, report: DocumentReport) -> None:
        """Check the number of matrix jobs ("legs").

        In lint, if all parameters are known, also render the templates with the values of each job.
        """
        tasks_node = root.get(tasks_key_of(root) or "uses")  # `uses` is the older name of the key `tasks`
        task_positions = tasks_node.keys if isinstance(tasks_node, MapNode) else {}
        tries_values = self._is_lint and not self.renderer.needed
        check_legs(tasks, task_positions, report, tries_values=tries_values)

    def _skip_before_start(
        self, parts: PlanParts, start: str | None, at: SourcePosition, report: DocumentReport
    ) -> tuple[Task, ...]:
        """Make a run start at the task `start`, by skipping every task that it depends on. Unrelated tasks still
        run.
        """
        if start is None:
            return parts.tasks
        if start not in parts.needs:
            names = ", ".join(shortened(name, 40) for name in list(parts.needs)[:20])
            report.error(
                at, "unknown-start", f"there is no task '{shortened(start)}' to start at", f"the tasks are {names}"
            )
            return parts.tasks
        upstream = upstream_of(start, parts.needs)
        # Starting at a task must not bypass an approval that comes before it, and `check_start` verifies that below.
        # However, a task with a `todo` (a placeholder that fails the task) has lost its dependencies and its `approve`
        # by now, so `check_start` could miss an approval. If any approval may come before the start, the tasks with a
        # `todo` are therefore not skipped. They then fail.
        possibly_earlier_approvals = parts.with_approve - {start} - set(dependents_of([start], parts.needs))
        if possibly_earlier_approvals:
            upstream -= {task.name for task in parts.tasks if task.has_todo}
        # If `start` is a call, its own members must still run.
        upstream -= tasks_within({start}, {task.name: task.called_by for task in parts.tasks})
        check_start(parts.tasks, upstream, start, report, at)
        reason = f"the run starts at '{start}', which comes after it"
        return tuple(
            replace(task, skip_reason=task.skip_reason or reason) if task.name in upstream else task
            for task in parts.tasks
        )


def _documents_of_other_tools(roots: Sequence[MapNode]) -> dict[MapNode, OtherTool]:
    """Return the documents that were written for another CI tool, each with its tool."""
    tools = ((root, tool_of(root)) for root in roots)
    return {root: tool for root, tool in tools if tool is not None}


def _without_labels_if_skipped(task: Task) -> Task:
    return replace(task, constraints=()) if task.skip_reason else task


def _plan_fields(root: MapNode, report: DocumentReport, dialect: str) -> dict[str, Any]:
    """Read the top-level keys of a pipeline file that map directly to fields of `Plan`.

    Return their values by field name.
    """
    fields = {}
    for key, value in read_keys(report, root, OF_PLAN[dialect]):
        if key.sets:
            _, field_name = key.sets
            fields[field_name] = value
    return fields


def _with_commit(plan: Plan, commit: Commit) -> Plan:
    """Return the plan adapted for a run of a repository's commit, with the Git context and the run's name.

    The returned plan has no access to secrets that are restricted to a registered action. A file in a repository never
    counts as that action, even if the two have identical text.
    """
    return replace(with_exposed_secrets(plan), name=run_name(commit.git, plan.name), git=commit.git)


def _has_no_start(root: MapNode, commit: Commit) -> bool:
    """Return whether a repository's pipeline file appears never to run: it declares inputs but has no trigger, and no
    other file mentions it.
    """
    if root.get("inputs") is None:
        return False
    triggers, _failure_hooks = parts_of_on(root)
    if triggers is not None or root.get("schedule") is not None:
        return False
    file = commit.git.file
    if file not in commit.pipelines:
        return False
    name = file.rpartition("/")[2].encode()
    return not any(name in text for path, text in commit.files.items() if path != file)


def _start_of(parts: PlanParts, override: str | None) -> tuple[str | None, SourcePosition]:
    """Return the task at which the run starts, or None to run all tasks, and the position for errors about it."""
    if override is not None:
        return with_plain_spaces(override), NOT_IN_THE_DOCUMENT
    if parts.start_node is not None:
        return parts.start_node.text, parts.start_node
    return None, SourcePosition()
