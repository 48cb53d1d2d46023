"""Decides which tools of a container share a conda environment, and where each environment is.

A set is the tools of one step. It is split into groups: tools that work only if they are installed together. For
example, `python`, `numpy` and `go` form the groups (`python`, `numpy`) and (`go`,). A group's environment is in the
directory of its first tool, so `python` has the same path whichever libraries come with it. A layout maps each set to
the environments of its tools.

A tool "extends" a language if it must be installed in that language's environment, as `numpy` extends `python`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from pistage.agent.tools.records import PYTHON, ToolFacts
from pistage.core.plans.tools import ToolSet, package_of, tools_directory
from pistage.value import Frozen

#: A package and its version.
Tool = tuple[str, str]
_COMPILER_HOME = ""  # stands in for a package name in `_home_of`; no real package has this name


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
        return f"{self.prefix}/.pistage/{_name_of(tool)}"


#: The environment of each tool of a step.
ToolPlaces = dict[Tool, ToolEnvironment]


def packages_in(tools: ToolSet) -> ToolSet:
    """Return the tools under the names of their packages."""
    return tuple(sorted({(package_of(name), version) for name, version in tools}))


def lay_out(sets: Collection[ToolSet], facts: Mapping[Tool, ToolFacts]) -> dict[ToolSet, ToolPlaces]:
    """Place the tools of a container's steps.

    Each group goes into the directory of its first tool. Two groups can compete for a directory, for example
    (`python`, `numpy`) of one step and (`python`, `pandas`) of another. The first group gets the directory of `python`.
    The second is "displaced" to a directory that is named after its step's whole set of tools.
    """
    environment_at: dict[str, ToolEnvironment] = {}  # by root directory
    layout: dict[ToolSet, ToolPlaces] = {}
    displaced: dict[ToolSet, list[Tool]] = {}
    groups = [group for step_tools in sets for group in _groups_of(step_tools, facts)]
    # The largest groups go first, so that a smaller group can use an environment that already has its tools.
    for group in sorted(groups, key=lambda group: len(group.members), reverse=True):
        root = tools_directory((group.members[0],))
        environment = environment_at.setdefault(root, ToolEnvironment(root=root, tools=tuple(sorted(group.members))))
        if set(group.members) <= set(environment.tools):
            layout.setdefault(group.step_tools, {}).update(dict.fromkeys(group.members, environment))
        else:
            displaced.setdefault(group.step_tools, []).extend(group.members)
    for step_tools, displaced_tools in displaced.items():
        environment = ToolEnvironment(root=tools_directory(step_tools), tools=tuple(sorted(set(displaced_tools))))
        layout.setdefault(step_tools, {}).update(dict.fromkeys(displaced_tools, environment))
    return layout


def links_of(layout: Mapping[ToolSet, ToolPlaces], facts: Mapping[Tool, ToolFacts]) -> dict[str, str]:
    """Return the symbolic links of a container, with their targets.

    There are two kinds of link:

    - `bin` in a tool's own directory points to the tool's programs. The programs therefore have the same path even if
      the tool is installed in another tool's environment.
    - `env` in the directory of a whole set points to the environment that has the set's Python. This is a legacy path:
      Pistage 0.6 installed Python there, and virtual environments from that time still refer to it.
    """
    roots = {environment.root for places in layout.values() for environment in places.values()}
    links: dict[str, str] = {}
    for tools, places in layout.items():
        for tool, environment in places.items():
            links.setdefault(programs_link(tool), f"{environment.directory_of(tool)}/bin")
        pythons = _tools_with_python(places, facts)
        if pythons and tools_directory(tools) not in roots:
            links[f"{tools_directory(tools)}/env"] = places[pythons[0]].prefix
    return links


def programs_link(tool: Tool) -> str:
    return f"{tools_directory((tool,))}/bin"


def libraries_to_link(places: ToolPlaces, facts: Mapping[Tool, ToolFacts]) -> list[tuple[str, str, str]]:
    """Return the shared libraries that a step's `python` tool would not find, because they are in other environments.

    Each item has the prefix of Python, that of a tool, and the names of that tool's libraries.
    """
    pythons = [environment for tool, environment in places.items() if _name_of(tool) == PYTHON]
    missing = []
    for python in pythons:
        for tool, environment in places.items():
            libraries = facts[tool].shared_libraries
            if libraries and tool not in python.tools:
                missing.append((python.prefix, environment.prefix, " ".join(libraries)))
    return missing


def _tools_with_python(places: ToolPlaces, facts: Mapping[Tool, ToolFacts]) -> list[Tool]:
    """Return a step's `python` tools. If it has none, return the tools that extend Python and so bring it along."""
    pythons = [tool for tool in places if _name_of(tool) == PYTHON]
    return pythons or [tool for tool in places if PYTHON in facts[tool].extends]


class _Group(Frozen):
    """Tools of one step that must be installed together."""

    step_tools: ToolSet  # all tools of that step
    members: tuple[Tool, ...]  # the first one determines the directory


def _groups_of(step_tools: ToolSet, facts: Mapping[Tool, ToolFacts]) -> list[_Group]:
    """Split a step's tools into groups, one for each home (see `_home_of`).

    A library that extends no language could be needed by any of the tools, so it is added to every group.
    """
    common_libraries = [tool for tool in step_tools if facts[tool].is_library and not facts[tool].extends]
    home_by_tool = {tool: _home_of(tool, step_tools, facts) for tool in step_tools if tool not in common_libraries}
    if not home_by_tool:
        return [_Group(step_tools=step_tools, members=tuple(common_libraries))]

    def hosts_first_libraries_last(tool: Tool) -> tuple[bool, bool]:
        is_guest = _name_of(tool) != home_by_tool[tool]
        return is_guest, facts[tool].is_library

    tools_by_home: dict[str, list[Tool]] = {}
    for tool in sorted(home_by_tool, key=hosts_first_libraries_last):
        tools_by_home.setdefault(home_by_tool[tool], []).append(tool)
    return [_Group(step_tools=step_tools, members=(*tools, *common_libraries)) for tools in tools_by_home.values()]


def _home_of(tool: Tool, tools: ToolSet, facts: Mapping[Tool, ToolFacts]) -> str:
    """Return a tool's home: the name of the package whose environment it joins, which may be its own name.

    For example, the home of both `python` and `numpy` is "python". C compilers search only their own environment, so
    they share `_COMPILER_HOME` with all tools that have C headers.
    """
    tool_facts = facts[tool]
    has_compiler = any(facts[other].reads_headers for other in tools)
    if has_compiler and (tool_facts.reads_headers or tool_facts.has_headers):
        return _COMPILER_HOME
    for host in tools:
        if _name_of(host) in tool_facts.extends and not facts[host].is_library:
            # Join the host's home. Leaving this tool out ends the recursion if two tools extend each other.
            return _home_of(host, tuple(other for other in tools if other != tool), facts)
    # No tool of the step hosts it. A library goes by the language that it extends, and a program by its own name.
    return tool_facts.extends[0] if tool_facts.is_library else _name_of(tool)


def _name_of(tool: Tool) -> str:
    package, _version = tool
    return package
