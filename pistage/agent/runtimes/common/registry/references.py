"""Parses image references (`[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`) and fills in the defaults that engines use."""

from __future__ import annotations

import re
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.core.plans.plan import FailureClass
from pistage.core.plans.registries import DOCKER_HUB, NAME_AND_TAG, registry_host, registry_of, without_registry
from pistage.core.values.text import truncate_end
from pistage.errors import PistageError
from pistage.value import Frozen

DIGEST: Final = r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}"
# Has three groups: the repository, the optional tag and the optional digest.
_NAME: Final = re.compile(rf"{NAME_AND_TAG}(?:@({DIGEST}))?")
_REPOSITORY_GROUP: Final = 1
_REPOSITORY_CHARS_MAX: Final = 255


class ImageReference(Frozen):
    """A fully qualified image reference. It has a tag, a digest or both. With a digest, the tag is ignored."""

    registry: str
    repository: str
    tag: str = ""
    digest: str = ""

    def __str__(self) -> str:
        tag = f":{self.tag}" if self.tag else ""
        digest = f"@{self.digest}" if self.digest else ""
        return f"{self.registry}/{self.repository}{tag}{digest}"


def parse_reference(name: str) -> ImageReference:
    """Parse an image name. Raises ExecutionError `pull` if it is invalid. The parts need no escaping in a URL."""
    shown = repr(truncate_end(name, 200))
    try:
        registry = registry_host(registry_of(name))
    except PistageError as error:
        raise ExecutionError(FailureClass.PULL, f"{shown} is not a valid image name: {error}") from None
    found = _NAME.fullmatch(without_registry(name))
    if found is None or len(found[_REPOSITORY_GROUP]) > _REPOSITORY_CHARS_MAX:
        expected = "[REGISTRY/]NAME[:TAG][@sha256:DIGEST], with NAME in lower case"
        raise ExecutionError(FailureClass.PULL, f"{shown} is not a valid image name: expected {expected}")
    repository, tag, digest = found.groups(default="")
    if registry == DOCKER_HUB and "/" not in repository:
        repository = f"library/{repository}"
    if not tag and not digest:
        tag = "latest"
    return ImageReference(registry=registry, repository=repository, tag=tag, digest=digest)
