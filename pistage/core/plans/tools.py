"""The key `tools`: conda packages that a step gets on its PATH, and the names of the caches that hold them."""

from __future__ import annotations

import hashlib
from typing import Final

#: Pairs of a name and a version, sorted by name.
ToolSet = tuple[tuple[str, str], ...]
#: The key of the caches that hold tools, and the prefix of their `files_hash`, which no step's cache has.
TOOLS_KEY: Final = "installed-tools"
#: The names that differ from those of their packages.
_PACKAGES: Final = {"node": "nodejs", "java": "openjdk", "kubectl": "kubernetes-client", "helm": "kubernetes-helm"}


def package_of(name: str) -> str:
    """Return the name of the conda package that provides a tool."""
    return _PACKAGES.get(name, name)


def match_specs(tools: ToolSet) -> list[str]:
    """Return the tools as conda's match specifications, in which `=1.2` means any 1.2.x."""
    return sorted(package_of(name) + "=" * (version[0] not in "<>=!") + version for name, version in tools)


def tools_directory(tools: ToolSet) -> str:
    """Return where a container has these tools. Installed files contain this path, so they cannot move."""
    return f"/pistage/tools-{hashlib.sha256(' '.join(match_specs(tools)).encode()).hexdigest()[:16]}"


def tools_line(tools: ToolSet) -> str:
    """Return the key as a pipeline file would have it."""
    return "tools: {" + ", ".join(f"{name}: '{version}'" for name, version in tools) + "}"
