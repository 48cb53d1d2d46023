"""Validation of the parameters passed to a run, or to an action in `with`, against the declared inputs.

A `Scope` holds the parameters that templates can read. Validation turns the scope `given`, as it was supplied, into the
scope `admitted`, with converted values and defaults. A file without `inputs` accepts any parameters.

An error (`InputFault`) is reported where the value was supplied. The value then counts as unknown, so that one mistake
causes only one diagnostic.

A string input without a list of options is "free text", even if it has a pattern, because the pattern may allow shell
code. The checks for script injection need to know which parameters hold such text.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.inputs import Input, InputFault, Inputs, chars_in, check_inputs
from pistage.core.definition.inputs.checking import WRONG
from pistage.core.definition.inputs.declaration import InputType
from pistage.core.definition.readers.runtime_expressions import FUEL_PER_CHAR, as_input
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.schedule_values import schedule_parameter
from pistage.core.definition.templates.scope import GIVEN_TO_RUN, Scope, ScopedParameter, ValueSupplier
from pistage.core.definition.templates.secret_values import FROM_SECRET, SecretText, with_stored_secrets
from pistage.core.definition.templates.taint import mark_tainted, texts_in
from pistage.core.definition.templates.template import has_template
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, value_of
from pistage.core.values.nodes import ListNode, MapNode, Node, Path, SourcePosition, is_null, shortened
from pistage.value import replace

_WITH_PATH = Path() / "with"
_SECRET_REFERENCE = f"{{{FROM_SECRET}: NAME}}"


def validate_run_inputs(inputs: Inputs | None, given: Scope, report: DocumentReport, renderer: Renderer) -> Scope:
    """Validate a run's parameters against the pipeline's declared inputs, and return the template scope with the
    converted values and the defaults.

    Lint has no parameters, so it records the required inputs as needed instead of reporting them as missing.
    """
    if inputs is None:
        return given
    if renderer.is_manual:  # some inputs are required only if a person starts the run
        inputs = inputs.for_manual_run()
    declared = inputs.entries

    def on_fault(fault: InputFault) -> None:
        name = str(fault.at[0]) if fault.at else ""  # `at` is the path to the invalid value
        near = declared[name].place if name in declared else inputs.place
        _report_fault(
            report, SourcePosition(line=near.line, column=near.column, path=_path_of(_WITH_PATH, fault)), fault
        )

    is_lint = not renderer.is_strict
    needed = [one for one in declared.values() if one.is_required] if is_lint else []
    renderer.needed.update(dict.fromkeys(one.name for one in needed))
    given = _with_sample_dates(needed, given, renderer)
    given = _with_scheduled_defaults(inputs, given, renderer)
    admitted = _validated_scope(
        inputs, given, renderer.fuel, on_fault, origin="default of the input", pending_inputs=needed
    )
    if renderer.keeps_parameters:  # the parameters will be stored as they were supplied
        why = ", but a schedule's parameters are stored where others can read them"
        _refuse_plain_secrets(
            inputs, given, on_fault, why, f"store it with pistage secret set NAME, and pass {_SECRET_REFERENCE}"
        )
    # The warnings about conditions use each input's list of options.
    options = {name: _text_options(one) for name, one in declared.items()}
    open_names = frozenset(name for name, one in declared.items() if _takes_any_text(one))
    return _with_hidden_secrets(inputs, replace(admitted, options=options, open_names=open_names))


def validate_action_inputs(
    inputs: Inputs | None,
    given: Scope,
    renderer: Renderer,
    report: DocumentReport,
    *,
    name: str,
    with_: Node | None,
    dep: Node,
) -> Scope:
    """Validate the parameters that a step passes to the action `name` against the action's declared inputs.

    Return the action's template scope, with the defaults added.

    `with_` is the calling step's `with` key, and `given` holds its rendered values.
    """
    if inputs is None:
        return given

    def on_fault(fault: InputFault) -> None:
        at = _node_of(with_, fault) if with_ is not None else dep
        # A step that is skipped may compute invalid values, since they are never used.
        is_tolerated = given.is_skipped and fault.code == WRONG and has_template(at)
        if not is_tolerated:
            _report_fault(report, at, fault)

    whose = f" of the action '{shortened(name, 40)}'"
    _refuse_plain_secrets(inputs, given, on_fault, f"{whose}, but anyone who can see a run could read this value")
    given = _with_scheduled_defaults(inputs, given, renderer)
    admitted = _validated_scope(
        inputs, given, renderer.fuel, on_fault, origin=f"default of the input{whose}", whose=whose
    )
    return _with_hidden_secrets(inputs, admitted)


def check_scheduled(inputs: Inputs | None, node: Node | None, report: DocumentReport, renderer: Renderer) -> None:
    """Validate the parameters in each schedule's `with` key against the pipeline's declared inputs.

    A missing input is not an error, because it can still be supplied when the schedule is set.
    """
    if inputs is None:
        return
    for item in node.items if isinstance(node, ListNode) else (node,):
        with_ = item.get("with") if isinstance(item, MapNode) else None
        if not isinstance(with_, MapNode):
            continue

        def on_fault(fault: InputFault, with_: MapNode = with_) -> None:  # the default binds this iteration's `with_`
            _report_fault(report, _node_of(with_, fault), fault)

        written = {name: value for name, value in with_.entries.items() if not is_null(value)}
        values = {name: with_stored_secrets(value_of(value)) for name, value in written.items()}
        given = Scope({name: ScopedParameter(value, "with of the schedule") for name, value in values.items()})
        _refuse_plain_secrets(inputs, given, on_fault, ", but anyone who can see the pipeline could read this value")
        known = {name: value for name, value in values.items() if not isinstance(value, SecretText)}
        pending = {*inputs.entries, *values}  # all names, so that none counts as missing
        _valid_values(inputs, known, pending, renderer.fuel, on_fault)


def with_text_inputs(inputs: Inputs | None, admitted: Scope, *, is_manual: bool) -> Scope:
    """Return the parameters `admitted` of a repository's pipeline file, with free-text inputs marked as untrusted.

    Inputs are marked only if the file allows manual runs (`is_manual`). Every free-text input is then marked, whether
    or not this run supplied a value. Unsafe use of an input is therefore reported on the first push, instead of on the
    first manual run. The result also records whether this run did supply free text.

    The mark is an entry's `input_text`, the name of the free-text input that its value comes from.
    """
    declared = {} if inputs is None else inputs.entries
    names = frozenset(name for name, one in declared.items() if is_manual and one.domain.is_free_text)
    entries = {name: replace(one, input_text=name) if name in names else one for name, one in admitted.entries.items()}
    return replace(admitted, entries=entries, text_inputs=names, has_given_text=bool(_given_texts(inputs, admitted)))


def with_assumed_texts(inputs: Inputs | None, admitted: Scope, renderer: Renderer, *, is_of_repository: bool) -> Scope:
    """Note whether the file has free-text inputs. With `renderer.assumes_text`, give each an unknown, untrusted value.

    Lint can then find the errors that would otherwise appear only when somebody starts a run with such a value.
    """
    declared = {} if inputs is None else inputs.entries
    names = [name for name, one in declared.items() if one.domain.is_free_text]
    renderer.takes_text = bool(names)
    if not renderer.assumes_text:
        return admitted
    entries = dict(admitted.entries)
    for name in names:
        # "x" stands for any non-empty text.
        entry = ScopedParameter("x", GIVEN_TO_RUN, is_unknown=True, input_text=name if is_of_repository else "")
        entries[name] = mark_tainted(name, entry, ValueSupplier.STRANGER) if name in admitted.open_names else entry
    return replace(admitted, entries=entries, has_given_text=is_of_repository)


def reject_env_injection(inputs: Inputs | None, admitted: Scope, report: DocumentReport) -> None:
    """Reject free-text inputs that could inject variables into $GITHUB_ENV in a run with `compat: github`.

    Scripts write NAME=$TEXT to that file, so an extra line could set any variable. Backslashes are rejected too,
    because `echo` in some shells turns escape sequences into line breaks.
    """
    for name, value in _given_texts(inputs, admitted).items():
        if any("\n" in text or "\\" in text for text in texts_in(value)):
            message = (
                f"the input '{shortened(name)}' has a line break or a backslash, which could inject into $GITHUB_ENV"
            )
            hint = "pass one line without backslashes, because the pipeline has compat: github"
            report.error(SourcePosition(path=_WITH_PATH / name), "free-text", message, hint)


# --- validation ---


def _validated_scope(
    inputs: Inputs,
    given: Scope,
    fuel: Fuel,
    on_fault: Callable[[InputFault], None],
    *,
    origin: str,
    whose: str = "",
    pending_inputs: Sequence[Input] = (),
) -> Scope:
    """Validate `given`, and return a scope with the converted values and the defaults.

    A runtime expression is wrapped so that it is validated during the run. An invalid or missing value becomes unknown.
    `pending_inputs` are required, but do not count as missing yet.

    `origin` describes where a default comes from. `whose` is a phrase for messages, such as " of the action 'Deploy'".
    """
    # Only the values that are `known` now can be validated. The others are `pending`, and do not count as missing.
    without_value = {
        name for name, entry in given.entries.items() if _is_known_only_later(entry.value) or entry.is_unknown
    }
    pending = without_value | {one.name for one in pending_inputs}
    known = {name: entry.value for name, entry in given.entries.items() if name not in without_value}
    values = _valid_values(inputs, known, pending, fuel, on_fault, whose=whose)
    entries: dict[str, ScopedParameter] = {}
    for name, declared in inputs.entries.items():
        supplied = given.entries.get(name)
        if name in values:  # a valid value, or the default
            entry = replace(supplied, value=values[name]) if supplied else ScopedParameter(values[name], origin)
            entry = _with_narrowed_taint(entry, declared)
        elif supplied is None:
            if not declared.is_required and inputs.is_sound:  # "sound" means that the declarations have no errors
                continue  # an optional input without a default has no entry
            # The value is missing or its declaration may be broken. An unknown value prevents follow-up errors.
            entry = ScopedParameter("", origin, is_unknown=True)
        else:
            entry = _unvalidated_entry(name, supplied, declared, whose)
        entries[name] = entry if declared.domain.is_free_text else replace(entry, input_text="")
    return replace(given, entries=entries, declared=frozenset(inputs.entries))


def _valid_values(
    inputs: Inputs,
    known: Mapping[str, Value],
    pending: set[str],
    fuel: Fuel,
    on_fault: Callable[[InputFault], None],
    *,
    whose: str = "",
) -> Mapping[str, Value]:
    """Validate the input values in `known`, and return the valid ones plus the defaults of omitted inputs.

    `pending` names the inputs whose values may arrive later, which do not count as missing. Each error is passed to the
    callback `on_fault`.
    """
    if not inputs.is_sound:
        return {}
    try:
        fuel.burn(FUEL_PER_CHAR * min(_chars_to_match(inputs, known), limits.INPUTS_BYTES_MAX))
    except TemplateError:  # the fuel is used up: report that, and validate none of the values
        message = "matching these values against the patterns of inputs would take too long"
        on_fault(InputFault((), "inputs-too-large", message, "use shorter or fewer strings"))
        pending = pending | known.keys()
        known = {}
    checked = check_inputs(inputs, known, pending=pending, whose=whose)
    for fault in checked.faults:
        on_fault(fault)
    return checked.values


def _chars_to_match(inputs: Inputs, given: Mapping[str, Value]) -> int:
    """Return the total length of the supplied input values that must match a regular expression.

    The length is a measure of how much work validating the inputs will take.
    """
    matched = [name for name, one in inputs.entries.items() if one.domain.is_matched and name in given]
    return sum(chars_in(given[name]) for name in matched)


def _is_known_only_later(value: Value) -> bool:
    """Return whether a value is computed during the run, or is only the name of a stored secret."""
    return isinstance(value, RuntimeString) or (isinstance(value, SecretText) and not value.is_value)


def _unvalidated_entry(name: str, entry: ScopedParameter, declared: Input, whose: str) -> ScopedParameter:
    """Return the scope's entry for a supplied value that has not passed validation, or cannot be validated yet."""
    if isinstance(entry.value, RuntimeString):
        label = f"the input '{shortened(name)}'{whose}"
        declaration_json = declared.declared  # the value is checked against it during the run
        return replace(entry, value=as_input(entry.value, label, declaration_json))
    if _is_known_only_later(entry.value):  # the name of a stored secret
        return entry
    return replace(entry, is_unknown=True)


