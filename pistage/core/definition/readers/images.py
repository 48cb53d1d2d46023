"""Selection of the container image, or the existing container, in which a step runs.

A step with an image starts a container. The image is its own, the one on its `dep` step, or that of its action. A step
without an image runs in the previous step's container or, as the first step of an action, in the caller's. An image on
a `dep` step replaces only the image of the first step in each task of the action.

After a `dep`, the next step continues in the last container of the action's `main` task, or of its only task. If the
action has several tasks and no `main`, the step must choose one with `from`. A `build` step has a container of
its own, in which no step continues.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from pistage.core.definition.document.fields import text_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.plans.engine_strings import Alphabet
from pistage.core.plans.plan import Task
from pistage.core.values.nodes import MapNode, Node, ScalarNode, SourcePosition, shortened
from pistage.core.values.text import strip_invisible
from pistage.value import Frozen, field

#: A character that no image reference contains, such as a typographic quote.
_STRANGE = re.compile(r"[^A-Za-z0-9._/:@+\[\]-]")
UNKNOWN = "?"  # container id of a step after an error; such a plan is never used
_CONTEXT_KEYS = ("resources", "shm_size", "pull", "volumes", "networks")


class InheritedImages(Frozen):
    """The container images that the first step of a task can inherit from outer levels.

    `replacement` is set by the step that calls the task's action with `dep`, and overrides the first step's own image.
    `fallback` applies only if the first step has no image.
    """

    replacement: str | None = None
    fallback: str | None = None


class PreviousContainer(Frozen):
    """The container in which the previous step ended. A following step without an image runs in it too.

    `context` is the container's id. It is None if the previous step called an action that has several tasks, none of
    them named `main`. The next step must then name one of those tasks with `from`, and `choices` holds their
    containers. Two values are not real ids: "" in `NO_CONTAINER`, and `UNKNOWN` after an error.
    """

    context: str | None
    choices: Mapping[str, PreviousContainer] = field(default_factory=dict)


#: What a `build` step leaves behind if no step before it has a container. The next step is treated as the first one.
NO_CONTAINER = PreviousContainer(context="")


def container_left_by(exits: Mapping[str, PreviousContainer]) -> PreviousContainer:
    """Return the container in which a caller continues after an action: the last container of the action's `main` task,
    or of its only task.

    `exits` maps each task of the action to its last container.
    """
    chosen = exits.get("main")
    if chosen is None and len(exits) == 1:
        chosen = next(iter(exits.values()))
    return PreviousContainer(context=chosen.context if chosen is not None else None, choices=exits)


def inherited_context(previous: PreviousContainer, node: MapNode, report: DocumentReport) -> str:
    """Return the id of the container in which to run a step that has no image of its own.

    Such a step continues in the previous step's container. If the previous step called an action with several tasks,
    each task leaves a container, and the key `from` in the step `node` selects among them.
    """
    wanted = node.get("from")
    if wanted is not None:
        return _chosen(previous, wanted, report)
    if previous.context is not None:
        return previous.context
    groups = ", ".join(shortened(name, 40) for name in previous.choices)
    report.error(
        node,
        "ambiguous-context",
        f"the previous step leaves a container for each of its tasks {groups}, and none is 'main'",
        f"choose one with 'from: {next(iter(previous.choices), '…')}', or give this step an image",
    )
    return UNKNOWN


def _chosen(previous: PreviousContainer, wanted: Node, report: DocumentReport) -> str:
    """Return the id of the container that `from` selects, or UNKNOWN after an error."""
    if not isinstance(wanted, ScalarNode):
        wrong_kind(report, wanted, "from", "the name of a task", "for example, write from: main")
        return UNKNOWN
    found = previous.choices.get(wanted.text)
    if found is not None and found.context:
        return found.context
    if not previous.choices:
        if previous.context != UNKNOWN:  # otherwise an error has already been reported
            report.error(
                wanted,
                "bad-from",
                "'from' names a task of a preceding 'dep', but the step before this one has no 'dep'",
                "remove it",
            )
        return UNKNOWN
    groups = ", ".join(shortened(name, 40) for name in previous.choices)
    report.error(
        wanted,
        "bad-from",
        f"'from' must name one of the tasks {groups}, not '{shortened(wanted.text)}'",
        "name one of them",
    )
    return UNKNOWN


def check_inherits(node: MapNode, report: DocumentReport) -> None:
    """Report an error for each container setting of a step that has no image.

    Such a step runs in the previous step's container, so the setting would have no effect.
    """
    for key in _CONTEXT_KEYS:
        if node.get(key) is not None:
            report.error(
                node.keys[key],
                "inherited-context",
                f"'{key}' has no effect here: a step without an image runs in the container of the step before it",
                f"give the step an 'image', or move '{key}' to the step that starts the container",
            )


def image_field(report: DocumentReport, rendered: Node) -> str | None:
    """Read and validate a container image name from a rendered `image` value.

    A placeholder such as `<…>` is returned if the image's template cannot be rendered yet, or if a skipped step has an
    invalid image name.
    """
    if isinstance(rendered, ScalarNode):
        if isinstance(rendered.text, RuntimeString) or rendered.is_unknown:
            return rendered.text
        if rendered.is_skipped and not Alphabet.IMAGE.allows(strip_invisible(rendered.text)):
            return f"<{shortened(rendered.text, 40)}>"
    text = text_field(report, rendered, "image")
    if text is None:
        return None
    check_image(strip_invisible(text), report, rendered)
    return strip_invisible(text)


def can_be_image(text: str) -> bool:
    """Return whether `text` is well-formed enough to pass to a container engine as an image name."""
    if not 0 < len(text) <= 500 or text.startswith(("-", "/")):
        return False
    return text.isprintable() and not any(map(str.isspace, text))


def check_images_in_use(task: Task, report: DocumentReport, at: SourcePosition) -> None:
    """Report an error if a step would run in a container whose image is unknown.

    This happens if a step without an image follows a skipped step whose image template could not be rendered.
    """
    # `image_field` returns a placeholder in angle brackets for such an image.
    placeholders = {one.id: one.image for one in task.contexts if one.image.startswith("<")}
    if not placeholders:
        return
    for step in task.steps():
        if step.skip_reason is None and step.context in placeholders:
            message = (
                f"'{step.name}' runs in the container of a skipped step, whose image is {placeholders[step.context]}"
            )
            report.error(at, "bad-image", message, "give it an 'image' of its own")


def check_image(text: str, report: DocumentReport, at: SourcePosition) -> None:
    """Report `text` if it is not a valid image name.

    A name that cannot be passed to a container engine is always an error. Any other invalid name is a "slip": an error
    in a newly submitted file, but only a warning in a stored file or a called action. `_STRANGE` is checked first,
    because it can name the wrong character. `effect=""` omits the usual end of the warning, "it is ignored".
    """
    if not can_be_image(text):
        report.error(at, "bad-image", f"'{shortened(text)}' is not a valid image name", "write it as registry/name:tag")
    elif (strange := _STRANGE.search(text)) is not None:
        message = f"'{shortened(text)}' is not a valid image name: it contains '{strange[0]}'"
        report.slip(at, "bad-image", message, "write it as registry/name:tag", effect="")
    elif not Alphabet.IMAGE.allows(text):
        message = f"'{shortened(text)}' is not a valid image name"
        report.slip(at, "bad-image", message, f"write it as {Alphabet.IMAGE.expected}", effect="")
