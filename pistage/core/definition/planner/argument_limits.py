"""Refuses steps whose arguments or variables are longer than the kernel accepts for a process."""

from __future__ import annotations

import re

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.environment import bytes_of, omitted_parameters, oversized_arguments, variable_of
from pistage.core.plans.plan import Parameter, Step
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.value import Mutable, field

_HINT = "keep it in a file"


class Arguments(Mutable, kw_only=False):
    """Checks the steps of a plan. Parameters that steps share are measured once."""

    _measured: dict[int, tuple[tuple[Parameter, ...], int]] = field(default_factory=dict)

    def check(self, step: Step, report: DocumentReport, at: SourcePosition) -> None:
        """Report what is too long in `step`. A parameter only counts if the step reads its variable."""
        texts = (*step.env.values(), *(step.entrypoint or ()), *(step.command or ()), step.script or "")
        if self._bytes_in(step.parameters) + sum(map(bytes_of, texts)) <= limits.WORD_BYTES_MAX or step.skip_reason:
            return
        for excess in oversized_arguments(step):
            report.error(at, "argument-too-long", excess, _HINT)
        texts = (*texts, *step.reentry, *step.failed, step.program.text if step.program else "")
        for parameter in omitted_parameters(step):
            variable = variable_of(parameter.name)
            if any(re.search(rf"{variable}(?![A-Za-z0-9_])", text) for text in texts if variable in text):
                name, size = shortened(parameter.name, 40), bytes_of(parameter.value)
                report.error(
                    at,
                    "argument-too-long",
                    f"the parameter '{name}' has {size} bytes: too long for {variable}, which the step reads",
                    f"{_HINT}, or put {{{{ .{name} | q }}}} into 'run'",
                )

    def _bytes_in(self, parameters: tuple[Parameter, ...]) -> int:
        known = self._measured.get(id(parameters))
        if known is None:
            known = self._measured[id(parameters)] = parameters, sum(bytes_of(each.value) for each in parameters)
        return known[1]
