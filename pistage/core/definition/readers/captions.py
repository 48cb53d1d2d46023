"""Reader for `title`.

The title and the supplied parameters form a run's caption, which distinguishes it in lists of runs.
"""

from __future__ import annotations

from collections.abc import Iterable

from pistage.core.definition.document.fields import scalar_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.rendering import Renderer, SpecialValues
from pistage.core.definition.templates.scope import GIVEN_TO_RUN, Scope
from pistage.core.definition.templates.secret_values import FROM_SECRET
from pistage.core.definition.templates.values import Fuel, TemplateError, Value, text_of
from pistage.core.plans.captions import Caption, caption_of
from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.plan import Task
from pistage.core.plans.secrets import SECRET_GIVEN
from pistage.core.values.nodes import Node, ScalarNode
from pistage.core.values.structures import INSIDE


def caption_field(report: DocumentReport, title: Node | None, scope: Scope, renderer: Renderer) -> Caption | None:
    """Build the caption that identifies a run in lists, from the rendered `title` and the run's non-secret parameters.

    A title that contains a secret is rejected.
    """
    with report.errors_as_slips() as lenient:  # a stored file may use `title` for a note
        rendered = (
            renderer.scalar(title, scope, lenient, SpecialValues.TEXT) if isinstance(title, ScalarNode) else title
        )
        text = scalar_field(lenient, rendered, "title") or ""
    hidden = scope.secret_names_in(scope.entries)
    given = {
        name: _text(entry.value)
        for name, entry in scope.entries.items()
        if entry.origin == GIVEN_TO_RUN and name not in hidden
    }
    return caption_of(text, given)


def supplied_parameters(tasks: Iterable[Task]) -> dict[str, object]:
    """Reconstruct the parameters with which a run was started, from the copies that its planned steps hold.

    A secret parameter is included only if it refers to a stored secret, and then as `{from_secret: NAME}`.
    """
    given: dict[str, object] = {}
    for step in (step for task in tasks for step in task.steps()):
        secret_by_variable = {secret.variable: secret.name for secret in step.secrets}
        omitted = _variables_to_omit(secret_by_variable)
        for one in step.parameters:
            variable = variable_of(one.name)
            if one.origin != GIVEN_TO_RUN or variable in omitted:
                continue
            secret_name = secret_by_variable.get(variable)
            given[one.name] = one.value if secret_name is None else {FROM_SECRET: secret_name}
    return given


def _variables_to_omit(secret_by_variable: dict[str, str]) -> set[str]:
    """Return the variables of the secret parameters that cannot be written as `{from_secret: NAME}`."""
    omitted = set()
    for variable, secret_name in secret_by_variable.items():
        if secret_name.startswith(SECRET_GIVEN):  # the value came with the run, and is not a stored secret
            omitted.add(variable)
        if INSIDE in variable:  # the secret is inside a list or a mapping, and its variable is `VARIABLE/path`
            outer_variable, _, _ = variable.partition(INSIDE)
            omitted.add(outer_variable)
    return omitted


def _text(value: Value) -> str:
    try:
        return text_of(value, Fuel())
    except TemplateError:  # too large to pass to a step, but possibly no step needs it
        return "…"