def _text_options(declared: Input) -> tuple[str, ...]:
    return tuple(option for option in declared.domain.options if isinstance(option, str))


# --- dates ---


def _with_sample_dates(needed: list[Input], given: Scope, renderer: Renderer) -> Scope:
    """In lint, give a sample value to each of the required inputs in `needed` that is a date and has no value.

    Lint's first pass has no `renderer.time`. Setting `is_dated` makes it repeat the check with a sample date.
    """
    missing = (one for one in needed if one.name not in given.entries)
    dates = [one.name for one in missing if one.domain.type is InputType.DATE]
    if not dates:
        return given
    renderer.is_dated = True
    if renderer.time is None:
        return given
    return given.with_entries(dict.fromkeys(dates, schedule_parameter(renderer.time, "date")))


def _with_scheduled_defaults(inputs: Inputs, given: Scope, renderer: Renderer) -> Scope:
    """Return `given` with defaults added for omitted inputs whose default reads the run's scheduled date.

    An example of such a default is `{{ .schedule.date }}`, for which the input's `of_schedule` is "date". The added
    values are validated later, like supplied values.
    """
    dated = [one for one in inputs.entries.values() if one.of_schedule and one.name not in given.entries]
    return given.with_entries(
        {
            one.name: schedule_parameter(
                renderer.time, one.of_schedule, days=one.days_added, is_date=one.domain.type is InputType.DATE
            )
            for one in dated
        }
    )


