"""Converts a GitHub Actions workflow to a pipeline. This module handles its top-level keys.

The result is a draft: the pipeline as plain dicts and lists. `conversion.todo` marks work that is left to the user, and
`conversion.change` reports a difference from GitHub. Housekeeping jobs, which only maintain the project at GitHub, are
dropped.

A workflow is started either by its own events or by a job of another workflow that calls it. `_Workflow` converts the
first kind, and `_CalledWorkflow` overrides what differs for the second.
"""

from __future__ import annotations

import re

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.values.nodes import MapNode, Node, ScalarNode, shortened, text_values, walk_nodes
from pistage.core.values.scalars import ScalarKind
from pistage.importers.conversion import Conversion, Draft, KeyRule, as_mapping, as_text, both, report_conversion
from pistage.importers.github.calls import WorkflowCall
from pistage.importers.github.contexts import REF, WorkflowContexts
from pistage.importers.github.events import IS_TAG, events_in, set_events, without_spare_events
from pistage.importers.github.expressions import IS_QUEUED, ExpressionScope, KnownTerm
from pistage.importers.github.housekeeping import without_housekeeping
from pistage.importers.github.jobs import WorkflowJobs, defaults_in, drop_concurrency, set_variables
from pistage.importers.github.results import JobCondition, task_reference
from pistage.importers.github.runner import share_set_up
from pistage.importers.github.secrets import make_secrets_optional, needs_its_secrets, note_shared_secrets
from pistage.importers.github.tokens import TOKEN
from pistage.value import replace

_NAME_CHARS_MAX = 100


def converted_workflow(root: MapNode, conversion: Conversion) -> Draft:
    """Convert a GitHub Actions workflow to an equivalent draft pipeline.

    If the workflow needs no pipeline of its own, set `conversion.is_dropped` and return an empty draft.
    """
    # A spare event has no equivalent in Pistage, and only starts the same jobs as a push or a pull request.
    root = without_spare_events(root, conversion)
    if events_in(root.get("on")).keys() == {"workflow_call"}:
        conversion.is_dropped = True
        conversion.is_only_called = True
        return {}
    jobs = as_mapping(root.get("jobs"))
    other_jobs = without_housekeeping(jobs, conversion)
    is_only_housekeeping = bool(jobs.entries) and not other_jobs.entries
    draft: Draft = {"tasks": {}} if is_only_housekeeping else _converted_with_own_events(root, conversion)
    are_all_jobs_dropped = bool(jobs.entries) and draft.get("tasks") == {}
    # An idle job has real work but no agent or event for it. The user should see that workflow, so it is kept.
    if are_all_jobs_dropped and not conversion.has_idle_jobs:
        conversion.is_dropped = True
        return {}
    draft["retry"] = 0  # GitHub never repeats a job by itself, even if its runner is lost
    if not draft.get("on") and "schedule" not in draft and "todo" not in draft:
        conversion.todo(draft, root, "no event starts this workflow: write 'on'")
    return draft


def ported_workflow(root: MapNode, report: DocumentReport) -> Node:
    """Report, as `lint` diagnostics, the remarks that `pistage import` would make about a GitHub Actions workflow."""
    return report_conversion(root, report, converted_workflow, "a GitHub Actions workflow")


def _converted_when_called(root: MapNode, conversion: Conversion, call: WorkflowCall) -> Draft:
    """Convert a called workflow. Its housekeeping jobs are kept only if another job of the caller needs the call."""
    jobs = as_mapping(root.get("jobs"))
    if not call.is_needed:
        jobs = without_housekeeping(jobs, conversion)
    return _CalledWorkflow(root, jobs, conversion, call).convert()


def _converted_with_own_events(root: MapNode, conversion: Conversion) -> Draft:
    jobs = without_housekeeping(as_mapping(root.get("jobs")), conversion)
    file_name = conversion.origin.rpartition("/")[2]
    contexts = WorkflowContexts(at=root, workflow=f".github/workflows/{file_name}")
    return _Workflow(root, jobs, conversion, contexts).convert()


