"""Reader for the `on` key of a step: retries, and hook scripts that run after a failure."""

from __future__ import annotations

from typing import Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, level_of
from pistage.core.definition.document.fields import check_keys, count_field, strings_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.values.nodes import MapNode
from pistage.core.values.text import with_newlines
from pistage.value import Frozen

ON: Final = level_of(
    "on",
    KeySpec("retry", "The number of retries.", schemas.count(limits.STEP_RETRY_MAX), default=0, example=2),
    KeySpec("reentry", "A script to run before each retry.", schemas.texts(), example="rm -rf tmp"),
    KeySpec("failed", "A script to run after the last failure.", schemas.texts(), example="cat server.log"),
)


class FailureHooks(Frozen):
    """The failure hooks from a step's `on` key. Absent keys are None.

    `retries` is how often the step is retried in the same container, and the `reentry` scripts run before each retry.
    The `failed` scripts run after the last failure, and the step remains failed.
    """

    retries: int | None = None
    reentry: tuple[str, ...] | None = None
    failed: tuple[str, ...] | None = None

    def over(self, far: FailureHooks) -> FailureHooks:
        """Return a copy of a step's failure hooks in which each unset hook is inherited from `far`.

        `far` holds the hooks of the enclosing level.
        """
        return FailureHooks(
            retries=far.retries if self.retries is None else self.retries,
            reentry=far.reentry if self.reentry is None else self.reentry,
            failed=far.failed if self.failed is None else self.failed,
        )


def parse_failure_hooks(node: MapNode, report: DocumentReport) -> FailureHooks:
    """Read a step's `on` key: how often to retry the step, and which scripts to run after it fails.

    The templates in `node` must already be rendered.
    """
    check_keys(report, node, ON)
    return FailureHooks(
        retries=count_field(report, node.get("retry"), "on.retry", limits.STEP_RETRY_MAX),
        reentry=_scripts(strings_field(report, node.get("reentry"), "on.reentry")),
        failed=_scripts(strings_field(report, node.get("failed"), "on.failed")),
    )


def _scripts(texts: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """Convert the line endings of hook scripts to newlines.

    A shell would treat a trailing carriage return as part of the last word.
    """
    return None if texts is None else tuple(map(with_newlines, texts))
