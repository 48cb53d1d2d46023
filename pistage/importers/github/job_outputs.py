"""Converts the `outputs` of a GitHub job.

A `Term` is the value of a GitHub expression. Only a running script knows the value of a `RunningTerm`. Any other term
can be "planned", which means written as a Pistage expression.
"""

from __future__ import annotations

import re

from pistage.core.values.nodes import MapNode
from pistage.importers.conversion import as_mapping, as_text, atom, escaped
from pistage.importers.github.drafts import JobDraft
from pistage.importers.github.expressions import RunningTerm, Term, planned_text
from pistage.importers.github.results import JobCondition
from pistage.value import replace


def constant_outputs(job: JobDraft, node: MapNode, condition: JobCondition) -> dict[str, Term] | None:
    """Return the outputs of a job that has no work left, so that later tasks can use them directly. Otherwise None."""
    if job.task["steps"] or job.task.keys() & {"todo", "artifacts", "deploys"}:
        return None
    texts = {output_name(name).lower(): as_text(one) for name, one in as_mapping(node.get("outputs")).entries.items()}
    terms = {name: job.scope.joined(job.scope.terms(text)) for name, text in texts.items()}
    needs_script = any(isinstance(one, RunningTerm) for one in terms.values())  # only a running step knows the value
    if needs_script or (terms and job.task["matrix"]):
        return None
    planned = {name: job.scope.planned(one) for name, one in terms.items()}
    if condition.exact == "true":  # the job always runs
        return dict(planned)
    # The job has a condition, so its outputs are empty whenever it would have been skipped. `atom` adds parentheses.
    return {name: planned_text(f"{atom(one.expression)} if {condition.exact} else ''") for name, one in planned.items()}


def add_outputs(job: JobDraft, node: MapNode) -> None:
    """Declare the outputs of a job, and add a last step that writes each of them to its file."""
    scope = replace(job.scope, step={"name": "Set outputs", "when": "always"})
    words: dict[str, str] = {}  # for each output, the shell word that expands to its value
    for name, value in node.entries.items():
        with job.conversion.attempt(job.task, value, f"outputs.{name}"):
            term = scope.term(as_text(value))
            if isinstance(term, RunningTerm) and term.is_boolean:
                scope.step["shell"] = "bash"
                term = replace(term, word=f"$(shopt -s nocasematch; {term.test} && echo true || echo false)")
            words[output_name(name)] = scope.word(term)
    lines = (f'printf \'%s\\n\' "{word}" >"$PISTAGE_OUTPUTS/{name}"\n' for name, word in words.items())
    if words:
        job.task["steps"].append(scope.step | {"run": escaped("".join(lines))})
    job.task["outputs"] = {name: {"default": ""} for name in words}


def output_name(name: str) -> str:
    return re.sub(r"\W", "_", name, flags=re.ASCII)
