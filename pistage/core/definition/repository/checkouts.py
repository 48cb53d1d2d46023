"""Reader for `checkout`, which controls how the run's commit is fetched into a task's workspace."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import boolean_field, check_keys, count_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.git import Checkout
from pistage.core.values.nodes import MapNode, Node, ScalarNode, is_true
from pistage.core.values.scalars import ScalarKind
from pistage.value import replace

CHECKOUT: Final = level_of(
    "checkout",
    KeySpec(
        "depth",
        "The number of commits to fetch, or 0 for all.",
        schemas.count(limits.CHECKOUT_DEPTH_MAX),
        default=1,
        example=50,
    ),
    KeySpec("submodules", "Whether submodules are checked out, too.", schemas.boolean(), default=False, example=True),
    KeySpec("lfs", "Whether Git LFS files are fetched.", schemas.boolean(), default=False, example=True),
)


def checkout_schema() -> Schema:
    return schemas.any_of(schemas.boolean(), schemas.mapping(CHECKOUT))


def checkout_field(report: DocumentReport, node: Node | None, far: Checkout | None) -> Checkout | None:
    """Read the `checkout` key, which controls how a task fetches the run's commit.

    Options that the key omits are inherited from `far`, the `checkout` of the enclosing level. Return None if the task
    has no checkout.
    """
    if node is None:
        return far
    inherited = far or Checkout()
    if isinstance(node, ScalarNode) and node.kind is ScalarKind.BOOLEAN:
        return inherited if is_true(node) else None
    if not isinstance(node, MapNode):
        expected = "true, false, or a mapping with 'depth', 'submodules' and 'lfs'"
        wrong_kind(report, node, "checkout", expected, "for example, write checkout: {depth: 0}")
        return far
    check_keys(report, node, CHECKOUT)
    depth = count_field(report, node.get("depth"), "checkout.depth", limits.CHECKOUT_DEPTH_MAX)
    return replace(
        inherited,
        depth=inherited.depth if depth is None else depth,
        has_submodules=boolean_field(report, node.get("submodules"), "checkout.submodules", inherited.has_submodules),
        has_lfs=boolean_field(report, node.get("lfs"), "checkout.lfs", inherited.has_lfs),
    )