# --- secrets ---


def _refuse_plain_secrets(
    inputs: Inputs,
    given: Scope,
    on_fault: Callable[[InputFault], None],
    why: str,
    hint: str = f"write {_SECRET_REFERENCE} for a stored secret, or take it from a secret input",
) -> None:
    """Report an error for each secret input whose value was supplied as plain text instead of as a secret.

    Other users could read such a value. Each error is passed to the callback `on_fault`, with `why` appended to its
    message.
    """
    for name, one in inputs.entries.items():
        entry = given.entries.get(name)
        if not one.is_secret or entry is None or entry.is_unknown:
            continue
        if not isinstance(entry.value, SecretText):
            message = f"the input '{shortened(name)}' is secret{why}"
            on_fault(InputFault((name,), "secret-value", message, hint))


def _with_hidden_secrets(inputs: Inputs, admitted: Scope) -> Scope:
    """Return the template scope with the values of secret inputs wrapped as SecretText, so that they are never written
    to the plan.
    """
    secret = frozenset(name for name, one in inputs.entries.items() if one.is_secret)
    if not secret:
        return admitted
    entries = dict(admitted.entries)
    for name, entry in admitted.entries.items():
        is_hidden_or_late = isinstance(entry.value, SecretText | RuntimeString)
        if name in secret and isinstance(entry.value, str) and not is_hidden_or_late:
            entries[name] = replace(entry, value=SecretText(entry.value))
    return replace(admitted, entries=entries, secret=secret)


