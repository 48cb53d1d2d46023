"""The names of the runtimes, and the pull policies of those that run images."""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Literal, get_args

RuntimeName = Literal["docker", "oci", "kubernetes", "sandbox", "host"]
RUNTIMES: Final[tuple[RuntimeName, ...]] = get_args(RuntimeName)
#: Those that run steps in their images.
WITH_IMAGES: Final = frozenset({"docker", "oci", "kubernetes"})


class PullPolicy(StrEnum):
    """Overrides the default, which resolves a tag in its registry and falls back to the local copy."""

    ALWAYS = "always"  # the registry must answer, even for an image that was built locally
    MISSING = "missing"  # any local copy is used as it is
    NEVER = "never"  # the image must be present
