"""The context that a pipeline file or action receives from its call site: parameters, settings and images.

The "root file" is the file that is run. It can use another pipeline in two ways. A task's `call` adds that pipeline's
tasks to the run, and a step's `dep` inserts its steps into the calling task.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.settings import SharedSettings
from pistage.core.definition.readers.failure_hooks import FailureHooks
from pistage.core.definition.readers.images import InheritedImages, PreviousContainer
from pistage.core.definition.repository.filters import NameFilter
from pistage.core.definition.source.parsing import Definition, TaskSource
from pistage.core.definition.templates.runtime_expressions import RuntimeString
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.artifacts_and_caches import FilesFrom
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import When
from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen, replace

_NO_SETTINGS = SharedSettings()
_NO_IMAGES = InheritedImages()
_NO_REACTIONS = FailureHooks()


class EnclosingCall(Frozen):
    """What the tasks of a pipeline get from the `call` that adds them. The defaults describe the root file."""

    name: str = ""
    depth: int = 0
    needs: tuple[str, ...] = ()
    files: tuple[FilesFrom, ...] = ()
    paths: NameFilter | None = None
    checkout: Checkout | None = Checkout()
    has_events: bool = False  # a caller has events in `on`, so failures are not retried by default
    is_template: bool = False  # the tasks are copied for each item of the call's matrix, once the run knows the items

    def needs_of_member(self, declared: Sequence[str]) -> tuple[str, ...]:
        """Return the dependencies of a task of the called pipeline, given those that it declares.

        A task that declares no dependencies inherits those of the call. With `is_template`, every task inherits them
        in addition to its own, because every task is copied with the values of a matrix item.
        """
        if self.is_template or not declared:
            return (*declared, *self.needs)
        return tuple(declared)


class CallSite(Frozen):
    """The context in which one pipeline file is expanded: the parameters, settings and images that it gets from its
    caller.

    The file is either the one being run, or a pipeline that `call` or `dep` names. Each call has its own context, so
    two calls of the same action do not affect each other.

    Settings such as `env` come from three places. `own` is written in this file, `beside` is written beside the `dep`
    in the calling step, and `far` is written farther out, in the caller's task or file.
    """

    definition: Definition
    scope: Scope
    far: SharedSettings = _NO_SETTINGS  # settings of the caller's task and file, which have the lowest precedence
    own: SharedSettings = _NO_SETTINGS  # the file's own settings, filled in by `Expander.settled`
    chain: tuple[str, ...] = ()  # the names in each `call` or `dep` that leads here, outermost first
    images: InheritedImages = _NO_IMAGES
    beside: SharedSettings = _NO_SETTINGS  # settings on the calling `dep` step
    reactions: FailureHooks = _NO_REACTIONS  # the caller's failure hooks, from its `on` key
    entry: PreviousContainer | None = None  # the container of the step before the `dep`
    skip_reason: str | None = None
    conditions: tuple[RuntimeString, ...] = ()  # runtime conditions of the calling steps and of the action itself
    when: When | None = None
    is_file: bool = False  # a file of a repository, not an action
    caller: tuple[DocumentReport, SourcePosition] | None = None  # the step in the root file that led to this call
    call: EnclosingCall = EnclosingCall()

    @property
    def is_root(self) -> bool:
        """Return whether the file's tasks become tasks of the run, rather than steps of a `dep`.

        Despite the name, this is true not only for the root file, but also for a file that it reaches by `call` alone.
        """
        return len(self.chain) == self.call.depth  # every link of the chain is a `call`

    def skipped(self, reason: str | None) -> CallSite:
        """Return a copy in which everything is skipped, if there is a `reason`. An earlier reason wins."""
        if reason is None:
            return self
        return replace(self, skip_reason=self.skip_reason or reason, scope=replace(self.scope, is_skipped=True))

    @property
    def title(self) -> str | None:
        """Return the display name of the called action or file, or None for the root."""
        if not self.chain:
            return None
        return self.chain[-1] if self.is_file else self.definition.name

    @property
    def is_alone(self) -> bool:
        """Return whether this is a `dep` whose caller leaves the action alone, and so cannot read the action's secrets.

        The caller may pass parameters, resources and time limits, but not an image, for example.
        """
        return not self.is_root and not self.given_by_caller

    @property
    def given_by_caller(self) -> str:
        """Return a description of something that the caller passes in and could use to read the action's secrets.

        Examples are an image or a setting such as `env`. Return "" if there is nothing of the kind.
        """
        if self.images != _NO_IMAGES:
            return "an image"
        if self.reactions != _NO_REACTIONS:
            return "'on'"
        # A setting "reaches in" if it could change what the action's commands do, as `env` and `volumes` can.
        return self.beside.key_that_reaches_in or self.far.key_that_reaches_in

    def asking(self, settings: SharedSettings) -> SharedSettings:
        """Return `settings` with each secret labelled with the action that is asking for it.

        A secret can be restricted to one action, and a step gets such a secret only with this label. The `isolation`
        module removes the label later if the action's caller could read the secret, for example through a shared
        container.
        """
        return settings if not self.chain or self.is_file else settings.asked_by(self.chain[-1])


def has_own_images(definition: Definition, actions_with_images: Collection[str]) -> bool:
    """Return whether a pipeline file needs no container image from its caller.

    This is true if the first step of every task gets an image from the file, or calls one of `actions_with_images`.
    """
    return definition.image is not None or all(_has_image(group, actions_with_images) for group in definition.groups)


def _has_image(group: TaskSource, actions_with_images: Collection[str]) -> bool:
    """Return whether the task names an image, or its first step has one, of its own or from its action."""
    if group.image is not None:
        return True
    if not group.steps:
        return False
    first = group.steps[0]
    return first.node.get("image") is not None or (first.dep is not None and first.dep.text in actions_with_images)
