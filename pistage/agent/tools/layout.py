"""Decides which tools of a container share a conda environment, and where each environment is."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from pistage.agent.tools.records import PYTHON, ToolFacts
from pistage.core.plans.tools import ToolSet, package_of, tools_directory
from pistage.value import Frozen

#: A package and its version.
Tool = tuple[str, str]


class ToolEnvironment(Frozen):
    """The conda environment in `root`/env, which is installed and cached as a whole."""

    root: str
    tools: ToolSet

    @classmethod
    def of(cls, tool: Tool) -> ToolEnvironment:
        """Return the environment that has only this tool."""
        return cls(root=tools_directory((tool,)), tools=(tool,))

    @property
    def prefix(self) -> str:
        return f"{self.root}/env"

    def directory_of(self, tool: Tool) -> str:
        """Return the directory in which arrange.sh describes a tool."""
        return f"{self.prefix}/.pistage/{tool[0]}"


#: The environment of each tool of a step.
ToolPlaces = dict[Tool, ToolEnvironment]


def packages_in(tools: ToolSet) -> ToolSet:
    """Return the tools under the names of their packages."""
    return tuple(sorted({(package_of(name), version) for name, version in tools}))


def lay_out(sets: Collection[ToolSet], facts: Mapping[Tool, ToolFacts]) -> dict[ToolSet, ToolPlaces]:
    """Place the tools of a container's steps.

    A tool has its own environment, which its libraries join. If steps need different libraries in one environment, the
    later ones use the directory of their whole set.
    """
    taken: dict[str, ToolEnvironment] = {}
    layout: dict[ToolSet, ToolPlaces] = {}
    groups = [(tools, group) for tools in sets for group in _groups_of(tools, facts)]
    displaced: dict[ToolSet, list[Tool]] = {}
    for tools, group in sorted(groups, key=lambda one: -len(one[1])):
        root = tools_directory(group[:1])
        environment = taken.setdefault(root, ToolEnvironment(root=root, tools=tuple(sorted(group))))
        if set(group) <= set(environment.tools):
            layout.setdefault(tools, {}).update(dict.fromkeys(group, environment))
        else:
            displaced.setdefault(tools, []).extend(group)
    for tools, rest in displaced.items():
        environment = ToolEnvironment(root=tools_directory(tools), tools=tuple(sorted(rest)))
        layout.setdefault(tools, {}).update(dict.fromkeys(rest, environment))
    return layout


def links_of(layout: Mapping[ToolSet, ToolPlaces], facts: Mapping[Tool, ToolFacts]) -> dict[str, str]:
    """Return the symbolic links of a container, with their targets.

    `bin` gives a tool's programs one path, even in another tool's environment. `env` leads from the directory of a
    whole set to its Python, because virtual environments of Pistage 0.6 name that path.
    """
    roots = {environment.root for places in layout.values() for environment in places.values()}
    links: dict[str, str] = {}
    for tools, places in layout.items():
        for tool, environment in places.items():
            links.setdefault(programs_link(tool), f"{environment.directory_of(tool)}/bin")
        pythons = [one for one in places if one[0] == PYTHON] or [one for one in places if PYTHON in facts[one].needs]
        if pythons and tools_directory(tools) not in roots:
            links[f"{tools_directory(tools)}/env"] = places[pythons[0]].prefix
    return links


def programs_link(tool: Tool) -> str:
    return f"{tools_directory((tool,))}/bin"


def _groups_of(tools: ToolSet, facts: Mapping[Tool, ToolFacts]) -> list[ToolSet]:
    """Split a step's tools into those that must be installed together. The first of each group gives it its path."""
    groups: dict[str, list[Tool]] = {}  # by the package that hosts them, or "" for C compilers and other libraries
    compiles = any(facts[tool].reads_headers for tool in tools)
    for tool in tools:
        if compiles and (facts[tool].reads_headers or facts[tool].has_headers):
            groups.setdefault("", []).append(tool)
        elif not facts[tool].is_library:
            groups.setdefault(tool[0], []).append(tool)
    hosts = [PYTHON, *groups]
    for tool in tools:
        if facts[tool].is_library:
            host = next((one for one in hosts if one in facts[tool].needs), "")
            groups.setdefault(host, []).append(tool)
    return [tuple(group) for group in groups.values()]
