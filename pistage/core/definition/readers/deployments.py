"""Reader for `deploys` and `retires`, the environment that a task deploys to or removes."""

from __future__ import annotations

from pistage.core.definition.document.fields import text_field
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.repositories.environments import ENVIRONMENT_NAMES, PREVIEWS, is_environment_name
from pistage.core.values.nodes import Node, shortened


def deploys_field(report: DocumentReport, node: Node | None, key: str = "deploys") -> str | None:
    """Read the environment name from a rendered value of `key`, which is `deploys` or `retires`."""
    name = text_field(report, node, key)
    if node is None or name is None:
        return name
    if isinstance(name, RuntimeString):  # the name has a template that can only be evaluated during the run
        message = "the name of an environment cannot use matrix values or outputs: a matrix is one deployment"
        report.error(
            node,
            "bad-deployment",
            message,
            "use a fixed name, or move the task to a file and 'call' it with the matrix",
        )
        return None
    if key == "retires" and not name.startswith(PREVIEWS):
        message = f"only an environment in {PREVIEWS} can be retired, not {shortened(name)!r}"
        report.error(node, "bad-name", message, f"write {PREVIEWS}NAME in 'deploys' and in 'retires'")
        return None
    if is_environment_name(name):
        return name
    report.error(node, "bad-name", f"{shortened(name)!r} is not a valid environment name", ENVIRONMENT_NAMES)
    return None
