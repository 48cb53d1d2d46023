"""Inlines local composite actions into the steps of a GitHub Actions job, before their conversion.

A step such as `{id: setup, uses: ./setup, with: {os: linux}}` is replaced by the steps of `setup/action.yml`, and the
references in their expressions are rewritten:

- Inside the action, `${{ inputs.os }}` becomes `linux`.
- The action's step `probe` gets the id `setup-probe`, so that it cannot clash with a step of the job.
- In later steps, `${{ steps.setup.outputs.path }}` becomes the value that the action declares for that output.

`inlined_job` walks the steps, `composite_steps` expands one action, and `substituted` rewrites references.
`with_outcomes` uses the same rewriting for `steps.ID.outcome`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from pistage.core.plans.compat import output_variable_of
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, shortened, text_values
from pistage.core.values.scalars import ScalarKind
from pistage.importers.conversion import Conversion, NotConvertedError, as_items, as_mapping, as_text, read_foreign
from pistage.importers.github.syntax import EXPRESSIONS, has_status_function
from pistage.value import replace

#: Gets a lowercase reference, such as `inputs.name`, and returns the text that replaces it. That text may contain
#: `${{ }}`. None leaves the reference as it is.
ReferenceResolver = Callable[[str], str | None]
#: The steps that replace a step, and the text for each of its outputs.
InlinedStep = tuple[list[Node], dict[str, str]]
#: The only key of the placeholder for a step that cannot be inlined. Its value is the reason.
PROBLEM: Final = "$problem"
_DEPTH_MAX: Final = 10  # GitHub's limit
_COST_PER_FILE: Final = 1_000  # what reading a file costs of the conversion's budget, in addition to its length
_GROWTH_CHARS_MAX: Final = 100_000  # how much longer a value may become through substitution
#: Captures a reference such as `inputs.name` or `inputs['name']`. String literals match too, so that they are skipped.
_REFERENCE: Final = re.compile(r"'[^']*'|(?<![\w.-])([A-Za-z_][\w-]*(?:\.[\w*-]+|\['[\w-]+'\])*)", re.ASCII)
#: A reference whose value is always a string.
_IS_STRING: Final = re.compile(r"(?:secrets|env|steps|needs|github(?!\.event\.))\.[\w.-]+")

# --- inlining ---


def inlined_job(job: MapNode, inline: Callable[[MapNode, str], InlinedStep | None]) -> MapNode:
    """Replace each step of a job or an action by the result of `inline`, which gets the step and a name for it.

    Later steps and the `outputs` then refer to the values of the replaced step's outputs.
    """
    steps: list[Node] = []
    outputs: dict[str, str] = {}  # the text that replaces each `steps.ID.outputs.NAME`
    for number, written in enumerate(as_items(job.get("steps")), 1):
        step = substituted(written, outputs.get, at=None) if outputs else written
        try:
            name = as_text(as_mapping(step).get("id")).lower() or f"step{number}"
            replacements, values = inline(as_mapping(step), name) or ([step], {})  # None keeps the step as it is
        except NotConvertedError as error:
            replacements = [node_of({PROBLEM: str(error), "step": step}, step)]
            values = {}
        steps += replacements
        outputs |= {f"steps.{name}.outputs.{key.lower()}": value for key, value in values.items()}
    changed: dict[str, Node] = {}
    if "steps" in job.entries:
        changed["steps"] = ListNode(items=tuple(steps))
    if "outputs" in job.entries:
        changed["outputs"] = substituted(job.entries["outputs"], outputs.get, at=None)
    return replace(job, entries=job.entries | changed)


def composite_steps(conversion: Conversion, chain: Sequence[str], step: MapNode, name: str) -> InlinedStep | None:
    """Inline `step` if it uses a local composite action. `chain` holds the actions that are being inlined."""
    uses = as_text(step.get("uses"))
    if not uses.startswith("./"):
        return None
    directory = posixpath.normpath(uses)
    path, action = read_called(conversion, [f"{directory}/action.yml", f"{directory}/action.yaml"], chain)
    runs = as_mapping(action.get("runs"))
    if as_text(runs.get("using")) != "composite":
        raise NotConvertedError("only composite actions are converted: write its commands as run")
    # Reject any other key.
    as_mapping(step, "name", "id", "if", "env", "uses", "with", "timeout-minutes", "continue-on-error")

    # Inline nested actions first. The result then refers only to this action's own inputs, which `resolve` fills in.
    written = node_of({"steps": runs.get("steps") or [], "outputs": as_mapping(action.get("outputs"))}, step)
    flattened = inlined_job(written, lambda one, its_name: composite_steps(conversion, [*chain, path], one, its_name))
    input_values = _input_values(action, step)
    action_text = _searchable_text(flattened)
    _refuse_changed_variables(step, action_text)
    action_path = posixpath.normpath(f"${{{{ github.workspace }}}}/{directory}")

    def resolve(reference: str) -> str | None:
        context, _, rest = reference.partition(".")
        if context == "inputs" and rest:
            return _as_string(input_values.get(rest, ""))
        if reference == "github.action_path":
            return action_path
        if context == "steps":  # the ids of inlined steps get the calling step's name as a prefix
            return f"${{{{ steps.{name}-{rest} }}}}"
        return None

    resolved = as_mapping(substituted(flattened, resolve, at=step))
    inner = [as_mapping(item) for item in as_items(resolved.get("steps"))]
    _check_calling_step(step, inner, conversion)
    env = {"GITHUB_ACTION_PATH": action_path} if "GITHUB_ACTION_PATH" in action_text else {}
    declared = as_mapping(resolved.get("outputs")).entries
    outputs = {key: output_of(step, as_text(as_mapping(one).get("value"))) for key, one in declared.items()}
    return [_with_caller_keys(step, name, one, env) for one in inner], outputs


def read_called(conversion: Conversion, paths: Sequence[str], chain: Sequence[str]) -> tuple[str, MapNode]:
    """Read the first of `paths` that exists, and return its path and content. `chain` holds the calling files."""
    for path in paths:
        text = conversion.read(path)
        if text is not None:
            break
    else:
        raise NotConvertedError(f"{shortened(paths[0])} cannot be read: run pistage import in its repository")
    if path in chain or len(chain) >= _DEPTH_MAX:
        raise NotConvertedError(f"{shortened(path)} calls itself, or is nested more than {_DEPTH_MAX} deep")
    conversion.spend(_COST_PER_FILE + len(text))
    return path, read_foreign(text)


def output_of(step: MapNode, text: str) -> str:
    """Return the text for an output of an inlined step. The output is a string, and empty if the step is skipped."""
    # A plain reference to an inner step needs no condition: that step is skipped too, so its output is empty anyway.
    if step.get("if") is None or re.fullmatch(r"\$\{\{ *\(*steps\.[\w.-]+\)* *\}\}", text):
        return _as_string(text)
    if has_status_function(as_text(step.get("if"))):
        raise NotConvertedError("its outputs depend on whether an earlier step has failed: write its steps here")
    return f"${{{{ {_condition_of(step)} && {expression_for(_as_string(text))} || '' }}}}"


def _input_values(action: MapNode, step: MapNode) -> dict[str, str]:
    """Return the action's inputs by lowercase name: the values in the calling step's `with`, or else the defaults."""
    defaults = {key: as_mapping(one).get("default") for key, one in as_mapping(action.get("inputs")).entries.items()}
    values = defaults | as_mapping(step.get("with")).entries
    return {key.lower(): as_text(one) for key, one in values.items()}


def _refuse_changed_variables(step: MapNode, action_text: str) -> None:
    """Raise `NotConvertedError` if the calling `step` reads an `env.NAME` that the action writes to $GITHUB_ENV.

    GitHub evaluates the step's `env.NAME` once, before the action. After inlining, it would see the action's changes.
    """
    for variable in re.findall(r"\benv\.(\w+)", _searchable_text(step.without("env"))):
        if re.search(rf"\b{variable}(?:=|<<)", action_text) and "GITHUB_ENV" in action_text:  # NAME=… or NAME<<EOF
            raise NotConvertedError(f"the action changes {variable}, which this step reads: write its steps here")


def _check_calling_step(step: MapNode, inner: Sequence[MapNode], conversion: Conversion) -> None:
    """Check whether the keys of the calling `step` keep their meaning when they are copied to each `inner` step.

    A serious difference raises `NotConvertedError`. A minor one becomes a remark for the user (`conversion.change`).
    """
    may_fail = as_text(step.get("continue-on-error")) not in {"", "false"}
    if len(inner) > 1 and (may_fail or has_status_function(as_text(step.get("if")))):
        raise NotConvertedError("its steps would continue after one of them has failed: write them as one script")
    uses = shortened(as_text(step.get("uses")))
    if any(has_status_function(as_text(one.get("if"))) for one in inner):
        conversion.change(step, f"{uses}: its steps with always() or failure() also run if an earlier step has failed")
    if len(inner) > 1 and step.get("timeout-minutes"):
        conversion.change(step, f"{uses}: 'timeout-minutes' applies to each of its steps")


def _with_caller_keys(caller: MapNode, caller_name: str, step: MapNode, script_env: Mapping[str, str]) -> MapNode:
    """Give a step of a composite action the keys of the calling step. The step's own keys and variables win.

    `script_env` has further variables, which only a step with `run` gets.
    """
    if PROBLEM in step.entries:
        return step
    keys: dict[str, Any] = {"working-directory": "."} if step.get("run") else {}  # the job's `defaults` do not apply
    keys |= caller.without("name", "id", "uses", "with").entries | step.entries
    if own := as_text(step.get("id")):
        keys["id"] = f"{caller_name}-{own}"
    if caller.get("if") and step.get("if"):
        keys["if"] = " && ".join(_condition_of(one) for one in (caller, step))
    inherited_env: dict[str, Node | str] = {**as_mapping(caller.get("env")).entries}
    if step.get("run"):
        inherited_env.update(script_env)
    if inherited_env:
        keys["env"] = inherited_env | as_mapping(step.get("env")).entries
    return node_of(keys, caller)


# --- the outcomes of steps ---


def with_outcomes(job: MapNode, shell: str) -> MapNode:
    """Convert references to `steps.ID.outcome` and `steps.ID.conclusion` into references to an output of that step.

    The step's script is wrapped: it writes "failure" to the output `step_outcome` first, and "success" once it has
    passed. A step that wrote nothing counts as "skipped". `shell` is the job's default shell.
    """
    source = _searchable_text(job).lower()
    steps = list(as_items(job.get("steps")))
    values = dict[str, str]()
    for at, step in enumerate(steps):
        entries = getattr(step, "entries", {})  # a malformed step may not be a mapping
        keys = {key: one.text for key, one in entries.items() if isinstance(one, ScalarNode)}
        name = keys.get("id", "").lower()
        used_references = [one for one in _outcome_references(name, keys) if one in source]
        if used_references and _can_record_outcome(keys, shell):
            run = _recording_outcome(keys["run"], name)
            steps[at] = node_of({"name": name} | as_mapping(step).entries | {"run": run}, step)
            values |= dict.fromkeys(used_references, f"${{{{ steps.{name}.outputs.step_outcome || 'skipped' }}}}")
    if not values:
        return job
    job = replace(job, entries=job.entries | {"steps": ListNode(items=tuple(steps))})
    return as_mapping(substituted(job, values.get, at=None))


def _outcome_references(name: str, keys: Mapping[str, str]) -> list[str]:
    """Return the convertible references to the result of the step with the id `name`, whose scalar keys are `keys`."""
    if not name:
        return []
    # With `continue-on-error`, a step's conclusion can differ from its outcome, so only the outcome is converted.
    properties = ("outcome",) if "continue-on-error" in keys else ("outcome", "conclusion")
    return [f"steps.{name}.{one}" for one in properties]


def _can_record_outcome(keys: Mapping[str, str], default_shell: str) -> bool:
    """Return whether a step is a shell script without a timeout. After a timeout, its outputs might be lost."""
    is_shell_script = bool(keys.get("run")) and keys.get("shell", default_shell) != "python"
    return is_shell_script and "timeout-minutes" not in keys


def _recording_outcome(run: str, name: str) -> str:
    """Wrap the script of the step `name`, so that it writes its outcome to the output `step_outcome`."""
    path = f'"$PISTAGE_ENV/{output_variable_of(name, "step_outcome")}"'
    script = run.rstrip()
    return f"echo failure >{path}\n(\n{script}\n)\n[ $? = 0 ] || exit 1\necho success >{path}\n"


# --- rewriting references ---


def substituted(node: Node, resolve: ReferenceResolver, *, at: SourcePosition | None, key: str = "") -> Node:
    """Replace the references in all expressions below `node`.

    If `at` is given, all nodes move to its line, so that later messages about an action point to the calling step.

    An expression that is just one reference is replaced by the resolved text: `${{ inputs.os }}` becomes `linux`.
    Inside a larger expression, the text is written as an expression: `${{ inputs.os == 'x' }}` becomes
    `${{ 'linux' == 'x' }}`. `key` is the node's key in its mapping. The value of `if` is always an expression, even
    without `${{ }}`.
    """
    node = replace(node, line=at.line) if at else node
    if isinstance(node, MapNode):
        entries = {name: substituted(one, resolve, at=at, key=name) for name, one in node.entries.items()}
        keys = {name: replace(key_node, line=(at or key_node).line) for name, key_node in node.keys.items()}
        return replace(node, entries=entries, keys=keys)
    if isinstance(node, ListNode):
        return replace(node, items=tuple(substituted(one, resolve, at=at) for one in node.items))
    text = _substituted_condition(node.text, resolve) if key == "if" else _substituted_text(node.text, resolve)
    if len(text) > len(node.text) + _GROWTH_CHARS_MAX:
        raise NotConvertedError("a value is too long after its inputs are inserted")
    return node if text == node.text else replace(node, text=text, kind=ScalarKind.TEXT)


def _substituted_text(text: str, resolve: ReferenceResolver) -> str:
    """Replace the references in each `${{ }}` of a string. A lone reference is replaced together with its braces."""

    def replacement(expression: re.Match[str]) -> str:
        source = expression[1]
        lone_reference = _REFERENCE.fullmatch(source.strip())
        if lone_reference and (resolved := _resolve_match(lone_reference, resolve)) is not None:
            return resolved
        return "${{" + _substituted_source(source, resolve) + "}}"

    return EXPRESSIONS.sub(replacement, text)


def _substituted_condition(text: str, resolve: ReferenceResolver) -> str:
    """Replace the references in the value of an `if`, which stays an expression, with or without `${{ }}`."""
    if "${{" not in text:
        return _substituted_source(text, resolve)
    return EXPRESSIONS.sub(lambda expression: "${{" + _substituted_source(expression[1], resolve) + "}}", text)


def _substituted_source(source: str, resolve: ReferenceResolver) -> str:
    """Replace each reference in the source of an expression, which has no `${{ }}` around it."""

    def replacement(match: re.Match[str]) -> str:
        resolved = _resolve_match(match, resolve)
        return match[0] if resolved is None else expression_for(resolved)

    return _REFERENCE.sub(replacement, source)


def _resolve_match(match: re.Match[str], resolve: ReferenceResolver) -> str | None:
    """Return the text for a match of `_REFERENCE`, or None if the match is to stay as it is."""
    reference = match[1]
    if not reference:  # a string literal
        return None
    dotted = re.sub(r"\['([\w-]+)'\]", r".\1", reference)  # inputs['name'] becomes inputs.name
    return resolve(dotted.lower())


# --- building expressions and nodes ---


def expression_for(text: str) -> str:
    """Return a GitHub expression with the value of `text`, a string that may contain `${{ }}`.

    For example, `v${{ x }}` gives `format('v{0}', x )`.
    """
    parts = EXPRESSIONS.split(text)  # plain text at even positions, and expressions at odd ones
    if len(parts) == 3 and parts[0] == parts[2] == "":  # the text is exactly one expression
        source = parts[1].strip()
        return source if re.fullmatch(r"[\w.*-]+", source) else f"({source})"
    arguments = parts[1::2]
    if not arguments:
        return _string_literal(text)
    return f"format({_string_literal(_format_string(parts))},{','.join(arguments)})"


def node_of(value: Mapping[str, Any], at: SourcePosition) -> MapNode:
    """Build a mapping node from strings, lists, mappings and nodes."""

    def built(one: Any) -> Node:
        if isinstance(one, list):
            return ListNode(items=tuple(map(built, one)), line=at.line)
        if isinstance(one, str):
            return ScalarNode(text=one, line=at.line)
        return one if isinstance(one, Node) else node_of(one, at)

    keys = {key: ScalarNode(text=key, line=at.line) for key in value}
    return MapNode(entries={key: built(one) for key, one in value.items()}, keys=keys, line=at.line)


def _format_string(parts: Sequence[str]) -> str:
    """Join alternating texts and expressions for GitHub's `format`. For example, ["v", "x", "!"] gives "v{0}!"."""
    pieces = []
    for at, part in enumerate(parts):
        argument_number, is_expression = divmod(at, 2)
        if is_expression:
            pieces.append(f"{{{argument_number}}}")
        else:
            pieces.append(re.sub(r"[{}]", r"\g<0>\g<0>", part))  # literal braces are doubled
    return "".join(pieces)


def _string_literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _condition_of(step: MapNode) -> str:
    source = as_text(step.get("if"))
    return expression_for(source) if "${{" in source else f"({source.strip()})"


def _as_string(text: str) -> str:
    """Convert a value to a string, as GitHub does for the inputs and outputs of actions."""
    found = EXPRESSIONS.fullmatch(text)
    if not found or _IS_STRING.fullmatch(found[1].strip()):
        return text
    return f"${{{{ format('{{0}}',{found[1]}) }}}}"  # gives ${{ format('{0}', EXPRESSION) }}


def _searchable_text(node: MapNode) -> str:
    """Return all the content of `node` as one string, which is only good for searching."""
    return repr(text_values(node))
