"""Converts a GitHub Actions job that uses a local reusable workflow to a `call`, and that workflow to its own file.

A call passes only parameters and files. Whatever else the workflow gets from its caller, such as secret names and
permissions, is written into its file, so callers that differ in these get separate files.

A `Term` is the translated value of a GitHub expression. A `KnownTerm` is computed during the import, and has one value
for each job of the matrix. A `PlannedTerm` is a Pistage expression, such as `.needs.build.outputs.tag`.

An `ExpressionScope` evaluates a GitHub string: `term` gives a `Term`, `text` the final string, and `template` a Pistage
template. A `Draft` is the Pistage YAML that is being built, as a dict. A `Conversion` is the state of one file's
import, including its "todos", which tell the user what to convert by hand.

`substituted(node, resolve, at=None)` replaces references such as `inputs.os` in a YAML tree. With `at=None`, the nodes
keep their own line numbers.
"""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from pistage.core.definition.planner.calls import exports_of
from pistage.core.plans.calls import Exports
from pistage.core.values.nodes import MapNode, Node, ScalarNode, text_values
from pistage.importers.conversion import Conversion, Draft, NotConvertedError, as_mapping, as_text, atom, literal
from pistage.importers.github.contexts import WORD, WorkflowContexts
from pistage.importers.github.drafts import UploadedArtifact
from pistage.importers.github.events import events_in
from pistage.importers.github.expressions import (
    ExpressionScope,
    KnownTerm,
    PlannedTerm,
    Term,
    planned_condition,
    planned_text,
)
from pistage.importers.github.inlining import expression_for, node_of, read_called, substituted
from pistage.importers.github.results import ConvertedJob, task_reference
from pistage.value import Mutable, field, replace

#: In a called workflow, the caller's job `build` is named `caller.build`. No real job has a dot in its name.
OUTER: Final = "caller."
#: Matches at the start of an input name that needs a leading `_`: it starts with a digit, or is a built-in name.
_RESERVED: Final = r"^(?=\d|(?:git|matrix|needs|schedule|vars)$)"
#: The types of a GitHub input other than a string.
_TYPED_KINDS: Final = frozenset({"boolean", "number"})
#: `.needs.TASK.outputs.NAME`. The task and the name may each be written as `['…']` instead, so groups 1 and 2 are
#: the two forms of TASK, and groups 3 and 4 are the two forms of NAME.
_OUTPUT: Final = re.compile(r"\.needs(?:\.(\w+)|\['([\w-]+)'\])\.outputs(?:\.(\w+)|\['([\w/-]+)'\])")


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
    call = replace(
        call,
        contexts=replace(call.contexts, at=root, variables={}),  # `at` is the source position for remarks
        uploads=[replace(one, job=OUTER + one.job) for one in call.uploads],
        chain=(*call.chain, path),
        conversion=Conversion(outer.read, origin=path, image=outer.image, work=outer.work),
        task={"call": path, "with": {}, "files": {}},
        draft={"inputs": {}},
        outputs=as_mapping(interface.get("outputs")),
    )
    # `inserted` maps references such as `inputs.os` to the text that replaces them in the called workflow.
    inserted = _pass_inputs(job, as_mapping(interface.get("inputs")), scope, call, is_fixed=is_fixed)
    call.outputs = as_mapping(substituted(call.outputs, inserted.get, at=None))
    with_inputs = as_mapping(substituted(root.without("on"), inserted.get, at=None))
    call.draft |= convert(_with_secrets(with_inputs, job), call.conversion, call)
    outer.work = call.conversion.work  # both files count towards one limit on work
    _move_files_to_call(call)
    return call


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
    # (task, output) in the called file -> the name under which the call exports that output.
    exports = {source: export for export, source in _exports(call.draft, call.conversion, "outputs").items()}

    def exported(found: re.Match[str]) -> str:
        """Rewrite a reference to a called task's output as the caller's reference to the call's output."""
        task = found[1] or found[2]
        output = found[3] or found[4]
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


