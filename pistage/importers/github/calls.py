"""Converts a GitHub Actions job that uses a local reusable workflow to a `call`, and that workflow to its own file.

A call passes only parameters and files. Whatever else the workflow gets from its caller, such as secret names and
permissions, is written into its file, so callers that differ in these get separate files.

`converted_callee` converts the called workflow. `outputs_of` and `uploads_of` then describe its results to the caller's
other jobs, which see only the call. For example, an output `tag` of a called task is read as `.needs.CALL.outputs.tag`.

A `Term` is the translated value of a GitHub expression, and an `ExpressionScope` does the translating. A `Draft` is the
Pistage YAML that is being built, as a dict. A `Conversion` is the state of one file's import, including its "todos",
which tell the user what to convert by hand.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from pistage.core.definition.planner.calls import exports_of
from pistage.core.plans.calls import Exports
from pistage.core.values.nodes import MapNode, Node
from pistage.importers.conversion import Conversion, Draft, NotConvertedError, as_mapping, as_text, atom, literal
from pistage.importers.github.call_inputs import pass_inputs, with_secrets
from pistage.importers.github.contexts import WorkflowContexts
from pistage.importers.github.drafts import UploadedArtifact
from pistage.importers.github.events import events_in
from pistage.importers.github.expressions import (
    ExpressionScope,
    Term,
    planned_text,
)
from pistage.importers.github.inlining import read_called, substituted
from pistage.importers.github.results import ConvertedJob, task_reference
from pistage.value import Mutable, field, replace

#: In a called workflow, the caller's job `build` is named `caller.build`. No real job has a dot in its name.
OUTER: Final = "caller."
#: `.needs.TASK.outputs.NAME`. The task and the name may each be quoted instead, as in `.needs['my-task']`.
_OUTPUT: Final = re.compile(
    r"\.needs(?:\.(?P<task>\w+)|\['(?P<quoted_task>[\w-]+)'\])"
    r"\.outputs(?:\.(?P<name>\w+)|\['(?P<quoted_name>[\w/-]+)'\])"
)


class WorkflowCall(Mutable):
    """One conversion of a called workflow: what it gets from its caller, and then the results."""

    contexts: WorkflowContexts  # the values that the called workflow's `${{ }}` expressions can read
    events: frozenset[str]
    permissions: Node | None
    uploads: list[UploadedArtifact]
    chain: tuple[str, ...]  # the files of the nested calls that are being converted, outermost first
    is_needed: bool  # another job of the caller needs this call
    conversion: Conversion = field(default_factory=Conversion)
    task: Draft = field(default_factory=dict)  # the `with` and `files` of the calling task
    draft: Draft = field(default_factory=dict)  # the pipeline file that the called workflow becomes
    jobs: dict[str, ConvertedJob] = field(default_factory=dict)
    outputs: MapNode = field(default_factory=lambda: as_mapping(None))


WorkflowConverter = Callable[[MapNode, Conversion, WorkflowCall], Draft]


def converted_callee(
    job: MapNode, scope: ExpressionScope, call: WorkflowCall, convert: WorkflowConverter, *, is_fixed: bool
) -> WorkflowCall:
    """Convert the workflow that `job` calls, and return a copy of `call` with the results.

    An input of the workflow normally becomes a parameter of the converted file. With `is_fixed`, an input whose value
    is known during the import is written into the file instead. That is the fallback if the conversion with parameters
    fails or leaves todos, and it gives each matrix job its own file.
    """
    if not (uses := as_text(job.get("uses"))).startswith("./"):
        raise NotConvertedError("a workflow of another repository is not converted: copy it here, and import again")
    outer = scope.conversion
    path, root = read_called(outer, [posixpath.normpath(uses)], call.chain)
    interface = as_mapping(events_in(root.get("on")).get("workflow_call"))
    outputs = as_mapping(interface.get("outputs"))
    callee = Conversion(outer.read, origin=path, image=outer.image, work=outer.work)
    contexts = replace(call.contexts, at=root, variables={})  # `at` is the source position for remarks
    uploads = [replace(upload, job=OUTER + upload.job) for upload in call.uploads]
    inputs = pass_inputs(job, as_mapping(interface.get("inputs")), scope, is_fixed=is_fixed)
    contexts.values = {**contexts.values, **inputs.parameter_terms}
    call = replace(
        call,
        contexts=contexts,
        uploads=uploads,
        chain=(*call.chain, path),
        conversion=callee,
        task={"call": path, "with": inputs.arguments, "files": {}},
        draft={"inputs": inputs.declarations},
        outputs=as_mapping(substituted(outputs, inputs.inserted_texts.get, at=None)),
    )
    workflow = as_mapping(substituted(root.without("on"), inputs.inserted_texts.get, at=None))
    call.draft |= convert(with_secrets(workflow, job), callee, call)
    outer.work = callee.work  # both files count towards one limit on work
    _move_files_to_call(call)
    return call


def todos_in(conversion: Conversion) -> set[str]:
    """Return the messages of the todos in a file and in the files that it calls."""
    own = {one.message for one in conversion.remarks if one.kind == "todo"}
    return own.union(*(todos_in(inner) for _, inner in conversion.called.values()))


def outputs_of(name: str, call: WorkflowCall, scope: ExpressionScope) -> dict[str, Term]:
    """Return the outputs of the call `name`. One that cannot be converted is a `todo` only where it is read."""
    values = {
        f"jobs.{job_name.lower()}.outputs.{output}": term
        for job_name, job in call.jobs.items()
        for output, term in job.outputs.items()
    }
    contexts_with_jobs = replace(call.contexts, values={**call.contexts.values, **values})
    scope = replace(scope, look_up=contexts_with_jobs.look_up)
    exports = _export_names(call, "outputs")

    def exported(found: re.Match[str]) -> str:
        """Rewrite a reference to a called task's output as the caller's reference to the call's output."""
        task = found["task"] or found["quoted_task"]
        output = found["name"] or found["quoted_name"]
        export = exports[task, output]
        return f"{task_reference(name)}.outputs" + (f".{export}" if export.isidentifier() else f"[{literal(export)}]")

    outputs: dict[str, Term] = {}
    for key, node in call.outputs.entries.items():
        with suppress(NotConvertedError):
            written = as_text(as_mapping(node).get("value"))
            value = _as_pistage_expression(written, scope)
            if _reads_hidden_values(value):
                continue
            text = _OUTPUT.sub(exported, value)
            is_empty_if_skipped = _OUTPUT.fullmatch(value) is not None or value == "''"
            if not is_empty_if_skipped:  # a computed value must also be empty if the call is skipped
                text = f"{atom(text)} if {task_reference(name)}.state != 'skipped' else ''"
            outputs[key.lower().replace("-", "_")] = planned_text(text)
    return outputs


