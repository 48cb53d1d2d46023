"""Detection of unused parameters: those passed to a pipeline, action or step that never reads them."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from pistage.core import limits
from pistage.core.definition.templates.rendering import Renderer
from pistage.core.definition.templates.template import is_template
from pistage.core.definition.templates.values import Value, value_of
from pistage.core.plans.env_vars import PARAMETER_PREFIX, variable_of
from pistage.core.plans.plan import When
from pistage.core.values.nodes import (
    NOT_IN_THE_DOCUMENT,
    ListNode,
    MapNode,
    Node,
    Path,
    ScalarNode,
    SourcePosition,
    shortened,
)
from pistage.core.values.scalars import ScalarKind
from pistage.errors import closest_match
from pistage.value import Frozen, replace

_VARIABLE = re.compile(rf"{PARAMETER_PREFIX}[A-Z0-9_]+")
_COMPARED_MAX: Final = 20  # unknown names that get a suggestion; each is compared with up to 1,000 names
_WORDS: Final = frozenset(When)  # the fixed values of `when`, such as `failure`, which are not expressions

#: `DocumentReport.error`, `slip` or `warn`.
Note = Callable[[SourcePosition, str, str, str], None]


class UsedParameters(Frozen, kw_only=False):
    """The parameters that a file or step declares, or uses by name (`{{ .repo }}`) or as PISTAGE_PARAM_REPO."""

    names: frozenset[str]
    variables: frozenset[str]

    def unused(self, given: Collection[str]) -> Iterator[tuple[str, str | None]]:
        """Yield each supplied parameter name in `given` that nothing uses, with the name that was probably intended, or
        None.

        A suggested name is one that is used but was not supplied.
        """
        unused_names = [name for name in given if name not in self.names and variable_of(name) not in self.variables]
        known = self.names | {variable.removeprefix(PARAMETER_PREFIX).lower() for variable in self.variables}
        wanted = sorted(known.difference(given)) if unused_names else []
        for number, name in enumerate(unused_names[: limits.FINDINGS_MAX]):
            yield name, closest_match(name, wanted) if number < _COMPARED_MAX else None


def used_in(node: MapNode, renderer: Renderer) -> UsedParameters:
    """Collect the parameters that a pipeline file or step uses, in order to detect unused ones.

    This includes references in any of its strings, and the names that its own `with` sets.
    """
    declared = node.get("with")
    names = set(declared.entries) if isinstance(declared, MapNode) else set()
    variables = set(map(variable_of, names))
    for outer_key, key, text in _texts_below(node):
        variables.update(_VARIABLE.findall(text))
        if is_template(text):
            # Braces in a step's `script` belong to the script's language. A parameter named `script` is ordinary text.
            is_code = key == "script" and outer_key != "with"
            if not is_code:
                names |= renderer.names_in(text)
        elif (key or outer_key) == "when" and text not in _WORDS:
            # A condition is an expression without braces. As an item of a list, it has no key of its own.
            names |= renderer.names_in("{{" + text + "}}")
    return UsedParameters(frozenset(names), frozenset(variables))


def _texts_below(root: Node) -> Iterator[tuple[str, str, str]]:
    """Yield every string in the YAML tree `root`, as (parent key, key, string).

    For example, `env: {A: x}` yields ("env", "A", "x"). A missing key is "". The keys are tracked during the walk
    instead of read from `node.path`, because a node reached through a YAML alias has the path of its anchor.
    """
    pending: list[tuple[str, str, Node]] = [("", "", root)]
    while pending:
        outer_key, key, node = pending.pop()
        match node:
            case MapNode():
                pending += [(key, name, item) for name, item in node.entries.items()]
            case ListNode():
                pending += [(key, "", item) for item in node.items]
            case ScalarNode(kind=ScalarKind.TEXT):
                yield outer_key, key, node.text


def check_given(node: MapNode, given: Collection[str], renderer: Renderer, refuse: Note, warn: Note) -> None:
    """Report the run parameters in `given` that the pipeline file `node` does not use.

    A name that resembles a used one is probably a typo, and is reported with `refuse`. Any other gets `warn`.
    """
    if not given:
        return
    used = used_in(node, renderer)
    # The parameters of schedules are reported by `check_schedules`.
    scheduled = {name for with_ in _parameters_of_schedules(node) for name in with_.entries}
    for name, near in used.unused([name for name in given if name not in scheduled]):
        report_unused(replace(NOT_IN_THE_DOCUMENT, path=Path() / "with" / name), name, near, refuse if near else warn)


def check_schedules(node: MapNode, renderer: Renderer, refuse: Note, warn: Note) -> None:
    """Report the parameters of the file's schedules that the file does not use."""
    for with_ in _parameters_of_schedules(node):
        for name, near in used_in(node, renderer).unused(with_.entries):
            report_unused(with_.keys[name], name, near, refuse if near else warn)


def has_value_in_file(node: MapNode, name: str, value: Value) -> bool:
    """Return whether the file `node` itself gives a parameter this value, in its `with` or in that of a schedule."""
    mappings = (node.get("with"), *_parameters_of_schedules(node))
    written = (mapping.get(name) for mapping in mappings if isinstance(mapping, MapNode))
    return any(one is not None and value_of(one) == value for one in written)


def report_unused(at: SourcePosition, name: str, near: str | None, note: Note, whose: str = "") -> None:
    """Report that nothing uses the parameter `name`, and suggest `near` as the intended spelling if it is given.

    `whose` is a phrase for the message, such as " in the action 'X'".
    """
    hint = f"did you mean '{near}'?" if near else f"steps can read it as {variable_of(name)}"
    note(at, "unused-parameter", f"nothing{whose} uses the parameter '{shortened(name, 40)}'", hint)


def _parameters_of_schedules(node: MapNode) -> Iterable[MapNode]:
    schedules: Node | None = node.get("schedule")
    for item in schedules.items if isinstance(schedules, ListNode) else (schedules,):
        with_ = item.get("with") if isinstance(item, MapNode) else None
        if isinstance(with_, MapNode):
            yield with_
