"""How release 0.5.0 inlined the reusable workflow that a GitHub Actions job calls."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from pistage.core.values.nodes import MapNode, ScalarNode
from pistage.importers.conversion import Conversion, NotConvertedError, as_mapping, as_text
from pistage.importers.github.contexts import WorkflowContexts
from pistage.importers.github.events import events_in
from pistage.importers.github.expressions import ExpressionScope, Term
from pistage.importers.github.inlining import expression_for, node_of, read_called, substituted
from pistage.importers.github.matrix import Leg
from pistage.importers.github.results import ConvertedJob
from pistage.importers.github.syntax import OPERATIONS, text_of
from pistage.value import replace

_KEYS = ("name", "run-name", "on", "permissions", "env", "defaults", "concurrency", "jobs")


def called_workflow(
    job: MapNode, leg: Leg, outer: str, conversion: Conversion, chain: Sequence[str]
) -> tuple[str, MapNode]:
    """Return the path and the content of the workflow that `job` calls, with its inputs and secrets inserted.

    `leg` holds the job's matrix values. The job's references to `needs` get the prefix `outer`.
    """
    if not (uses := as_text(job.get("uses"))).startswith("./"):
        raise NotConvertedError("a workflow of another repository is not converted: copy it here, and import again")
    path, root = read_called(conversion, [posixpath.normpath(uses)], chain)

    def of_caller(reference: str) -> str | None:
        context, *keys = reference.split(".")
        if context != "matrix":
            return f"${{{{ {outer}{reference} }}}}" if context == "needs" else None
        value = leg
        for key in keys:
            value = OPERATIONS["["](value, key)
        if isinstance(value, str | float):
            return text_of(value)
        return f"${{{{ fromJSON({expression_for(json.dumps(value))}) }}}}"

    job = as_mapping(substituted(job, of_caller, at=None))
    given = {name.lower(): as_text(one) for name, one in as_mapping(job.get("with")).entries.items()}
    inputs = {}
    for name, node in as_mapping(_interface_of(root).get("inputs")).entries.items():
        kind = as_text(as_mapping(node).get("type"))
        text = given.get(name.lower(), as_text(as_mapping(node).get("default")))
        if kind in {"boolean", "number"} and "${{" not in text:
            text = f"${{{{ {text or ('false' if kind == 'boolean' else '0')} }}}}"
        inputs[name.lower()] = text
    is_inherited = isinstance(job.get("secrets"), ScalarNode)
    secrets = {name.lower(): as_text(one) for name, one in getattr(job.get("secrets"), "entries", {}).items()}

    def resolve(reference: str, *, has_others: bool = is_inherited) -> str | None:
        context, _, name = reference.partition(".")
        if context == "secrets" and name != "github_token":
            return secrets.get(name, None if has_others else "")
        return inputs.get(name, "") if context == "inputs" and name else None

    jobs = {}
    for name, node in as_mapping(root.get("jobs")).entries.items():
        # A job with an environment also gets that environment's secrets.
        has_others = is_inherited or "environment" in as_mapping(node).entries
        jobs[name] = as_mapping(substituted(node, partial(resolve, has_others=has_others), at=job))
        if isinstance(jobs[name].get("secrets"), ScalarNode) and not is_inherited:  # it passes on only what it has
            jobs[name] = node_of(jobs[name].entries | {"secrets": secrets}, job)
    rest = as_mapping(substituted(root.without("jobs"), resolve, at=job), *_KEYS)
    return path, node_of(rest.entries | {"jobs": jobs}, job)


def outputs_in(
    called: MapNode, jobs: Mapping[str, ConvertedJob], scope: ExpressionScope, contexts: WorkflowContexts
) -> dict[str, Term]:
    """Evaluate the outputs of a called workflow. One that cannot be converted is a `todo` only where it is read."""
    values = {
        f"jobs.{name.lower()}.outputs.{key}": one for name, job in jobs.items() for key, one in job.outputs.items()
    }
    scope = replace(scope, look_up=replace(contexts, values={**contexts.values, **values}).look_up)
    outputs: dict[str, Term] = {}
    for name, node in as_mapping(_interface_of(called).get("outputs")).entries.items():
        with suppress(NotConvertedError):
            text = as_text(as_mapping(node).get("value"))
            outputs[name.lower().replace("-", "_")] = scope.planned(scope.joined(scope.terms(text)))
    return outputs


def _interface_of(workflow: MapNode) -> MapNode:
    return as_mapping(events_in(workflow.get("on")).get("workflow_call"))