def uploads_of(name: str, call: WorkflowCall, *, is_matrix: bool) -> Iterator[UploadedArtifact]:
    """Yield the artifacts of a called workflow as those of the call `name`."""
    exports = _export_names(call, "artifacts")
    for upload in call.uploads:
        if (upload.job, upload.name) not in exports:
            continue
        # If the calling job has a matrix, other jobs can use the artifact only under two conditions. The uploading job
        # must have no matrix of its own, and it must copy the files into a directory with the artifact's GitHub name.
        is_unusable = is_matrix and (upload.is_of_matrix or not upload.is_copy)
        problem = "it comes from a workflow that a matrix calls" if is_unusable else upload.problem
        export = exports[upload.job, upload.name]
        yield replace(upload, job=name, name=export, problem=problem, is_of_matrix=is_matrix or upload.is_of_matrix)


def _move_files_to_call(call: WorkflowCall) -> None:
    """Move the caller's artifacts from the `files` of the called tasks to those of the call.

    A task in the called file cannot refer to tasks in the caller's file, but the calling task (`call.task`) can. So the
    artifact `caller.build.dist` in a called task becomes `build.dist` in the calling task, which then needs `build`.
    """
    for task in call.draft.get("tasks", {}).values():
        keys = [key for key, artifact in task.get("files", {}).items() if artifact.startswith(OUTER)]
        for key in keys:
            call.task["files"][key] = task["files"].pop(key).removeprefix(OUTER)
        task["needs"] = [one for one in task.get("needs", ()) if not one.startswith(OUTER)]
    call.task["needs"] = [artifact.rpartition(".")[0] for artifact in call.task["files"].values()]


def _as_pistage_expression(text: str, scope: ExpressionScope) -> str:
    """Translate a GitHub string, which may mix literal text and `${{ }}`, into a single Pistage expression."""
    parts = scope.terms(text)
    whole = scope.joined(parts)
    return scope.planned(whole).expression


def _reads_hidden_values(expression: str) -> bool:
    """Return whether an expression reads what the caller cannot see: the called file's parameters or task states.

    Outputs and string literals are removed first. Any remaining reference, which starts with a dot, must be to `.git`.
    """
    rest = re.sub(r"'[^']*'", "", _OUTPUT.sub("", expression))
    # A dot after a word, `]` or `)` only selects a field. Any other dot starts a reference.
    return re.search(r"(?<![\w\])])\.(?!git\.)", rest) is not None


def _export_names(call: WorkflowCall, key: str) -> dict[tuple[str, str], str]:
    """Map each (task, name) of the called file's `outputs` or `artifacts` (`key`) to the name that the caller sees."""
    return {source: export for export, source in _exports(call.draft, call.conversion, key).items()}


def _exports(draft: Draft, conversion: Conversion, key: str) -> Exports:
    """Return the `outputs` or `artifacts` (`key`) that a converted file exports, including those of its own calls."""
    nested = {
        name: _exports(called_draft, called_conversion, key)
        for name, (called_draft, called_conversion) in conversion.called.items()
    }
    # A task that is itself a call offers the names that its file exports. Any other task offers those that it declares.
    names_by_task = {name: nested.get(name, task.get(key, ())) for name, task in draft.get("tasks", {}).items()}
    return exports_of(names_by_task)
