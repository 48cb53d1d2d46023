"""Walks a pipeline file of Pistage or of another CI tool, and tells for each string what it is used for.

The lint checks in `interpolation` depend on that. `$HOME` is correct in `run`, which a shell reads, but stays in the
string in `workdir`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import Final

from pistage.core.definition.document.declaration import NOTE
from pistage.core.definition.other_tools.documents import OtherTool
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, walk_nodes
from pistage.value import Frozen, replace


class StringUse(Enum):
    """What a string in a pipeline file is for: a script, a name, literal text, and so on.

    This determines whether a variable in the string is expanded. For example, a shell expands `$HOME` in a script, but
    nothing expands `$HOME` in literal text.
    """

    OTHER = auto()  # no special rule applies
    SCRIPT = auto()  # a shell or an interpreter reads it
    LITERAL = auto()  # passed on without expansion
    NAME = auto()
    INPUT = auto()  # a template whose result is data for a program, so only `${{ … }}` is suspicious in it
    UNREAD = auto()  # a note, or a condition, which has its own checks


#: Maps a key of Pistage or another tool to the use of all strings below it.
USE_OF_KEY: Final = {
    key: use
    for use, keys in (
        (
            StringUse.SCRIPT,
            "run script commands before_script after_script command entrypoint entryPoint args reentry failed health",
        ),
        (
            StringUse.LITERAL,
            "env environment variables settings cache artifacts reports workdir working-directory dir"
            " directory image user volumes params stdout stderr",
        ),
        (StringUse.NAME, "name run-name"),
        (StringUse.UNREAD, "description todo when if rules only except workflow inputs"),
        (StringUse.INPUT, "stdin"),
        (StringUse.OTHER, "with matrix outputs secrets notify schedule"),
    )
    for key in keys.split()
}
#: Keys whose value is a mapping with user-chosen names as keys.
_KEYS_WITH_NAMES: Final = frozenset({"tasks", "uses", "jobs", "steps", "pipeline", "services"})
#: Keys whose value is a mapping with variable names as keys.
_VARIABLE_KEYS: Final = ("env", "environment", "variables", "secrets", "id_tokens")
#: Matches a command that interprets an argument as code: by an option, as in `sh -ec` or `node -e`, or always.
_HAS_CODE: Final = re.compile(r"(?:^|\s)-[a-z]{0,5}[ce][a-z]{0,5}\s|\b(?:awk|jq|envsubst)\b")
#: A quick filter. Only strings that match are checked, so it must cover the syntax that each check in `interpolation`
#: looks for.
_MAY_HAVE_MISTAKE: Final = re.compile(r"[$`]|<<|::|\{[{%]|env|source |pipefail|\[\[|&>|=\(")


class StringPlace(Frozen):
    """Where a string occurs in a pipeline file, which determines whether syntax such as `$NAME` in it is a mistake.

    It holds the string's role (such as script or name), its enclosing keys, and the variables that are set there.
    """

    tool: OtherTool | None  # None in a Pistage pipeline file
    has_templates: bool  # false in pipeline JSON
    matrix: frozenset[str]  # the names of matrix dimensions, which other tools expose as variables
    use: StringUse | None = None  # None at the structural levels: pipelines, groups and steps
    section: str = ""  # the enclosing key of the pipeline, task or step: "env" in `env: {TOKEN: …}`
    key: str = ""  # the innermost key: "TOKEN" in that example
    variables: frozenset[str] = frozenset()  # the names of the variables that the file itself sets for this place
    is_plugin: bool = False  # the enclosing step has `settings`, so it is a plugin
    compat: str = ""  # the text of the nearest `compat` key, which asks for another tool's variables; "" if none


def place_of_root(root: MapNode, tool: OtherTool | None) -> StringPlace:
    is_pipeline_json = "pipelineTasks" in root.entries or "pipeline" in root.entries
    return StringPlace(tool=tool, has_templates=not is_pipeline_json, matrix=frozenset())


def strings_in(node: Node, place: StringPlace, *, has_names: bool = False) -> Iterator[tuple[ScalarNode, StringPlace]]:
    """Yield each string in `node` that may contain a mistake, with its place.

    `has_names` means that the keys of `node` are names that the user chose, so that a task named `env` is still a task.
    """
    if isinstance(node, ScalarNode):
        if _MAY_HAVE_MISTAKE.search(node.text):
            yield node, place
    elif isinstance(node, ListNode):
        for item in node.items:
            yield from strings_in(item, place)
    elif place.use is not None:  # a mapping below a key such as `env`, whose strings all have that key's use
        for key, item in node.entries.items():
            yield from strings_in(item, replace(place, key=key))
    else:
        yield from _strings_in_structure(node, place, has_names=has_names)


def _strings_in_structure(
    node: MapNode, place: StringPlace, *, has_names: bool
) -> Iterator[tuple[ScalarNode, StringPlace]]:
    """Walk a pipeline, task or step for `strings_in`. Each key decides the use of the strings below it."""
    own_variables: set[str] = set()
    for key in _VARIABLE_KEYS:
        setting = node.get(key)
        if isinstance(setting, MapNode):
            own_variables.update(setting.entries)
    if token := node.get("provider_token"):
        own_variables.update(one.text for one in walk_nodes(token) if isinstance(one, ScalarNode))
    # For another tool's file, `place` has the variables of the whole file from the start.
    variables = place.variables if place.tool is not None else place.variables | own_variables
    compat = getattr(node.get("compat"), "text", place.compat)  # inherited, unless the node has a scalar `compat`
    place = replace(place, variables=variables, is_plugin="settings" in node.entries, compat=compat)
    for key, item in node.entries.items():
        if has_names:  # `key` is a name, such as that of a task, so it implies no use
            yield from strings_in(item, replace(place, use=None, section=key, key=key))
            continue
        use = _use_of(key, node, place.tool)
        is_ignored_key = re.match(NOTE, key) is not None
        if use is not StringUse.UNREAD and not is_ignored_key:
            inner = replace(place, use=use, section=key, key=key)
            yield from strings_in(item, inner, has_names=key in _KEYS_WITH_NAMES)


def _use_of(key: str, owner: MapNode, tool: OtherTool | None) -> StringUse | None:
    """Return the use of the strings below `key` of the mapping `owner`, or None if the key implies no use."""
    if key == "variables" and tool is OtherTool.WOODPECKER:
        return StringUse.UNREAD  # YAML anchors, which are checked where they are used
    has_entrypoint = "entrypoint" in owner.entries or "entryPoint" in owner.entries
    if key == "command" and tool is None and not has_entrypoint:
        # No shell reads Pistage's `command`, unless the command itself starts one, as in `sh -c …`.
        words = " ".join(one.text for one in walk_nodes(owner.entries[key]) if isinstance(one, ScalarNode))
        return StringUse.SCRIPT if _HAS_CODE.search(words) else StringUse.LITERAL
    return USE_OF_KEY.get(key)
