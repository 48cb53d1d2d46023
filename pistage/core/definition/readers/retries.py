"""Reader for `retry`: how often a task is retried, after which failures, with what backoff and how much memory."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, count_field, duration_field, map_field, measure_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.units import bytes_of
from pistage.core.plans.plan import RETRIED_DEFAULT, Backoff, Context, FailureClass, MemoryGrowth, Retry
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, SourcePosition, shortened
from pistage.value import Frozen

RETRIED_WORDS = {
    "failure": FailureClass.FAILURE,
    "oom": FailureClass.OOM,
    "lost": FailureClass.LOST,
    "pull": FailureClass.PULL,
    "timeout": FailureClass.TIMEOUT,
}
_GROWTH_DEFAULT = 2.0
#: The default for files triggered by repository events, where retrying a failure would hide flaky tests.
WITHOUT_FAILURES: Final = Retry(
    limits={kind: most for kind, most in Retry().limits.items() if kind not in RETRIED_DEFAULT}
)

_FACTOR: Final = schemas.number(limits.RETRY_MEMORY_FACTOR_MAX) | {"exclusiveMinimum": 1}
_RETRIED: Final = schemas.choice(RETRIED_WORDS)
BACKOFF: Final = level_of(
    "retry.backoff",
    KeySpec("initial", "The first delay.", schemas.duration(), default="1s", example="5s"),
    KeySpec("factor", "The factor by which each delay grows.", schemas.number(10, 1), default=2, example=3),
    KeySpec(
        "max",
        "The longest delay. Its default grows to `initial`, or to 60 times `initial` if `factor` is also set.",
        schemas.duration(),
        default="1m",
        example="5m",
    ),
    KeySpec("jitter", "The random variation of delays, from 0 to 1.", schemas.number(1), default=0.1, example=0.5),
)
MEMORY: Final = level_of(
    "retry.memory",
    KeySpec("factor", "The factor by which the next attempt's memory limit grows.", _FACTOR, default=2, example=1.5),
    KeySpec("max", "The highest memory limit.", schemas.size(), default_text="unlimited", example="8Gi"),
)
RETRY: Final = level_of(
    "retry",
    KeySpec("limit", "The number of retries.", schemas.count(limits.RETRY_MAX), default=1, example=3),
    KeySpec(
        "backoff",
        "The delays between attempts.",
        schemas.mapping(BACKOFF),
        default_text="1 s, doubled each time up to 1 minute",
        example={"initial": "5s"},
    ),
    KeySpec(
        "on",
        "The failures that are retried.",
        schemas.any_of(_RETRIED, schemas.list_of(_RETRIED)),
        default_text="`failure` and `oom`; `lost` and `pull` keep their default retries",
        example=["failure", "lost"],
    ),
    KeySpec(
        "memory",
        "More memory after an attempt that ran out of it.",
        schemas.any_of(_FACTOR, schemas.mapping(MEMORY)),
        example=2,
    ),
)


class RetrySetting(Frozen, kw_only=False):
    """The parsed `retry` key of a task or a step.

    The key is parsed for both uses. `task` is the retry policy to use for a task, and `limit` is the number of retries
    to use for a step.
    """

    task: Retry
    limit: int
    memory_at: SourcePosition | None = None  # position of `memory`, for diagnostics once the containers are known
    causes: tuple[FailureClass, ...] = RETRIED_DEFAULT  # those that `limit` applies to; the others have their defaults

    @property
    def in_place(self) -> tuple[FailureClass, ...]:
        """Return the kinds of failure, such as a timeout, after which a step is run again in its existing container."""
        return tuple(kind for kind in (*RETRIED_DEFAULT, FailureClass.TIMEOUT) if kind in self.task.limits)


def retry_schema() -> Schema:
    return schemas.any_of(schemas.count(limits.RETRY_MAX), schemas.mapping(RETRY))


def retry_field(report: DocumentReport, node: Node | None, *, in_place: bool = False) -> RetrySetting | None:
    """Parse `retry`, which is either a mapping or the number of retries after a failed command.

    The number form leaves the default retries after a lost agent or a failed image pull in `Retry.limits`. The planner
    decides whether they apply once a step has begun.

    Set `in_place` if the key is on a step rather than a task. A step is retried in its existing container.
    """
    if node is None:
        return None
    if isinstance(node, MapNode):
        asked = _mapped(report, node)
        _check_memory(report, asked, in_place)
        if in_place and node.get("on") is not None and not asked.in_place:
            report.slip(
                node.keys["on"],
                "misplaced-key",
                "a step is only retried after failure, oom or timeout",
                "add one of failure, oom, timeout, or move it to the retry of a pipeline or a task",
                effect="",
            )
        return asked
    limit = count_field(report, node, "retry", limits.RETRY_MAX)
    return None if limit is None else RetrySetting(Retry(limits=_limits(limit, None)), limit)


def _mapped(report: DocumentReport, node: MapNode) -> RetrySetting:
    check_keys(report, node, RETRY)
    limit = limits.RETRY_FAILURE_DEFAULT
    if node.get("limit") is not None:
        limit = count_field(report, node.get("limit"), "retry.limit", limits.RETRY_MAX) or 0
    classes = _classes(report, node.get("on"))
    memory = _memory(report, node.get("memory"))
    task = Retry(limits=_limits(limit, classes), backoff=_backoff(report, node.get("backoff")), memory=memory)
    causes = RETRIED_DEFAULT if classes is None else tuple(dict.fromkeys(classes))
    return RetrySetting(task, limit, None if memory is None else node.keys["memory"], causes)


def _limits(limit: int, classes: list[FailureClass] | None) -> dict[FailureClass, int]:
    """Return the number of retries for each kind of failure.

    `classes` are the kinds that `retry.on` lists, and only these are retried. It is None without `on`. Then `limit`
    applies to `failure` and `oom`, and the other kinds keep their default retries.
    """
    if classes is not None:
        return dict.fromkeys(classes, limit)
    return {**Retry().limits, **dict.fromkeys(RETRIED_DEFAULT, limit)}


def _classes(report: DocumentReport, node: Node | None) -> list[FailureClass] | None:
    if node is None:
        return None
    found = []
    for item in node.items if isinstance(node, ListNode) else (node,):
        if isinstance(item, ScalarNode) and item.text in RETRIED_WORDS:
            found.append(RETRIED_WORDS[item.text])
        else:
            known = ", ".join(RETRIED_WORDS)
            report.error(item, "wrong-kind", f"retry.on must list any of {known}", "for example, write [failure, lost]")
    return found


def _backoff(report: DocumentReport, node: Node | None) -> Backoff:
    mapping = map_field(report, node, "retry.backoff")
    if mapping is None:
        return Backoff()
    check_keys(report, mapping, BACKOFF)
    default = Backoff()
    initial = duration_field(report, mapping.get("initial"), "retry.backoff.initial")
    most = duration_field(report, mapping.get("max"), "retry.backoff.max")
    factor = _number(report, mapping.get("factor"), "retry.backoff.factor", (1, 10))
    jitter = _number(report, mapping.get("jitter"), "retry.backoff.jitter", (0, 1))
    if most is None and initial is not None:
        # The default `max` would cut off a long `initial`, so raise it to `initial`. If `factor` is also set, leave as
        # much room for growth as the defaults have: 60 times `initial`.
        grown = initial if factor is None else initial * default.max_s / default.initial_s
        most = max(default.max_s, min(grown, limits.TASK_TIMEOUT_MAX_S))
    return Backoff(
        initial_s=default.initial_s if initial is None else initial,
        factor=default.factor if factor is None else factor,
        max_s=default.max_s if most is None else most,
        jitter=default.jitter if jitter is None else jitter,
    )


def _number(report: DocumentReport, node: Node | None, label: str, bounds: tuple[float, float]) -> float | None:
    least, most = bounds

    def parse(text: str) -> float | None:
        number = _float_of(text)
        return number if number is not None and least <= number <= most else None

    return measure_field(report, node, label, parse, expected=f"a number from {least} to {most}", sample=str(most))


def _float_of(text: str) -> float | None:
    try:
        return float(text)
    except ValueError:
        return None


def _memory(report: DocumentReport, node: Node | None) -> MemoryGrowth | None:
    """Read `retry.memory`, the factor by which memory limits grow when a task is retried after running out of memory.

    It is written as `2` or as `{factor: 2, max: 8Gi}`. Return None if it is absent or invalid.
    """
    if not isinstance(node, MapNode):
        alone = _factor(report, node, "retry.memory", ", or a mapping with 'factor' and 'max'")
        return None if alone is None else MemoryGrowth(factor=alone)
    check_keys(report, node, MEMORY)
    factor = _factor(report, node.get("factor"), "retry.memory.factor")
    most = measure_field(
        report, node.get("max"), "retry.memory.max", bytes_of, expected="a size of at least 6m", sample="8Gi"
    )
    is_factor_invalid = factor is None and node.get("factor") is not None
    is_max_invalid = most is None and node.get("max") is not None
    if is_factor_invalid or is_max_invalid:
        return None
    return MemoryGrowth(factor=_GROWTH_DEFAULT if factor is None else factor, most=most)


def _factor(report: DocumentReport, node: Node | None, label: str, alternative: str = "") -> float | None:
    most = limits.RETRY_MEMORY_FACTOR_MAX

    def parse(text: str) -> float | None:
        number = _float_of(text)
        return number if number is not None and 1 < number <= most else None

    expected = f"a number above 1 and up to {most}{alternative}"
    return measure_field(report, node, label, parse, expected=expected, sample="2")


def _check_memory(report: DocumentReport, asked: RetrySetting, in_place: bool) -> None:
    """Warn if `retry.memory`, which raises memory limits after an out-of-memory failure, can never apply.

    This is the case if the key is on a step (`in_place`), or if out-of-memory failures are not retried.
    """
    if asked.memory_at is None:
        return
    if in_place:
        report.slip(
            asked.memory_at,
            "misplaced-key",
            "'memory' has no effect in the retry of a step: a step is retried in its existing container",
            "move it to the retry of a pipeline or a task",
            effect="",
        )
    elif not asked.task.limits.get(FailureClass.OOM):
        reason = "'on' leaves out oom" if asked.limit else "'limit' is 0"
        report.warn(
            asked.memory_at,
            "no-growth",
            f"retry.memory has no effect: {reason}, so there is no retry after running out of memory",
            "list oom in 'on'" if asked.limit else "raise 'limit'",
        )


def check_growth(report: DocumentReport, asked: RetrySetting | None, name: str, contexts: Iterable[Context]) -> None:
    """Warn if `retry.memory`, which raises memory limits for a retry, would have no effect on the task `name`.

    This is the case if none of its containers (`contexts`) has a memory limit below the configured maximum.
    """
    if asked is None or asked.memory_at is None or asked.task.memory is None:
        return
    memory_limits = [context.resources.memory_bytes for context in contexts]
    bounded = [size for size in memory_limits if size is not None]
    most = asked.task.memory.most
    if memory_limits and not bounded:
        report.warn(
            asked.memory_at,
            "no-growth",
            f"retry.memory has nothing to raise: no container of '{shortened(name)}' has a memory limit",
            "set resources: {memory: …}",
        )
    elif bounded and most is not None and min(bounded) >= most:
        report.warn(
            asked.memory_at,
            "no-growth",
            f"retry.memory.max is not above any memory limit of '{shortened(name)}'",
            "raise 'max', or lower resources.memory",
        )
