"""Decides whether the key `wait` in a task with steps is a real wait.

Releases up to 0.5.0 ignored that key with a warning, so an older file may use it for a note, such as `wait: for Bob`.
A stored file of that kind must keep working.
"""

from __future__ import annotations

from pistage.core.definition.document.findings import DocumentReport, LintReport
from pistage.core.definition.readers.waits import has_key, wait_field
from pistage.core.definition.templates.schedule_values import SAMPLE_TIME
from pistage.core.definition.templates.template import has_template
from pistage.core.values.nodes import MapNode, Node, ScalarNode, is_true


def wait_before_steps(task: MapNode, report: DocumentReport) -> Node | None:
    """Return the `wait` of a task that has steps. If it must be ignored, report that and return None."""
    if (node := task.get("wait")) is None:
        return None
    at = task.keys["wait"]
    trial = LintReport().for_document()  # collects the errors of a trial parse, without reporting them
    is_invalid = wait_field(trial, node, SAMPLE_TIME) is None
    if is_invalid and not _looks_like_wait(node):
        hint = "for a delay, write wait: 10m; to keep it as a note, start its name with 'x-'"
        report.slip(at, "bad-wait", "'wait' has no duration, time, 'runs' or 'every'", hint)
        return None
    is_faulty = _excludes_wait(task) or (trial.lint_report.errors and not has_template(node))
    # `forgives_slips` is true for a file that the server has already stored. If its `wait` is faulty, an old release
    # must have accepted the file, so keep ignoring the key. In a new file, the planner reports the fault later.
    if report.forgives_slips and is_faulty:
        report.slip(at, "bad-wait", "'wait' is invalid, or cannot be in this task", "pistage lint gives the reason")
        return None
    return node


def _looks_like_wait(node: Node) -> bool:
    """Return whether a value of `wait` is meant as a wait, even if it is invalid, such as `10 minutez`."""
    time = node.get("until") if isinstance(node, MapNode) else node
    has_time = isinstance(time, ScalarNode) and (time.text[:1].isdigit() or has_template(time))
    return has_time or has_key(node, "runs") or has_key(node, "every")


def _excludes_wait(task: MapNode) -> bool:
    """Return whether a task has a key that cannot be combined with `wait`."""
    reuse = task.get("reuse")
    has_reuse = is_true(reuse) if isinstance(reuse, ScalarNode) else reuse is not None
    return bool(task.get("deploys") or task.get("retires") or has_reuse)
