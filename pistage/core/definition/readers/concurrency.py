"""Reader for `concurrency`, which limits how many runs or tasks of a concurrency group run at the same time."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Level, Schema, level_of
from pistage.core.definition.document.fields import check_keys, choice_field, count_field, name_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.plan import Concurrency, Overflow
from pistage.core.values.nodes import MapNode, Node, ScalarNode, SourcePosition
from pistage.core.values.scalars import ScalarKind
from pistage.value import replace

CONCURRENCY: Final = level_of(
    "concurrency",
    KeySpec("group", "The concurrency group.", schemas.name(), default_text="the pipeline's name", example="deploy"),
    KeySpec(
        "limit",
        "The maximum number of concurrent runs.",
        schemas.count(limits.CONCURRENCY_MAX, 1),
        default=1,
        example=3,
    ),
    KeySpec(
        "overflow",
        "What happens to a run above the limit.",
        schemas.choice(Overflow, may_render=True),
        default="queue",
        example="cancel-old",
    ),
)
_LIMIT_KEY: Final = CONCURRENCY.declared[1]  # the key `limit` above, which a task has too
TASK_CONCURRENCY: Final = level_of(
    "a task's concurrency",
    KeySpec("group", "The group, shared in the project.", schemas.name(), default_text="`PIPELINE/TASK`", example="db"),
    replace(_LIMIT_KEY, help="The maximum number of concurrent tasks and matrix jobs."),
)


def concurrency_schema(level: Level = CONCURRENCY) -> Schema:
    limit: Schema = {"type": "integer", "minimum": 1, "maximum": limits.CONCURRENCY_MAX}
    return schemas.any_of(schemas.name(), limit, schemas.mapping(level))


def written_group_of(owner: SourcePosition) -> str:
    """Return the group that the `concurrency` of a file or task names, with its templates, or "" if it names none."""
    node = owner.get("concurrency") if isinstance(owner, MapNode) else None
    group = node.get("group") if isinstance(node, MapNode) else node
    return group.text if isinstance(group, ScalarNode) and group.kind is ScalarKind.TEXT else ""


def concurrency_field(
    report: DocumentReport, node: Node | None, name: str, level: Level = CONCURRENCY
) -> Concurrency | None:
    """Read `concurrency`: a group name, a limit, or a mapping with the keys of `level`. `name` is the default group."""
    match node:
        case None:
            return None
        case MapNode():
            return _read_mapping(report, node, name, level)
        case ScalarNode(kind=ScalarKind.TEXT):
            group = name_field(report, node, node, "concurrency")
            return None if group is None else Concurrency(group=group)
        case ScalarNode(kind=ScalarKind.INTEGER):
            limit = _limit(report, node, "concurrency")
            return None if limit is None else Concurrency(group=name, limit=limit)
        case _:
            wrong_kind(
                report,
                node,
                "concurrency",
                "a group, a number of runs, or a mapping with 'group', 'limit' and 'overflow'"
                if level is CONCURRENCY
                else "one group, a number of tasks, or a mapping with 'group' and 'limit'",
                "for example, write concurrency: 1",
            )
            return None


def _read_mapping(report: DocumentReport, node: MapNode, name: str, level: Level) -> Concurrency:
    """Read `concurrency` when it is written as a mapping with `group`, `limit` and `overflow`.

    An invalid or not yet known value is replaced with its default. This is harmless, because no plan is produced in
    that case.
    """
    check_keys(report, node, level)
    group = node.get("group")
    named = None if group is None else name_field(report, group, group, "concurrency.group")
    return Concurrency(
        group=named or name,
        limit=_limit(report, node.get("limit"), "concurrency.limit") or 1,
        overflow=choice_field(report, node.get("overflow"), "concurrency.overflow", Overflow) or Overflow.QUEUE,
    )


def _limit(report: DocumentReport, node: Node | None, label: str) -> int | None:
    return count_field(report, node, label, limits.CONCURRENCY_MAX, least=1)
