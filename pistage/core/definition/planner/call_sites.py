"""One use of a definition: what it gets from the place where it is used."""

from __future__ import annotations

from collections.abc import Collection

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.settings import SharedSettings
from pistage.core.definition.readers.failure_hooks import Reactions
from pistage.core.definition.readers.images import InheritedImages, LeftContainer
from pistage.core.definition.source.parsing import Definition, GroupSource
from pistage.core.definition.templates.runtime_expressions import LateString
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.plan import When
from pistage.core.values.nodes import SourcePosition
from pistage.value import Frozen

_NO_SETTINGS = SharedSettings()
_NO_IMAGES = InheritedImages()
_NO_REACTIONS = Reactions()


class Use(Frozen):
    """One use of a definition, at the root or by a `dep`. Two uses of one action do not affect each other."""

    definition: Definition
    scope: Scope
    far: SharedSettings = _NO_SETTINGS  # those of the caller's group and definition, which apply last
    own: SharedSettings = _NO_SETTINGS  # the definition's own, filled in by `Expander.settled`
    chain: tuple[str, ...] = ()
    images: InheritedImages = _NO_IMAGES
    beside: SharedSettings = _NO_SETTINGS  # the keys beside the `dep`
    reactions: Reactions = _NO_REACTIONS
    entry: LeftContainer | None = None  # the container of the step before the `dep`
    skip_reason: str | None = None
    conditions: tuple[LateString, ...] = ()  # late ones, of the steps that led here and of the action itself
    when: When | None = None
    is_file: bool = False  # of the commit, and no action
    caller: tuple[DocumentReport, SourcePosition] | None = None  # the step at the root that led here

    @property
    def is_root(self) -> bool:
        return not self.chain

    @property
    def title(self) -> str | None:
        """The action or the file for people; None at the root."""
        return None if self.is_root else self.chain[-1] if self.is_file else self.definition.name

    @property
    def is_alone(self) -> bool:
        """Whether this is an action that its caller gives nothing but parameters, resources and times."""
        return not self.is_root and not self.given_by_caller

    @property
    def given_by_caller(self) -> str:
        """What the caller gives the action that could read its secrets; "" if nothing."""
        if self.images != _NO_IMAGES:
            return "an image"
        if self.reactions != _NO_REACTIONS:
            return "'on'"
        return self.beside.key_that_reaches_in or self.far.key_that_reaches_in

    def asking(self, settings: SharedSettings) -> SharedSettings:
        """The settings, whose secrets know this action. `isolation` takes that back where it is shared."""
        return settings if self.is_root or self.is_file else settings.asked_by(self.chain[-1])


def has_own_images(definition: Definition, actions_with_images: Collection[str]) -> bool:
    """Whether every group begins in an image of the definition, or in that of an action which it begins with."""
    return definition.image is not None or all(_has_image(group, actions_with_images) for group in definition.groups)


def _has_image(group: GroupSource, actions_with_images: Collection[str]) -> bool:
    return group.image is not None or any(
        step.node.get("image") is not None or (step.dep is not None and step.dep.text in actions_with_images)
        for step in group.steps[:1]
    )