def uploads_of(name: str, call: WorkflowCall, *, is_matrix: bool) -> Iterator[UploadedArtifact]:
    """Yield the artifacts of a called workflow as those of the call `name`."""
    exports = {source: export for export, source in _exports(call.draft, call.conversion, "artifacts").items()}
    for one in call.uploads:
        if (one.job, one.name) not in exports:
            continue
        # If the calling job has a matrix, other jobs can use the artifact only under two conditions. The uploading job
        # must have no matrix of its own, and it must copy the files into a directory with the artifact's GitHub name.
        is_unusable = is_matrix and (one.is_of_matrix or not one.is_copy)
        problem = "it comes from a workflow that a matrix calls" if is_unusable else one.problem
        export = exports[one.job, one.name]
        yield replace(one, job=name, name=export, problem=problem, is_of_matrix=is_matrix or one.is_of_matrix)


def _exports(draft: Draft, conversion: Conversion, key: str) -> Exports:
    """Return the `outputs` or `artifacts` (`key`) that a converted file exports, including those of its own calls."""
    nested = {
        name: _exports(called_draft, called_conversion, key)
        for name, (called_draft, called_conversion) in conversion.called.items()
    }
    # A task that is itself a call offers the names that its file exports. Any other task offers those that it declares.
    names_by_task = {name: nested.get(name, task.get(key, ())) for name, task in draft.get("tasks", {}).items()}
    return exports_of(names_by_task)


def _pass_inputs(
    job: MapNode, declared: MapNode, scope: ExpressionScope, call: WorkflowCall, *, is_fixed: bool
) -> dict[str, str]:
    """Pass each declared input to the called workflow, either as a parameter or as text to insert into its file.

    The parameters are recorded in `call`. Return the texts to insert, such as `{"inputs.os": "linux"}`.
    """
    given = {name.lower(): as_text(one) for name, one in as_mapping(job.get("with")).entries.items()}
    if unknown := sorted(given.keys() - {name.lower() for name in declared.entries}):
        raise NotConvertedError(f"the called workflow has no input '{unknown[0][:60]}'")
    inserted: dict[str, str] = {}
    for name, node in declared.entries.items():
        github_input = as_mapping(node)
        kind = as_text(github_input.get("type"))
        default = _default_of(github_input)
        about = as_text(github_input.get("description"))
        text = given.get(name.lower(), default)
        reference = f"inputs.{name.lower()}"
        if _must_be_inserted(text, kind, scope, is_fixed=is_fixed):
            inserted[reference] = _inserted_text(scope.text(text), kind)
            continue
        parameter = _parameter_name(name, call.draft["inputs"])
        is_given = name.lower() in given
        call.draft["inputs"][parameter] = _declaration_of(github_input, about, is_given=is_given)
        if is_given or "${{" in default:  # the caller also evaluates a default with expressions, and passes the result
            call.task["with"][parameter] = _typed(scope.template(text), kind)
        call.contexts.values = {**call.contexts.values, reference: _term_of(parameter, kind)}
    return inserted


def _default_of(github_input: MapNode) -> str:
    """Return the default that an input declares, or else the default of its type."""
    kind = as_text(github_input.get("type"))
    return as_text(github_input.get("default")) or {"boolean": "false", "number": "0"}.get(kind, "")


def _must_be_inserted(text: str, kind: str, scope: ExpressionScope, *, is_fixed: bool) -> bool:
    """Return whether the input value `text` is written into the called file, instead of becoming a parameter."""
    # A literal such as `true` is wrapped in `${{ }}`, so that it is read with its type and not as a string.
    is_typed_literal = kind in _TYPED_KINDS and "${{" not in text
    term = scope.term(f"${{{{ {text} }}}}" if is_typed_literal else text)
    if not isinstance(term, KnownTerm):  # the value is not known during the import
        return False
    # GitHub pastes an input into a script, whereas a parameter becomes a shell variable. The two behave alike only
    # for a plain word, so any other value is inserted.
    return is_fixed or not all(map(WORD.fullmatch, term.texts.values()))


