"""The key `tools`: conda packages that a step gets on its PATH, and the names of the caches that hold them."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Final

#: Pairs of a name and a version, sorted by name.
ToolSet = tuple[tuple[str, str], ...]
#: A cache is identified by a key and a `files_hash`. All caches of tools have this key, and their `files_hash` starts
#: with it too. That tells them apart from a step's own cache with the same key.
TOOLS_KEY: Final = "installed-tools"
#: The prefix of the `files_hash` of tools that are installed one by one. Pistage 0.6 installed a step's tools together.
TOOLS_LAYOUT: Final = f"{TOOLS_KEY}-v3-"
#: An entry of a step's `env` that lists the variables which the step sets itself, as in "CC JAVA_HOME".
#: The list is not a field of the step, because older agents refuse unknown fields. They ignore this entry, since every
#: agent drops the entries of `env` that start with PISTAGE_.
OWN_VARIABLES: Final = "PISTAGE_OWN_VARIABLES"
_SHELL_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
#: The conda package of each tool whose package has another name.
_PACKAGES: Final = {"node": "nodejs", "java": "openjdk", "kubectl": "kubernetes-client", "helm": "kubernetes-helm"}


def package_of(name: str) -> str:
    """Return the name of the conda package that provides a tool."""
    return _PACKAGES.get(name, name)


def match_specs(tools: ToolSet) -> list[str]:
    """Return the tools as conda's match specifications, in which `=1.2` means any 1.2.x."""
    specs = set()
    for name, version in tools:
        operator = "" if version[0] in "<>=!" else "="
        specs.add(package_of(name) + operator + version)
    return sorted(specs)


def tools_directory(tools: ToolSet) -> str:
    """Return where a container has these tools. Installed files contain this path, so they cannot move."""
    return f"/pistage/tools-{hashlib.sha256(' '.join(match_specs(tools)).encode()).hexdigest()[:16]}"


def tools_directories(sets: Iterable[ToolSet]) -> list[str]:
    """Return all directories that a container may need for these sets: that of each set, and that of each tool."""
    directories = set()
    for tools in sets:
        if tools:
            directories.add(tools_directory(tools))
            directories.update(tools_directory((tool,)) for tool in tools)
    return sorted(directories)


def with_own_variables(env: Mapping[str, str], names: Iterable[str]) -> Mapping[str, str]:
    """Return a step's `env` with `names`, the variables that the step sets itself, listed under `OWN_VARIABLES`.

    A package may set variables too, such as JAVA_HOME. For the listed names, the step's value wins.
    """
    own = " ".join(sorted(names))
    return {**env, OWN_VARIABLES: own} if own else env


def own_variables(env: Mapping[str, str]) -> list[str]:
    """Return the variables marked by `with_own_variables`, whose values win over those that a package sets.

    PATH is left out, because tools always add to it. So is any name that a shell cannot assign.
    """
    names = env.get(OWN_VARIABLES, "").split()
    return [name for name in names if _SHELL_NAME.fullmatch(name) and name != "PATH"]


def tools_line(tools: ToolSet) -> str:
    """Return the tools as a line of a pipeline file, such as `tools: {node: '22'}`."""
    return "tools: {" + ", ".join(f"{name}: '{version}'" for name, version in tools) + "}"
