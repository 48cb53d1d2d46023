"""The names of the runtimes, by which configuration, command line and agents choose one."""

from __future__ import annotations

from typing import Final, Literal, get_args

RuntimeName = Literal["docker", "oci", "kubernetes", "sandbox", "host"]
RUNTIMES: Final[tuple[RuntimeName, ...]] = get_args(RuntimeName)
#: Those that run steps in their images.
WITH_IMAGES: Final = frozenset({"docker", "oci", "kubernetes"})