class _Workflow:
    """The conversion of one workflow. `contexts` holds the values that its `${{ }}` expressions can read."""

    def __init__(self, root: MapNode, jobs: MapNode, conversion: Conversion, contexts: WorkflowContexts) -> None:
        self._root = root
        self._jobs = jobs
        self._conversion = conversion
        self._contexts = contexts
        self._draft: Draft = {"compat": "github", "timeout": "6h"}  # GitHub's default timeout for a job
        self._scope = ExpressionScope(conversion=conversion, look_up=contexts.look_up, step=self._draft)
        self._is_env_by_task = _is_env_by_task(root)
        self._job_converter = WorkflowJobs(
            conversion=conversion,
            contexts=contexts,
            defaults={},
            convert_called=_converted_when_called,
            workflow=root if self._is_env_by_task else root.without("env"),
            taken=set(jobs.entries),
        )

    def convert(self) -> Draft:
        self._convert_keys()
        _declare_variables(self._draft, self._contexts, self._conversion)
        share_set_up(self._draft)  # writes the tasks' common set-up steps only once, as YAML anchors
        _finish_secrets(self._draft, self._root, self._conversion)
        _note_trailing_zeros(self._root, self._conversion)
        return self._draft

    def _convert_keys(self) -> None:
        # A function converts its key, a string is the reason to drop the key, and None leaves the key to each job.
        rules: dict[str, KeyRule] = {
            "permissions": None,
            "defaults": lambda node: self._job_converter.defaults.update(defaults_in(node)),
            "name": self._set_name,
            "run-name": "it only names runs; see 'title'",
            "on": lambda node: set_events(node, self._scope, self._contexts),
            "env": None if self._is_env_by_task else lambda node: set_variables(node, self._scope, self._contexts),
            "concurrency": self._set_concurrency,
            "jobs": lambda _: self._set_tasks(),
        }
        self._conversion.apply(self._root, rules, self._draft, hints={})  # a key without a rule becomes a `todo`

    def _set_name(self, node: Node) -> None:
        self._draft["name"] = shortened(as_text(node), _NAME_CHARS_MAX)
        self._contexts.workflow = self._draft["name"]

    def _set_concurrency(self, node: Node) -> None:
        self._draft["concurrency"] = _concurrency_of(node, self._scope)

    def _set_tasks(self) -> None:
        events = frozenset(events_in(self._root.get("on")).keys() - {"workflow_call"})
        self._job_converter.convert(self._jobs, _condition_of_all_jobs(events, self._contexts, self._job_converter))
        self._draft["tasks"] = self._job_converter.tasks


class _CalledWorkflow(_Workflow):
    """A called workflow. Its contexts, events, artifacts and default permissions come from its caller."""

    def __init__(self, root: MapNode, jobs: MapNode, conversion: Conversion, call: WorkflowCall) -> None:
        super().__init__(root, jobs, conversion, call.contexts)
        self._call = call
        converter = self._job_converter
        converter.call = call
        converter.uploads = call.uploads
        if call.permissions and not root.get("permissions"):
            entries = converter.workflow.entries | {"permissions": call.permissions}
            converter.workflow = replace(converter.workflow, entries=entries)

    def _convert_keys(self) -> None:
        super()._convert_keys()
        self._draft["retry"] = 0  # no automatic retry, whatever starts the caller

    def _set_name(self, node: Node) -> None:
        self._draft["name"] = shortened(as_text(node), _NAME_CHARS_MAX)  # `github.workflow` stays the caller's name

    def _set_concurrency(self, node: Node) -> None:
        drop_concurrency(self._conversion, self._root, has_environment=False)

    def _set_tasks(self) -> None:
        self._call.jobs = self._job_converter.convert(self._jobs, JobCondition(events=self._call.events))
        self._draft["tasks"] = self._job_converter.tasks


def _finish_secrets(draft: Draft, root: MapNode, conversion: Conversion) -> None:
    """Adjust the pipeline's top-level secrets, and the list of secrets that the user must store."""
    # At GitHub, a missing secret is empty. Imitate that, unless a deployment or a build would get empty credentials.
    deploys_or_builds = any(map(needs_its_secrets, draft.get("tasks", {}).values()))
    if not deploys_or_builds:
        make_secrets_optional(draft)
    note_shared_secrets(draft, root.get("env") or root, conversion)
    # `TOKEN` is the name of the secret that stands in for GITHUB_TOKEN. List it only if the draft still refers to it.
    is_token_used = f": '{TOKEN}'" in repr(draft)  # searches the values of the draft at every depth
    if not is_token_used:
        conversion.secrets.pop(TOKEN, None)


def _is_env_by_task(root: MapNode) -> bool:
    """Return whether the top-level `env` reads GitHub's token or `vars`, which must be resolved for each task."""
    env_text = repr(text_values(root.get("env") or as_mapping(None)))
    return re.search(r"(?i)\.(?:github_)?token\b|\bvars\.", env_text) is not None


