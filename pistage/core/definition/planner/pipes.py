"""Gives a step `pipefail`, and rejects the pipes that this option would give a wrong result."""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.pipes import pipes_of
from pistage.core.plans.plan import Compat, Step
from pistage.core.plans.shells import SHELL_OPTIONS, shell_command_of
from pistage.core.values.nodes import MapNode
from pistage.value import replace


def with_pipefail(step: Step, node: MapNode, report: DocumentReport) -> Step:
    """Set `has_pipefail` if it can change what `step` does. `node` is the step as it is written.

    A stored step with a pipe that would be rejected keeps running as it did.
    """
    if step.compat is Compat.GITHUB:
        return step
    shell = shell_command_of(step.shell or ("sh",))
    own = pipes_of(step.script or "")
    of_hooks = [pipes_of(script) for script in (*step.reentry, *step.failed)]
    # GitLab runs its scripts with `pipefail` too, so an imported script has the result that it had there.
    checked = [own, *of_hooks] if shell.has_pipefail and step.compat is None else of_hooks
    if reader := next((one.in_condition for one in checked if one.in_condition), None):
        message = f"a pipe into '{reader.command}' decides a condition, but can fail after it has found its line"
        at = node.get("run") if reader is own.in_condition else None
        report.slip(at or node, "early-reader", message, reader.repair, effect="")
        return step
    has_own_options = bool(step.shell) and step.shell[1:] != SHELL_OPTIONS[shell.name]
    lacks_option = own.may_need_option and "pipefail" not in SHELL_OPTIONS[shell.name]
    changes_script = step.script is not None and (has_own_options or lacks_option)
    if changes_script or any(one.may_need_option for one in of_hooks):
        return replace(step, has_pipefail=True)
    return step
