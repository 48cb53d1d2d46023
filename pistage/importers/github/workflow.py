"""Converts a GitHub Actions workflow to a pipeline. This module handles its top-level keys.

The result is a "draft": the pipeline as plain dicts and lists. `conversion.todo` marks work that is left to the user,
and `conversion.change` reports a difference from GitHub. "Housekeeping" jobs only maintain the project at GitHub, and
are dropped.

An `ExpressionScope` evaluates `${{ }}` expressions, and its `step` is the mapping that is being generated. Here that is
the top level of the pipeline. An evaluated expression is a "term", and a `KnownTerm` is one whose value the importer
could compute. Any other term can be turned into a Pistage expression with `scope.planned`, unless only a running step
knows its value.

`contexts` holds what the expressions can read. Its `values` maps names such as `github.event.release` to terms, its
`workflow` is the workflow's name, and its `variables` collects the `vars.NAME` that have been read.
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
    draft: Draft = {"tasks": {}} if is_only_housekeeping else _converted(root, conversion, call=None)
    are_all_jobs_dropped = bool(jobs.entries) and draft.get("tasks") == {}
    # An idle job has real work but no agent or event for it. The user should see that workflow, so it is kept.
    if are_all_jobs_dropped and not conversion.has_idle_jobs:
        conversion.is_dropped = True
        return {}
    if not draft.get("on"):
        # GitHub never retries a job by itself. A pipeline with `on` does not either, but one without it would.
        draft["retry"] = 0
        if "schedule" not in draft and "todo" not in draft:
            conversion.todo(draft, root, "no event starts this workflow: write 'on'")
    return draft


def _converted(root: MapNode, conversion: Conversion, call: WorkflowCall | None) -> Draft:
    """Convert a workflow. `call` is None if its own events start it, and is set if another workflow calls it."""
    jobs = _jobs_to_convert(root, conversion, call)
    draft: Draft = {"compat": "github", "timeout": "6h"}  # GitHub's default timeout for a job
    file_name = conversion.origin.rpartition("/")[2]
    contexts = call.contexts if call else WorkflowContexts(at=root, workflow=f".github/workflows/{file_name}")
    scope = ExpressionScope(conversion=conversion, look_up=contexts.look_up, step=draft)
    is_env_by_task = _is_env_by_task(root)
    converter = WorkflowJobs(
        conversion=conversion, contexts=contexts, defaults={}, convert_called=_converted, call=call
    )
    converter.workflow = _inherited_by_jobs(root, call, is_env_by_task=is_env_by_task)
    converter.taken = set(jobs.entries)  # the task names that are in use
    converter.uploads = call.uploads if call else []  # a called workflow shares its caller's list of artifacts

    def set_name(node: Node) -> None:
        draft["name"] = shortened(as_text(node), 100)
        if not call:
            contexts.workflow = draft["name"]

    def set_concurrency(node: Node) -> None:
        if call:
            drop_concurrency(conversion, root, has_environment=False)
        else:
            _set_concurrency(node, scope)

    def set_tasks(_: Node) -> None:
        if call:
            call.jobs = converter.convert(jobs, JobCondition(events=call.events))
        else:
            events = frozenset(events_in(root.get("on")).keys() - {"workflow_call"})
            converter.convert(jobs, _condition_of_all_jobs(events, contexts, converter))
        draft["tasks"] = converter.tasks

    # A function converts its key, a string is the reason to drop the key, and None leaves the key to `converter`.
    rules: dict[str, KeyRule] = {
        "permissions": None,
        "defaults": lambda node: converter.defaults.update(defaults_in(node)),
        "name": set_name,
        "run-name": "it only names runs; see 'title'",
        "on": lambda node: set_events(node, scope, contexts),
        "env": None if is_env_by_task else lambda node: set_variables(node, scope, contexts),
        "concurrency": set_concurrency,
        "jobs": set_tasks,
    }
    conversion.apply(root, rules, draft, hints={})  # a key without a rule becomes a `todo`
    if call:
        draft["retry"] = 0  # a called workflow gets no automatic retry, whatever starts its caller
    _declare_variables(draft, contexts, conversion)
    share_set_up(draft)  # writes the tasks' common set-up steps only once, as YAML anchors
    _finish_secrets(draft, root, conversion)
    _note_trailing_zeros(root, conversion)
    return draft


def _jobs_to_convert(root: MapNode, conversion: Conversion, call: WorkflowCall | None) -> MapNode:
    """Return the workflow's jobs. Housekeeping jobs are kept only if another job of the caller needs this call."""
    jobs = as_mapping(root.get("jobs"))
    if call and call.is_needed:
        return jobs
    return without_housekeeping(jobs, conversion)


def _inherited_by_jobs(root: MapNode, call: WorkflowCall | None, *, is_env_by_task: bool) -> MapNode:
    """Return the top level of the workflow with the `env` and `permissions` that each job must apply itself."""
    inherited = root if is_env_by_task else root.without("env")
    if call and call.permissions and not root.get("permissions"):
        return replace(inherited, entries=inherited.entries | {"permissions": call.permissions})
    return inherited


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


def ported_workflow(root: MapNode, report: DocumentReport) -> Node:
    """Report, as `lint` diagnostics, the remarks that `pistage import` would make about a GitHub Actions workflow."""
    return report_conversion(root, report, converted_workflow, "a GitHub Actions workflow")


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


def _set_concurrency(node: Node, scope: ExpressionScope) -> None:
    """Convert a workflow's `concurrency`, which is a group name or a mapping."""
    options = as_mapping(node, "group", "cancel-in-progress") if isinstance(node, MapNode) else None
    source = as_text(options.get("group") if options else node)
    cancels = scope.term(as_text(options.get("cancel-in-progress")) if options else "")
    # In a group name, these values only serve to distinguish runs and pull requests, so a substitute will do.
    plain = re.sub(r"\bgithub\.run_(?:id|number)\b", "github.sha", source).replace(".head.label", ".number")
    if plain != source:
        scope.conversion.change(node, "'concurrency': the group uses the commit or the pull request's number instead")
    # `REF` is the conversion of `github.ref`, which appends "/merge" for a pull request. A group needs no such suffix.
    group = scope.template(plain).replace(REF, ".git.ref")
    # `texts` has one value for each matrix job. The top level has no matrix, so there is only job 0.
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
    scope.step["concurrency"] = {"group": group, "overflow": overflow}
