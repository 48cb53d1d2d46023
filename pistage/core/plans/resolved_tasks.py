"""Substitutes the values of runtime expressions into a task.

The values are plain strings, which no template or shell evaluates again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pistage.core import codec
from pistage.core.plans.artifacts_and_caches import Artifact, Cache, ReportPaths
from pistage.core.plans.plan import Block, Node, Parameter, Service, Step, Task
from pistage.core.plans.reuse import Reuse
from pistage.core.plans.runtime_expressions import LateKind
from pistage.core.plans.service_steps import service_step
from pistage.core.plans.splits import Share, Split
from pistage.core.values.json_writer import dumps
from pistage.value import replace

#: Evaluated values, keyed by the place that they fill in: `(kind, at, name)`. `at` is the ID of a step, container or
#: service. For example, `(LateKind.ENV, "2", "TOKEN")` is the variable TOKEN of step 2. A path pattern has no name,
#: so its own text in the plan serves as `name`.
_Values = Mapping[tuple[LateKind, str, str], str]
_WHOLE_TASK = ""  # the `at` of a value that belongs to the task itself
_UNNAMED = ""  # the `name` of a setting that exists only once, such as the image of a container


def with_runtime_values(task: Task, values: Sequence[str]) -> Task:
    """Return a copy of the task in which each runtime expression is replaced by its evaluated value.

    `values` has one entry for each expression in `task.late`, in the same order. For a step's `when` condition, the
    entry is the reason to skip the step, or "" if the step runs.

    The entries for the task's own condition and for its agent constraints are ignored, because those were already
    applied before the task was assigned to an agent. The copy also loses `unchanged_jobs`, which only tells the leader
    which jobs of a matrix to skip.
    """
    if not values:
        return replace(task, unchanged_jobs=None) if task.unchanged_jobs else task
    known: dict[tuple[LateKind, str, str], str] = {}
    for one, value in zip(task.late, values, strict=True):
        place = (one.kind, one.at, one.name)
        # A step in an action can have several conditions; the first skip reason wins.
        known[place] = known.get(place) or value
    return replace(
        task,
        late=(),
        unchanged_jobs=None,
        reuse=_reuse(task.reuse, known) if task.reuse else None,
        split=_split(task.split, known) if task.split else None,
        contexts=tuple(
            replace(context, image=known.get((LateKind.IMAGE, context.id, _UNNAMED), context.image))
            for context in task.contexts
        ),
        services=tuple(_service(one, service_step(index), known) for index, one in enumerate(task.services)),
        parameters=_filled(task.parameters, _WHOLE_TASK, known),
        artifacts=tuple(_artifact(one, known) for one in task.artifacts),
        reports=_reports(task.reports, known) if task.reports else None,
        body=_block(task.body, known),
    )


def texts_of(matrix: Mapping[str, object]) -> dict[str, str]:
    """Return the values of a matrix job as strings for its steps, in their original spelling.

    Mappings are flattened: the key `cc` of the mapping `os` becomes `os_cc`.
    """
    mappings = {name: value for name, value in matrix.items() if isinstance(value, Mapping)}
    flattened: dict[str, object] = {}
    for name, mapping in mappings.items():
        for key, text in texts_of(mapping).items():
            flattened[f"{name}_{key}"] = text
    flattened.update(matrix)  # a value that is really named `os_cc` wins over the flattened one
    return {name: _text_of(value) for name, value in flattened.items() if name not in mappings}


def _text_of(value: object) -> str:
    if isinstance(value, list):  # an output, in a matrix over the jobs of another task
        return dumps(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(getattr(value, "text", value))  # a number keeps its original spelling in `text`


def _block(block: Block, known: _Values) -> Block:
    children: list[Node] = [
        _block(child, known) if isinstance(child, Block) else _step(child, known) for child in block.children
    ]
    return replace(block, children=tuple(children))


def _step(step: Step, known: _Values) -> Step:
    env = {name: known.get((LateKind.ENV, step.id, name), value) for name, value in step.env.items()}
    skip_reason = known.get((LateKind.WHEN, step.id, _UNNAMED)) or step.skip_reason
    return replace(
        step,
        env=env,
        skip_reason=skip_reason,
        parameters=_filled(step.parameters, step.id, known),
        cache=_cache(step.cache, step.id, known) if step.cache else None,
    )


def _service(service: Service, at: str, known: _Values) -> Service:
    env = {name: known.get((LateKind.ENV, at, name), value) for name, value in service.env.items()}
    return replace(service, image=known.get((LateKind.IMAGE, at, _UNNAMED), service.image), env=env)


def _reuse(reuse: Reuse, known: _Values) -> Reuse:
    return replace(reuse, paths=_patterns(reuse.paths, _WHOLE_TASK, known, LateKind.CHECKOUT_PATTERN))


def _reports(reports: ReportPaths, known: _Values) -> ReportPaths:
    junit = _patterns(reports.junit, _WHOLE_TASK, known)
    coverage = _patterns(reports.coverage, _WHOLE_TASK, known)
    return replace(reports, junit=junit, coverage=coverage)


def _artifact(artifact: Artifact, known: _Values) -> Artifact:
    paths = _patterns(artifact.paths, _WHOLE_TASK, known)
    exclude = _patterns(artifact.exclude, _WHOLE_TASK, known)
    return replace(artifact, paths=paths, exclude=exclude)


def _split(split: Split, known: _Values) -> Split:
    text = known.get((LateKind.SHARE, _WHOLE_TASK, _UNNAMED))  # the job's share of the test files, as JSON
    patterns = _patterns(split.patterns, _WHOLE_TASK, known, LateKind.CHECKOUT_PATTERN)
    return replace(split, patterns=patterns, share=codec.from_json(Share, text) if text else None)


def _cache(cache: Cache, at: str, known: _Values) -> Cache:
    key = known.get((LateKind.CACHE, at, _UNNAMED), cache.key)
    return replace(cache, key=key, paths=_patterns(cache.paths, at, known), files=_patterns(cache.files, at, known))


def _patterns(patterns: tuple[str, ...], at: str, known: _Values, kind: LateKind = LateKind.PATTERN) -> tuple[str, ...]:
    return tuple(known.get((kind, at, one), one) for one in patterns)


def _filled(parameters: tuple[Parameter, ...], at: str, known: _Values) -> tuple[Parameter, ...]:
    return tuple(replace(one, value=known.get((LateKind.PARAMETER, at, one.name), one.value)) for one in parameters)