def _inserted_text(value: str, kind: str) -> str:
    """Return the text that replaces an input. `${{ fromJSON('3') }}` keeps the type of a number or boolean."""
    return f"${{{{ fromJSON({expression_for(value)}) }}}}" if kind in _TYPED_KINDS else value


def _declaration_of(github_input: MapNode, about: str, *, is_given: bool) -> Draft:
    """Return the declaration of the parameter that an input becomes. `is_given` says whether the caller sets it."""
    kind = as_text(github_input.get("type"))
    default = _default_of(github_input)
    declaration: Draft = {"description": about} if about else {}
    if kind in _TYPED_KINDS:
        declaration["type"] = kind
    has_computed_default = "${{" in default
    is_required = has_computed_default or (is_given and as_text(github_input.get("required")) == "true")
    if not is_required:
        declaration["default"] = _typed(default, kind)
    return declaration


def _parameter_name(name: str, taken: Draft) -> str:
    """Turn an input's name into a valid, unused parameter name: `node-version` becomes `node_version`."""
    parameter = re.sub(_RESERVED, "_", re.sub(r"\W", "_", name, flags=re.ASCII))
    while parameter in taken:
        parameter += "_"
    return parameter


def _term_of(parameter: str, kind: str) -> Term:
    """Return the value with which the called workflow reads a parameter of the GitHub type `kind`."""
    if kind == "boolean":
        return planned_condition(f".{parameter}")
    if kind == "number":
        return PlannedTerm(f".{parameter}", f".{parameter} != 0")  # the value, and the test of whether it is true
    return planned_text(f".{parameter}")


def _typed(text: str, kind: str) -> object:
    """Convert a literal of a boolean or number input to that type. Any other text, such as a template, stays text."""
    is_literal = kind in _TYPED_KINDS and re.fullmatch(r"true|false|0|[1-9][0-9]{0,14}", text)
    return json.loads(text) if is_literal else text


def _with_secrets(root: MapNode, job: MapNode) -> MapNode:
    """Replace each secret in a called workflow by what `job` passes for it."""
    if isinstance(job.get("secrets"), ScalarNode):  # `inherit`
        return root
    secrets = {name.lower(): as_text(one) for name, one in as_mapping(job.get("secrets")).entries.items()}
    if re.search(r"(?i)\b(?:needs|inputs|matrix|strategy) *[.\[]", " ".join(secrets.values())):
        raise NotConvertedError("its 'secrets' depend on values that the called file cannot read: name each secret")
    source = repr(text_values(root)).replace("\\'", "'")  # the whole workflow as one string, without `repr`'s escapes
    # Look for `secrets[…]` with anything but a literal name, and for `toJSON(secrets)`.
    if re.search(r"(?i)\bsecrets\[(?! *'[\w-]+' *\])|tojson\( *secrets *\)", source):
        raise NotConvertedError("the called workflow computes the name of a secret: write secrets: inherit")

    def resolve(reference: str) -> str | None:
        """Return what `job` passes for a secret, or "" if nothing. None leaves the reference as it is."""
        context, _, name = reference.partition(".")
        return secrets.get(name, "") if context == "secrets" and name != "github_token" else None

    jobs: dict[str, Node] = {}
    for name, node in as_mapping(root.get("jobs")).entries.items():
        own = as_mapping(substituted(node, resolve, at=None))
        jobs[name] = own
        if isinstance(own.get("secrets"), ScalarNode):  # a nested `inherit` passes on only what this workflow was given
            jobs[name] = replace(own, entries=own.entries | {"secrets": node_of(secrets, own)})
    # Replace the secrets outside the jobs too, as in the top-level `env`. Then put in the jobs from above.
    rest = as_mapping(substituted(root, resolve, at=None))
    return replace(rest, entries=rest.entries | {"jobs": replace(as_mapping(root.get("jobs")), entries=jobs)})
