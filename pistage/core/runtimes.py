"""The names of the agent runtimes, and the image pull policies of the container runtimes."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Literal, get_args

RuntimeName = Literal["docker", "oci", "kubernetes", "sandbox", "host"]
RUNTIMES: Final[tuple[RuntimeName, ...]] = get_args(RuntimeName)
#: The runtimes that run steps in container images.
WITH_IMAGES: Final = frozenset({"docker", "oci", "kubernetes"})


class PullPolicy(StrEnum):
    """An image pull policy. Without one, the agent resolves a tag in its registry and falls back to the local copy."""

    ALWAYS = "always"  # the registry must respond, even for an image that was built locally
    MISSING = "missing"  # any local copy is used as it is
    NEVER = "never"  # the image must be present
