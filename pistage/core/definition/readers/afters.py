"""Reader for `after`, which lists the upstream pipelines whose runs trigger this pipeline."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import check_keys, choice_field, name_field, strings_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.repositories.ref_rules import REF_PATTERNS, is_ref_pattern
from pistage.core.trigger_settings import After, Ending
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode
from pistage.core.values.scalars import ScalarKind

_EXPECTED = "a name, a mapping with 'pipeline', or a list of them"

AFTER: Final = level_of(
    "after",
    KeySpec("pipeline", "The pipeline whose runs start this one.", schemas.name(), example="Build"),
    KeySpec("state", "How these runs must end.", schemas.choice(Ending), default="succeeded", example="failed"),
    KeySpec(
        "branch",
        "Branch patterns for a repository's pipeline.",
        schemas.texts(),
        default_text="the default branch",
        example="release/*",
    ),
    KeySpec("tag", "Tag patterns for a repository's pipeline.", schemas.texts(), example="v*"),
)


def afters_schema() -> Schema:
    one = schemas.any_of(schemas.name(), schemas.mapping(AFTER, "pipeline"))
    return schemas.one_or_many(one, limits.AFTERS_OF_DEFINITION_MAX)


def afters_field(report: DocumentReport, node: Node | None, name: str | None) -> tuple[After, ...]:
    """Read the triggers in `after` of the pipeline `name`, in order and without duplicates."""
    if node is None:
        return ()
    items = node.items if isinstance(node, ListNode) else (node,)
    if len(items) > limits.AFTERS_OF_DEFINITION_MAX:
        report.error(
            node,
            "too-many-afters",
            f"'after' has {len(items)} items; a pipeline file has at most {limits.AFTERS_OF_DEFINITION_MAX}",
            "remove some of them",
        )
        return ()
    found = [_after(report, item, name) for item in items]
    return tuple(dict.fromkeys(one for one in found if one is not None))


def _after(report: DocumentReport, node: Node, name: str | None) -> After | None:
    after = _read_item(report, node)
    if after is not None and after.pipeline == name:
        report.error(
            node,
            "after-itself",
            f"'{name}' runs after itself: each of its runs would start the next one without end",
            "name another pipeline; to run periodically, use 'schedule'",
        )
    return after


def _read_item(report: DocumentReport, node: Node) -> After | None:
    match node:
        case MapNode():
            check_keys(report, node, AFTER)
            pipeline = name_field(report, node.get("pipeline"), node, "after.pipeline")
            state = choice_field(report, node.get("state"), "after.state", Ending) or Ending.SUCCEEDED
            branches, tags = (_patterns(report, node.get(key), f"after.{key}") for key in ("branch", "tag"))
            return None if pipeline is None else After(pipeline=pipeline, state=state, branches=branches, tags=tags)
        case ScalarNode(kind=ScalarKind.TEXT):
            pipeline = name_field(report, node, node, "after")
            return None if pipeline is None else After(pipeline=pipeline)
        case _:
            wrong_kind(report, node, "after", _EXPECTED, "for example, write after: Build")
            return None


def _patterns(report: DocumentReport, node: Node | None, label: str) -> tuple[str, ...]:
    patterns = strings_field(report, node, label) or ()
    if node is None:
        return patterns
    if len(patterns) > limits.AFTERS_OF_DEFINITION_MAX:
        message = f"{label} has {len(patterns)} patterns; at most {limits.AFTERS_OF_DEFINITION_MAX} are allowed"
        report.error(node, "too-many-afters", message, REF_PATTERNS)
        return patterns
    for pattern in patterns:
        if not is_ref_pattern(pattern):
            report.error(node, "bad-name", f"{label}: {pattern[:100]!r} is not a valid pattern", REF_PATTERNS)
            break
    return patterns