def _note_trailing_zeros(root: MapNode, conversion: Conversion) -> None:
    """Report each number such as 3.10, which GitHub reads as 3.1."""
    for one in walk_nodes(root):
        if isinstance(one, ScalarNode) and one.kind is ScalarKind.FLOAT and one.text.endswith("0"):
            conversion.change(one, f"{one.text} is kept as written; GitHub reads it as a number and drops the last 0")


def _condition_of_all_jobs(events: frozenset[str], contexts: WorkflowContexts, jobs: WorkflowJobs) -> JobCondition:
    """Return the condition that all jobs share, for GitHub events that occur less often than their Pistage equivalents.

    `merge_group` alone must not run for ordinary pull requests. `release` must not run for every tag, so it gets an
    approval task that the jobs wait for.
    """
    conditions: tuple[str, ...] = ()
    if "merge_group" in events and "pull_request" not in events:
        # Pistage runs a merge queue as a pull request. `IS_QUEUED` is the condition that recognizes such a run.
        conditions = (f".git.event != 'pull_request' or {IS_QUEUED}",)
    # `if_green` is the condition while no earlier job has failed, and `exact` the condition for any earlier results.
    # `both` joins conditions with `and`.
    start = JobCondition(events=events or frozenset({"push"}), if_green=conditions, exact=both(conditions))
    has_release_event = "github.event.release" in contexts.values  # `set_events` adds it when it converts `release`
    if not has_release_event:
        return start
    approve = {"self": True, "message": "Release {{ .git.tag }}?"}
    # A gate is a task without work. In a run that is not for a tag, this one is skipped and must not block the jobs.
    name = jobs.add_gate("approve-release", {"when": IS_TAG, "approve": approve})
    is_approved = f"{task_reference(name)}.state in ['succeeded', 'skipped']"
    # `waits` has the tasks that a job must list in `needs`, and `earlier` has all tasks that come before it.
    return replace(start, exact=both([*conditions, is_approved]), waits=(name,), earlier=(name,))


def _declare_variables(draft: Draft, contexts: WorkflowContexts, conversion: Conversion) -> None:
    """Declare the `vars` of a workflow in `with`, and block each task that reads one until the user has set it."""
    for name, at in sorted(contexts.variables.items()):
        draft.setdefault("with", {"vars": {}})["vars"][name] = ""
        conversion.variables[name] = None  # this dict serves as an ordered set
        conversion.spend(len(repr(draft)) // 100)  # charges the search below to the import's work budget
        message = f"'vars.{name}': copy its value from GitHub's settings to 'with' at the top, and delete this todo"
        for one in (*draft.get("tasks", {}).values(), draft):
            own_keys = one | {"tasks": None}  # the pipeline's top level must not match because of its tasks
            if re.search(rf"\.vars\.{name}\b", repr(own_keys)):
                conversion.todo(one, at, message)


def _concurrency_of(node: Node, scope: ExpressionScope) -> Draft:
    """Convert a workflow's `concurrency`, which is a group name or a mapping."""
    options = as_mapping(node, "group", "cancel-in-progress") if isinstance(node, MapNode) else None
    source = as_text(options.get("group") if options else node)
    cancels = scope.term(as_text(options.get("cancel-in-progress")) if options else "")
    # In a group name, these values only serve to distinguish runs and pull requests, so a substitute will do.
    group_source = re.sub(r"\bgithub\.run_(?:id|number)\b", "github.sha", source).replace(".head.label", ".number")
    if group_source != source:
        scope.conversion.change(node, "'concurrency': the group uses the commit or the pull request's number instead")
    # `REF` is the conversion of `github.ref`, which appends "/merge" for a pull request. A group needs no such suffix.
    group = scope.template(group_source).replace(REF, ".git.ref")
    # A `KnownTerm` is a value that the importer could compute, once for each matrix job. Here, there is only one job.
    always_cancels = isinstance(cancels, KnownTerm) and cancels.texts[0] == "true"
    overflow = "cancel-old" if always_cancels else "queue"
    group_depends_on_git = ".git." in group  # as in `ci-{{ .git.ref }}`
    cancels_per_ref = always_cancels and group_depends_on_git
    if not cancels_per_ref:
        scope.conversion.change(
            node, "'concurrency': runs are queued, never dropped, unless a newer run of their ref cancels them"
        )
    if not isinstance(cancels, KnownTerm):  # decide in each run: `truth` is the term as a Pistage condition
        overflow = f"{{{{ 'cancel-old' if {scope.planned(cancels).truth} else 'queue' }}}}"
    return {"group": group, "overflow": overflow}
