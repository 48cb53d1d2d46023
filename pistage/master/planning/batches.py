"""Batch submission: plans many runs of one pipeline file in one request. Runs with equal parameters share a plan."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from pistage import wire
from pistage.api_types.requests.runs import BatchBody
from pistage.core import limits
from pistage.core.definition import Finding, PlanningResult
from pistage.core.definition.inputs import FAULT_CODES
from pistage.core.definition.templates.parameter_checks import given_value
from pistage.core.definition.templates.values import TemplateError
from pistage.core.plans.plan import Plan
from pistage.core.plans.variants import and_variants
from pistage.core.sparse import to_sparse
from pistage.core.values.json_writer import dumps
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.errors import Code, PistageError
from pistage.master.web.bodies import problem_of, unreadable
from pistage.validation import InvalidValueError
from pistage.value import Frozen, Hidden

_EXPECTED = 'send {"action": name or "definition": text, "runs": [{"with": {…}}, …]}'
_RUN_BYTES = 64  # Raft entry bytes per run, for its id and its plan number
# A plan in a Raft entry omits the keys that have their default values, but the database stores them. This is the
# estimated size of those keys for one step. It is a constant, so that adding a pipeline key does not reduce the number
# of runs that fit into a batch.
_STEP_ROW_BYTES: Final = 150
#: Diagnostics that concern a run's input rather than the pipeline file, mapped to the field of the request.
_INPUT_FINDINGS: Final[Mapping[str, str]] = {
    "missing-parameter": ".with",
    "unused-parameter": ".with",
    "shell-syntax": ".with",
    "unknown-start": ".start_node",
}


class RunInput(Frozen, kw_only=False):
    """The parameters and start node of one run in a batch."""

    parameters: dict[str, Any]
    start_node: str | None


class BatchRequest(Frozen, kw_only=False):
    """A parsed batch submission: the text of a pipeline file or the name of an action, and the input of each run."""

    text: str
    action: str | None
    runs: tuple[RunInput, ...]


class Batch(Frozen, kw_only=False):
    """The plans for many runs of one pipeline file that were submitted in a single request.

    Runs with equal inputs share a plan. `plan_of` holds, for each run, the index of its plan in `plans`. `source` is
    the text of the pipeline file.
    """

    plans: tuple[Plan, ...]
    plan_of: tuple[int, ...]
    source: str
    findings: tuple[Finding, ...]
    secrets: Hidden[Mapping[str, str]]


def parse_batch(body: bytes) -> BatchRequest:
    """Parse the body of a batch submission.

    Raises PistageError `invalid` with the path of the wrong field, such as `runs[3].with`.
    """
    try:
        sent = BatchBody.model_validate(loads(body, depth_max=limits.REQUEST_DEPTH_MAX))
    except UnreadableError as error:
        raise unreadable(error, _EXPECTED.removeprefix("send ")) from None
    except InvalidValueError as error:
        raise PistageError(Code.INVALID, problem_of(error), hint=_EXPECTED) from None
    sent.refuse_unless_one(hint=_EXPECTED)
    runs = tuple(RunInput(run.parameters, run.start_node) for run in sent.runs)
    return BatchRequest(sent.definition or "", sent.action, runs)


def plan_batch(source: str, runs: Sequence[RunInput], plan: Callable[..., PlanningResult]) -> Batch:
    """Plan many runs of one pipeline file. Runs with identical inputs share a plan.

    The callback `plan` builds one plan from the keyword arguments `parameters` and `start_node`.

    Raises PistageError `invalid`, which names the first invalid run, or `too_large`, which names the exceeded limit.
    """
    builder = _BatchBuilder(source)
    planned: dict[str, int] = {}  # the index of a plan, by the JSON of its input
    plan_of = []
    for number, run in enumerate(runs):
        # Keys are not sorted, because a template that prints a mapping shows their order.
        input_json = dumps([run.parameters, run.start_node])
        if input_json not in planned:
            builder.refuse_unless_plannable(len(planned) + 1)
            planned[input_json] = builder.add(_plan(plan, number, run))
        builder.count(planned[input_json])
        plan_of.append(planned[input_json])
    return Batch(tuple(builder.plans), tuple(plan_of), source, tuple(builder.findings), builder.secrets)


def _plan(plan: Callable[..., PlanningResult], number: int, run: RunInput) -> PlanningResult:
    for name, value in run.parameters.items():
        try:
            given_value(value)  # only called to validate the value
        except TemplateError as error:
            raise PistageError(Code.INVALID, f"runs[{number}].with.{name}: it {error.message}") from None
    try:
        return plan(parameters=run.parameters, start_node=run.start_node)
    except PistageError as error:
        where = f"runs[{number}]{_field_at_fault(error)}"
        details = error.details | {"run": number}
        raise PistageError(error.code, f"{where}: {error.message}", hint=error.hint, details=details) from None


def _field_at_fault(error: PistageError) -> str:
    """Return the field of the run that the first error diagnostic concerns, such as ".with".

    Return "" if there is no such diagnostic, or if it concerns the pipeline file.
    """
    findings = error.details.get("findings")
    if not isinstance(findings, list):
        return ""
    first = next((finding for finding in findings if finding["severity"] == "error"), None)
    if first is None:
        return ""
    if first["code"] in _INPUT_FINDINGS:
        return _INPUT_FINDINGS[first["code"]]
    return ".with" if _is_of_run_input(first) else ""


def _is_of_run_input(finding: Mapping[str, Any]) -> bool:
    """Return whether a diagnostic concerns the parameters of a run, rather than the pipeline file.

    Diagnostics about step inputs use the same codes, so the diagnostic's path is checked too.
    """
    return finding["code"] in FAULT_CODES and str(finding["path"]).startswith("with")


class _BatchBuilder:
    """Collects the distinct plans of a batch, and enforces the size limits of a single Raft log entry."""

    def __init__(self, source: str) -> None:
        self.plans: list[Plan] = []
        self.findings: dict[Finding, None] = {}
        self.secrets: dict[str, str] = {}
        self._source_bytes = len(source.encode())
        self._sizes: list[int] = []  # the size of each plan in the database
        self._entry_bytes = self._source_bytes  # the Raft entry holds the file and each distinct plan only once
        self._rows_bytes = 0  # the database is counted as holding the file and a plan for every run
        self._tasks = 0

    def add(self, planned: PlanningResult) -> int:
        """Add a plan to the batch of runs being built, along with its diagnostics and secrets.

        Return its index in `plans`.
        """
        plan = planned.plan
        findings = planned.findings
        self.secrets |= planned.secrets
        findings_left = limits.FINDINGS_MAX - len(self.findings)
        self.findings |= dict.fromkeys(findings[:findings_left])
        size = len(wire.pack_value(to_sparse(plan)))
        self.plans.append(plan)
        steps = sum(1 for task in and_variants(plan.tasks) for _ in task.steps())
        self._sizes.append(size + steps * _STEP_ROW_BYTES)
        self._entry_bytes += size
        return len(self.plans) - 1

    def count(self, index: int) -> None:
        """Add the size of one more run to the batch's totals. `index` identifies the plan that the run uses.

        Raises PistageError `too_large` if the batch then exceeds a limit.
        """
        self._entry_bytes += _RUN_BYTES
        self._rows_bytes += self._sizes[index] + self._source_bytes
        self._tasks += len(self.plans[index].tasks)
        _refuse_over(self._entry_bytes, limits.ENTRY_BYTES_MAX, "of distinct plans")
        _refuse_over(self._rows_bytes, limits.BATCH_ROWS_BYTES_MAX, "of plans and pipeline files")
        if self._tasks > limits.BATCH_TASKS_MAX:
            raise _too_large(f"the runs have more than {limits.BATCH_TASKS_MAX:,} tasks together")

    def refuse_unless_plannable(self, times: int) -> None:
        """Raise PistageError `too_large` if planning the pipeline file `times` times would be too much work.

        The work is estimated as the size of the file multiplied by `times`.
        """
        _refuse_over(times * self._source_bytes, limits.BATCH_TEXT_BYTES_MAX, "of pipeline text to plan")


def _refuse_over(size: int, most: int, what: str) -> None:
    if size > most:
        raise _too_large(f"the runs need more than {most // limits.MIB} MiB {what}")


def _too_large(message: str) -> PistageError:
    return PistageError(Code.TOO_LARGE, message, hint="submit fewer runs at a time")