# --- untrusted text ---


def _given_texts(inputs: Inputs | None, admitted: Scope) -> dict[str, Value]:
    """Return the values that the user entered for free-text inputs when starting the run, by input name.

    A value equal to the input's default is omitted, since the author of the pipeline file chose that value.
    """
    defaults = {} if inputs is None else {name: one.default for name, one in inputs.entries.items()}
    free_texts = {name: one.value for name, one in admitted.entries.items() if one.input_text}
    return {name: value for name, value in free_texts.items() if value != defaults.get(name)}


def _takes_any_text(declared: Input) -> bool:
    """Return whether an input, or each item of a list input, is free text that has no pattern and is not secret."""
    domain = declared.domain.items or declared.domain
    return domain.is_free_text and domain.pattern is None and not declared.is_secret


def _with_narrowed_taint(entry: ScopedParameter, declared: Input) -> ScopedParameter:
    """Update `entry.foreign`, which lists the untrusted parts of a value, now that the value has passed validation.

    The default, or one of the declared options, was written by the pipeline's author, so it is trusted. A value that
    had to match a pattern or a type remains untrusted, but is marked as restricted.
    """
    domain = declared.domain.items or declared.domain  # for a list, that of its items
    is_chosen_by_author = entry.value == declared.default or domain.options
    if is_chosen_by_author:
        return replace(entry, foreign=())
    if not isinstance(entry.value, str):  # a string such as "x, y" may have become a list, without its separators
        items = tuple(texts_in(entry.value))
        entry = replace(entry, foreign=tuple(replace(text, items=items, has_syntax=True) for text in entry.foreign))
    if _takes_any_text(declared):
        return entry
    return replace(entry, foreign=tuple(replace(text, is_restricted=True) for text in entry.foreign))


# --- reporting errors ---


def _report_fault(report: DocumentReport, at: SourcePosition, fault: InputFault) -> None:
    if fault.is_of_type:  # lets the planner tell a value of the wrong type from other errors
        report.lint_report.mistyped.add((report.action, str(at.path)))
    report.error(at, fault.code, fault.message, fault.hint)


def _path_of(path: Path, fault: InputFault) -> Path:
    for part in fault.at:
        path /= part
    return path


def _node_of(node: Node, fault: InputFault) -> Node:
    """Return the YAML node at which to report an input error: the node closest to the invalid value or, for an
    undeclared input, its key.
    """
    for part in fault.at:
        if isinstance(node, MapNode) and isinstance(part, str) and part in node.entries:
            if fault.code == "unknown-input":
                return node.keys[part]
            node = node.entries[part]
        elif isinstance(node, ListNode) and isinstance(part, int) and part < len(node.items):
            node = node.items[part]
        else:
            break
    return node
