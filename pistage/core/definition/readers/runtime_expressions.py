"""Evaluation of runtime expressions, which are templates that read task outputs or matrix values during the run.

Their results get the same checks and conversions as values known during planning.

The planner records each required conversion as an extra parameter of the expression (in `given`), under a name that no
template can refer to. Masters of earlier releases ignore these parameters and use the value unconverted.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from pistage.core.definition.inputs import InputDomain, InputType, chars_in, convert_input_value
from pistage.core.definition.readers.outputs import input_of
from pistage.core.definition.templates.denials import DENIAL_HINT, problem_of_denial, problem_of_denial_in_text
from pistage.core.definition.templates.runtime_expressions import NEEDS, RuntimeString
from pistage.core.definition.templates.template import Template, parse_template, render, value_of_expression
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, is_truthy, setting_of, text_of
from pistage.core.plans.plan import When
from pistage.core.plans.runtime_expressions import LateText, Output
from pistage.core.values.json_writer import dumps
from pistage.core.values.parameters import loads
from pistage.core.values.structures import with_leaves
from pistage.value import Mutable, field, replace

_INPUT: Final = "$input"
_SETTING: Final = "$setting"
_WHEN: Final = "$when"
_BOOLEAN: Final = "$boolean"
FUEL_PER_CHAR: Final = 32  # cost of pattern matching: most patterns run at 100 MB/s, the worst at 100 KB/s


def as_input(text: RuntimeString, label: str, declared: str) -> RuntimeString:
    """Mark a template as the value of an input, so that its result is type-checked during the run.

    This is for templates that cannot be evaluated earlier, such as those that read another task's output. The result is
    validated and converted according to `declared`, the input's declaration as JSON.
    """
    return _marked(text, _INPUT, [label, declared])


def as_setting(text: RuntimeString) -> RuntimeString:
    """Mark a template that is evaluated during the run as the value of a plugin setting.

    Its result is then formatted by `setting_of`, which for example joins a list with commas.
    """
    return _marked(text, _SETTING, True)


def as_when(text: RuntimeString) -> RuntimeString:
    """Mark a template that is evaluated during the run as a `when` condition.

    The evaluation of a marked template fails if the result is `failure` or `always`. Those `when` keywords must be
    known before the run starts.
    """
    return _marked(text, _WHEN, True)


def as_boolean(text: RuntimeString) -> RuntimeString:
    """Mark a condition that is evaluated during the run, so that its result is true or false, whatever its type."""
    return _marked(text, _BOOLEAN, True)


def _marked(text: RuntimeString, name: str, note: Value) -> RuntimeString:
    """Return a copy of `text` whose parameters (`given`, a JSON object) also have `name`."""
    return RuntimeString(replace(text.late, given=dumps({**loads(text.late.given), name: note})))


class RuntimeEvaluator(Mutable, kw_only=False):
    """Evaluates the runtime expressions of one task.

    `values` holds the runtime values that templates can read, such as `.needs`. All templates share one budget
    (`fuel`), which limits their time and memory.
    """

    values: Mapping[str, Value]
    fuel: Fuel = field(default_factory=Fuel)
    _templates: dict[str, Template] = field(default_factory=dict)
    _domains: dict[str, InputDomain] = field(default_factory=dict)

    def text(self, late: LateText) -> str:
        """Evaluate a template that was deferred until the run, and return the result as a string.

        Raise TemplateError if it refers to a missing value.
        """
        return text_of(self.value(late), self.fuel)

    def value(self, late: LateText) -> Value:
        """Evaluate a template that had to wait for the run, for example because it reads another task's outputs.

        A template that is a single expression keeps that expression's type, such as a number or a list.
        """
        given: dict[str, Any] = loads(late.given)  # the parameters that were known during planning
        inner = {name: self.value(one) for name, one in late.late.items()}  # the nested runtime expressions
        if late.is_structure:  # the "template" is a JSON list or mapping, with nested expressions among its values
            value: Value = with_leaves(loads(late.template), inner)
        else:
            names = {**self._values_in(late.call), **given, **inner}
            value = self._rendered(late.template, names)
            segments = self._templates[late.template].segments
            if late.refuses_denials and (problem := problem_of_denial(segments, names, value)):
                raise TemplateError(f"{problem}; {DENIAL_HINT}")
            if late.refuses_denials_in_text and (problem := problem_of_denial_in_text(segments, names)):
                raise TemplateError(f"{problem}; {DENIAL_HINT}")
        return self._converted(value, given)

    def _converted(self, value: Value, given: Mapping[str, Any]) -> Value:
        """Apply the checks and conversions that `as_input`, `as_when` and the like have recorded in `given`."""
        if _INPUT in given:
            label, declared = given[_INPUT]
            value = self._as_input_value(value, label, declared)
        if _WHEN in given and isinstance(value, str) and value.strip() in {When.FAILURE, When.ALWAYS}:
            raise TemplateError(f"'when: {value.strip()}' has to be known before the run starts")
        if _BOOLEAN in given:
            return is_truthy(value)
        return setting_of(value, self.fuel) if _SETTING in given else value

    def _values_in(self, call: str | None) -> Mapping[str, Value]:
        """Return `values` with the tasks in `.needs` named as in the pipeline of `call`.

        For example, a template in the pipeline of the call `ci` reads the run's task `ci/test` as `.needs.test`.
        """
        needs = self.values.get(NEEDS) if call else None
        if not call or not isinstance(needs, Mapping):
            return self.values
        prefix = f"{call}/"
        own = {name.removeprefix(prefix): one for name, one in needs.items() if name.startswith(prefix)}
        return {**self.values, NEEDS: own}

    def _rendered(self, source: str, names: Mapping[str, Value]) -> Value:
        if source not in self._templates:
            self._templates[source] = parse_template(source, self.fuel)
        template = self._templates[source]
        if template.expression is None:
            return render(template, names, self.fuel)
        return value_of_expression(template.expression, names, self.fuel)

    def _as_input_value(self, value: Value, label: str, declared: str) -> Value:
        """Convert `value` to the type of the input declaration `declared`. Raise TemplateError if it is invalid."""
        if declared not in self._domains:
            self._domains[declared] = input_of(Output(name="value", declared=declared)).domain
        domain = self._domains[declared]
        if domain.type is InputType.STRING:
            value = text_of(value, self.fuel)  # a list, such as a task's matrix jobs, is passed as JSON
        self.fuel.burn(FUEL_PER_CHAR * chars_in(value) if domain.is_matched else 0)
        converted, faults = convert_input_value(domain, value, label)
        if faults:
            raise TemplateError("; ".join(fault.message for fault in faults[:3]), code=faults[0].code)
        return converted
