"""Passes the inputs and secrets of a calling job to the reusable workflow that it calls.

An input is passed in one of two ways:

- It normally becomes a parameter. `node-version: 20` gives `with: {node_version: "20"}` in the calling task, and a
  declaration under `inputs` in the called file.
- If that could change the result, its value is "inserted": it replaces `inputs.node-version` in the called workflow.

Secrets are always inserted, because a Pistage `call` cannot pass them.
"""

from __future__ import annotations

import json
import re
from typing import Final

from pistage.core.values.nodes import MapNode, Node, ScalarNode, text_values
from pistage.importers.conversion import Draft, NotConvertedError, as_mapping, as_text
from pistage.importers.github.contexts import WORD
from pistage.importers.github.expressions import (
    ExpressionScope,
    KnownTerm,
    PlannedTerm,
    Term,
    planned_condition,
    planned_text,
)
from pistage.importers.github.inlining import expression_for, node_of, substituted
from pistage.value import Mutable, field, replace

#: Matches at the start of an input name that needs a leading `_`: it starts with a digit, or is a built-in name.
_RESERVED: Final = r"^(?=\d|(?:git|matrix|needs|schedule|vars)$)"
#: The types of a GitHub input other than a string.
_TYPED_KINDS: Final = frozenset({"boolean", "number"})


class PassedInputs(Mutable):
    """What the inputs of a call become. A "reference" is the name by which a workflow reads one, like `inputs.os`."""

    arguments: Draft = field(default_factory=dict)  # the `with` of the calling task
    declarations: Draft = field(default_factory=dict)  # the `inputs` of the called file
    parameter_terms: dict[str, Term] = field(default_factory=dict)  # by reference: the expression for its parameter
    inserted_texts: dict[str, str] = field(default_factory=dict)  # by reference: the text that replaces it


def pass_inputs(job: MapNode, declared: MapNode, scope: ExpressionScope, *, is_fixed: bool) -> PassedInputs:
    """Convert each input that the called workflow has `declared`, with its value in `job` or else its default.

    With `is_fixed`, every value that is known during the import is inserted.
    """
    given = {name.lower(): as_text(node) for name, node in as_mapping(job.get("with")).entries.items()}
    if unknown := sorted(given.keys() - {name.lower() for name in declared.entries}):
        raise NotConvertedError(f"the called workflow has no input '{unknown[0][:60]}'")
    passed = PassedInputs()
    for name, node in declared.entries.items():
        github_input = as_mapping(node)
        kind = as_text(github_input.get("type"))
        default = _default_of(github_input)
        description = as_text(github_input.get("description"))
        text = given.get(name.lower(), default)
        reference = f"inputs.{name.lower()}"
        if _must_be_inserted(text, kind, scope, is_fixed=is_fixed):
            passed.inserted_texts[reference] = _inserted_text(scope.text(text), kind)
            continue
        parameter = _parameter_name(name, passed.declarations)
        is_given = name.lower() in given
        passed.declarations[parameter] = _declaration_of(github_input, description, is_given=is_given)
        if is_given or "${{" in default:  # the caller also evaluates a default with expressions, and passes the result
            passed.arguments[parameter] = _typed(scope.template(text), kind)
        passed.parameter_terms[reference] = _term_of(parameter, kind)
    return passed


def with_secrets(root: MapNode, job: MapNode) -> MapNode:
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
        called_job = as_mapping(substituted(node, resolve, at=None))
        jobs[name] = called_job
        # A nested `secrets: inherit` passes on only what this workflow was given.
        if isinstance(called_job.get("secrets"), ScalarNode):
            jobs[name] = replace(called_job, entries=called_job.entries | {"secrets": node_of(secrets, called_job)})
    # Replace the secrets outside the jobs too, as in the top-level `env`. Then put in the jobs from above.
    rest = as_mapping(substituted(root, resolve, at=None))
    return replace(rest, entries=rest.entries | {"jobs": replace(as_mapping(root.get("jobs")), entries=jobs)})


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


def _declaration_of(github_input: MapNode, description: str, *, is_given: bool) -> Draft:
    """Return the declaration of the parameter that an input becomes. `is_given` says whether the caller sets it."""
    kind = as_text(github_input.get("type"))
    default = _default_of(github_input)
    declaration: Draft = {"description": description} if description else {}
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
