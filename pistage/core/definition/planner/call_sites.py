"""The context that a pipeline file or action receives from its call site: parameters, settings and images.

The "root file" is the file that is run. It can use another pipeline in two ways. A task's `call` adds that pipeline's
tasks to the run, and a step's `dep` inserts its steps into the calling task.

For example, if the root file calls `ci`, and a step in `ci` has `dep: lint`, then `lint` has the `chain` ("ci", "lint")
and the `call.depth` 1. The tasks of `ci` are the "members" of the call.

The key `on` has two meanings. In a file, it lists the Git events that start a run. In a step, it lists the scripts that
run after a failure ("failure hooks" or "reactions"). In a parsed file, `groups` are its tasks.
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

    name: str = ""  # the full name of the calling task
    depth: int = 0  # the number of nested `call` keys that lead here; `dep` does not count
    needs: tuple[str, ...] = ()  # the dependencies of the calling task
    files: tuple[FilesFrom, ...] = ()  # the artifacts that the calling task and its own callers ask for
    paths: NameFilter | None = None  # the calling task's `paths` filter, if it has one
    checkout: Checkout | None = Checkout()
    has_events: bool = False  # Git events start one of the calling files, which turns off the default retry
    has_effects: bool = False  # one of the calling files declares `effects`
    # The members are planned once, as a model. The run copies them for each item of the call's matrix, once it knows
    # the items. This has nothing to do with `{{ }}` templates.
    is_template: bool = False

    def needs_of_member(self, declared: Sequence[str]) -> tuple[str, ...]:
        """Return the dependencies of a task of the called pipeline, given those that it declares.

        A task that declares no dependencies inherits those of the call. With `is_template`, every task inherits them
        in addition to its own. Each copy uses the values of a matrix item, which may come from those dependencies.
        """
        if self.is_template or not declared:
            return (*declared, *self.needs)
        return tuple(declared)


class CallSite(Frozen):
    """The context in which one pipeline file is expanded: the parameters, settings and images that it gets from its
    caller.

    The file is either the one being run, or a pipeline that `call` or `dep` names. Each call has its own context, so
    two calls of the same action do not affect each other.

    Settings such as `env` come from these places, from the highest precedence to the lowest:

    1. `beside`: the calling step, beside its `dep`.
    2. The step and the task in this file. They are not part of the context.
    3. `own`: the top level of this file.
    4. `far`: the caller's task and file.
    """

    definition: Definition
    scope: Scope
    far: SharedSettings = _NO_SETTINGS
    own: SharedSettings = _NO_SETTINGS  # empty until the expansion of the file begins
    chain: tuple[str, ...] = ()  # the names in each `call` or `dep` that leads here, outermost first
    images: InheritedImages = _NO_IMAGES
    beside: SharedSettings = _NO_SETTINGS  # settings on the calling `dep` step
    reactions: FailureHooks = _NO_REACTIONS  # the caller's failure hooks, from its `on` key
    entry: PreviousContainer | None = None  # the container of the step before the `dep`
    skip_reason: str | None = None
    is_filtered: bool = False  # `skip_reason` is not that of a `when`, but of `changed`, `paths` or an empty matrix
    conditions: tuple[RuntimeString, ...] = ()  # runtime conditions of the calling steps and of the action itself
    when: When | None = None  # not an expression like `conditions`, but `success`, `failure` or `always`
    is_file: bool = False  # a file of a repository, not an action
    caller: tuple[DocumentReport, SourcePosition] | None = None  # the step in the root file that led to this call
    call: EnclosingCall = EnclosingCall()

    @property
    def is_root(self) -> bool:
        """Return whether the file's tasks become tasks of the run, rather than steps of a `dep`.

        Despite the name, this is true not only for the root file, but also for a file that it reaches by `call` alone.
        """
        return len(self.chain) == self.call.depth  # every link of the chain is a `call`

    def skipped(self, reason: str | None, *, is_filtered: bool = False) -> CallSite:
        """Return a copy in which everything is skipped, if there is a `reason`. An earlier reason wins."""
        if reason is None:
            return self
        scope = replace(self.scope, is_skipped=True)
        if self.skip_reason:
            return replace(self, scope=scope)
        return replace(self, skip_reason=reason, is_filtered=is_filtered, scope=scope)

    @property
    def title(self) -> str | None:
        """Return the display name of the called action or file, or None for the file that is run."""
        if not self.chain:
            return None
        return self.chain[-1] if self.is_file else self.definition.name

    @property
    def is_alone(self) -> bool:
        """Return whether this is a `dep` whose caller passes in nothing with which it could read the action's secrets.

        The caller may pass parameters, resources and time limits, but not an image, for example.
        """
        is_dep = not self.is_root
        return is_dep and not self.given_by_caller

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
        is_action = bool(self.chain) and not self.is_file
        return settings.asked_by(self.chain[-1]) if is_action else settings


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
