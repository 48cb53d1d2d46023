"""Converts the `variables` and the `workflow` rules of a GitLab file, which apply to all of its jobs.

Both result in `JobVariables`. It has each variable's text from the file (`written`), and a Pistage expression for each
variable whose value the run decides (`given`). For example, a variable TARGET that GitLab shows in its form "Run
pipeline" becomes an input with the expression `.TARGET`.

A condition is the source text of a Pistage expression, so "true" means always and "false" never.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from pistage.core.definition.templates.untrusted_inputs import chooses_code
from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import (
    Conversion,
    Draft,
    NotConvertedError,
    as_mapping,
    as_text,
    as_texts,
    atom,
    either,
    literal,
)
from pistage.importers.gitlab.jobs import OF_REGISTRY, texts_in
from pistage.importers.gitlab.rules import JobRule, JobVariables, changed_files, rules_of, variables_in
from pistage.value import replace

#: Only gitlab.com's registry is known. `.invalid` never resolves, so no login can reach a wrong host.
_REGISTRY: Final = (
    "{{ 'registry.gitlab.com' if .git.url | starts_with('https://gitlab.com/') else 'registry.invalid' }}"
)


def convert_variables(root: MapNode, draft: Draft, conversion: Conversion) -> JobVariables:
    """Read the global variables. Those that GitLab shows in the form "Run pipeline" become inputs."""
    written = variables_in(root.get("variables"))
    expressions = {}
    free_text_inputs = set()
    for name, node in as_mapping(root.get("variables")).entries.items():
        if not (isinstance(node, MapNode) and _is_in_form(node)):
            continue
        declaration = _input_declaration(name, node, default=written[name])
        if declaration is None:
            hint = "to choose it in a manual run, declare an input with 'options'"
            conversion.change(node, f"the form's variable {shortened(name)} always has its default: {hint}")
            continue
        draft.setdefault("inputs", {})[name] = declaration
        draft["on"]["manual"] = True
        expressions[name] = f".{name}"
        if "options" not in declaration:
            free_text_inputs.add(name)
    expressions |= _registry_variables(root, draft, conversion, written)
    return JobVariables(conversion=conversion, written=written, given=expressions, free=frozenset(free_text_inputs))


def convert_workflow_rules(draft: Draft, variables: JobVariables, node: Node | None) -> JobVariables:
    """Convert the `rules` of `workflow`, and return the global variables with those that the rules set."""
    # `usual` is the default of `when`. A file without rules is treated as having one rule that always matches.
    rules = rules_of(node, variables, usual="always") if node else [JobRule(condition="true")]
    _set_changed_files(draft, rules, variables.conversion)
    condition = either(rule.condition for rule in rules)
    draft["when"] = None if condition == "true" else condition  # None: the pipeline needs no `when`
    if condition == "false":
        draft["when"] = False
        variables.conversion.change(node or as_mapping(None), "the pipeline can never run: none of its rules can match")
    return _with_rule_variables(variables, rules)


def _is_in_form(variable: MapNode) -> bool:
    return "description" in variable.entries or "options" in variable.entries


def _input_declaration(name: str, variable: MapNode, *, default: str) -> Draft | None:
    """Return the input that replaces a variable of GitLab's form, or None if the variable cannot be an input."""
    options = as_texts(variable.get("options"))
    if "$" in default or not name.isidentifier():
        return None
    if not options and chooses_code(name):  # an input that selects code must not accept free text
        return None
    declaration: Draft = {"default": default}
    if options:
        declaration["options"] = options
    if description := as_text(variable.get("description")):
        declaration["description"] = description
    return declaration


def _registry_variables(root: MapNode, draft: Draft, conversion: Conversion, written: dict[str, str]) -> dict[str, str]:
    """Return an expression for each of GitLab's registry variables, such as CI_REGISTRY, that the file only reads.

    The expressions use the parameter `registry`, which is added to the draft.
    """
    names = [name for name in OF_REGISTRY if name not in written and re.search(rf"{name}\b", texts_in(root))]
    if names:
        draft["with"] = {"registry": _REGISTRY}
        conversion.change(root, "$CI_REGISTRY is known only for gitlab.com: elsewhere, set 'registry' in 'with'")
        conversion.variables["CI_REGISTRY"] = None  # adds it to the set of variables that the user may have to set
    return {name: OF_REGISTRY[name] for name in names}


def _set_changed_files(draft: Draft, rules: Sequence[JobRule], conversion: Conversion) -> None:
    """Convert the `changes` of the workflow's rules to `on.changed`.

    `on.changed` filters every run, so the `changes` must apply to every run too. A rule's `unless` is the condition
    under which its paths are ignored, so there must be a single rule whose `unless` is "false".
    """
    has_changes = any(rule.paths for rule in rules)
    applies_to_every_run = len(rules) == 1 and rules[0].unless == "false"
    if has_changes and not applies_to_every_run:
        raise NotConvertedError("only some of them have 'changes': write 'changed' in 'on' or in the tasks")
    if files := changed_files(rules[0], conversion):
        draft["on"]["changed"] = files


def _with_rule_variables(variables: JobVariables, rules: Sequence[JobRule]) -> JobVariables:
    """Give each variable that a rule sets an expression of the form `VALUE if CONDITION else EARLIER_VALUE`."""
    given = dict(variables.given)
    for rule in rules:
        for name, text in rule.variables:
            default = variables.written.get(name, "")
            reads_variables = "$" in text or "$" in default
            if reads_variables or name in variables.given:
                raise NotConvertedError(f"{shortened(name)} depends on other variables: write it in 'env'")
            otherwise = given.get(name, literal(default))
            given[name] = f"{literal(text)} if {atom(rule.condition)} else {otherwise}"
    return replace(variables, given=given)
