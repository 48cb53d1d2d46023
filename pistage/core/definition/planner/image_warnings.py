"""Warnings about steps that would run in a different container than their author expects.

The checks compare a task as it is written in the file (`group`) with the planned `task`. Each written step corresponds
to one child of `task.body`. That child is a step, or a group of steps if the written step calls an action with `dep`.
A "context" is a container.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Final

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.source.parsing import TaskSource
from pistage.core.plans.plan import Node, Step, Task
from pistage.core.values.nodes import shortened

_CLONE: Final = "Clone Repository"


def check_image_is_used(group: TaskSource, task: Task, image: str | None, report: DocumentReport) -> None:
    """Warn if the `image` of a task or file is unused because the first step calls an action with its own image.

    The following steps then continue in the action's container.
    """
    is_complete = len(group.steps) == len(task.body.children)  # otherwise an action is missing
    if image is None or not is_complete:
        return
    first = group.steps[0]
    if first.dep is None or first.node.get("image"):
        return
    images = {context.id: context.image for context in task.contexts}
    action_steps = _steps_in(task.body.children[0])
    # The action's containers whose image is not the one that the author wrote.
    action_contexts = {step.context for step in action_steps if images[step.context] != image}
    for source, step in zip(group.steps, task.body.children, strict=True):
        is_plain_step = source.dep is None and not source.node.get("from")
        if is_plain_step and isinstance(step, Step) and step.context in action_contexts:
            message = (
                f"this step runs in the image of the action before it, {shortened(images[step.context])}:"
                f" {shortened(image)} applies only to a first step without an image"
            )
            hint = f"give it 'image: {shortened(image)}', and write 'workspace: shared' so that it has the same files"
            report.warn(source.node, "unused-image", message, hint)
            return
    if group.image is not None and image not in images.values():
        message = (
            "no step runs in this image: it applies only to a first step without an image, and the action sets its own"
        )
        report.warn(group.image, "unused-image", message, "remove it, or move it next to 'dep' to override that")


def check_clone_is_seen(group: TaskSource, task: Task, report: DocumentReport) -> None:
    """Warn if the step after a Git clone step runs in a new container, where the cloned files are missing."""
    if task.shares_workspace or len(group.steps) != len(task.body.children):
        return
    contexts = {context.id: context for context in task.contexts}
    written_and_planned = zip(group.steps, task.body.children, strict=True)
    for (source, node), (next_source, next_node) in pairwise(written_and_planned):
        if source.dep is None or source.dep.text != _CLONE:
            continue
        clone_contexts = {step.context for step in _steps_in(node)}
        may_clone_into_volume = any(contexts[one].mounts for one in clone_contexts)
        if may_clone_into_volume:
            continue
        if clone_contexts.isdisjoint(step.context for step in _steps_in(next_node)):
            message = "this step starts a container of its own, without the files that were cloned before it"
            report.warn(next_source.node, "own-workspace", message, "write 'workspace: shared' in the task")


def _steps_in(node: Node) -> Iterable[Step]:
    return (node,) if isinstance(node, Step) else node.steps()
