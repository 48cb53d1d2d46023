"""Reads the key `on` of a step: what happens after a failure."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, level_of
from pistage.core.definition.document.fields import check_keys, count_field, texts_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.values.nodes import MapNode
from pistage.core.values.text import with_newlines
from pistage.value import Frozen

ON: Final = level_of(
    "on",
    KeySpec("retry", "The number of retries.", schemas.count(limits.STEP_RETRY_MAX)),
    KeySpec("reentry", "A script to run before each retry.", schemas.texts()),
    KeySpec("failed", "A script to run after the last failure.", schemas.texts()),
)


class Reactions(Frozen):
    """The key `on` of a step; None where a key is absent.

    `retries` happen in the same container, with the scripts `reentry` before each. The scripts `failed` run after the
    last failure, and the step stays failed.
    """

    retries: int | None = None
    reentry: tuple[str, ...] | None = None
    failed: tuple[str, ...] | None = None

    def over(self, far: Reactions) -> Reactions:
        """These, with gaps filled from `far`."""
        return Reactions(
            retries=far.retries if self.retries is None else self.retries,
            reentry=far.reentry if self.reentry is None else self.reentry,
            failed=far.failed if self.failed is None else self.failed,
        )


def parse_reactions(node: MapNode, report: DocumentReport) -> Reactions:
    """The reactions in a rendered `on`."""
    check_keys(report, node, ON)
    return Reactions(
        retries=count_field(report, node.get("retry"), "on.retry", limits.STEP_RETRY_MAX),
        reentry=_scripts(texts_field(report, node.get("reentry"), "on.reentry")),
        failed=_scripts(texts_field(report, node.get("failed"), "on.failed")),
    )


def _scripts(texts: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """With newlines alone: a shell takes a carriage return at the end of a line for a part of the last word."""
    return None if texts is None else tuple(map(with_newlines, texts))
