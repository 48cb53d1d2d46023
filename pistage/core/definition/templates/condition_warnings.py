"""Detection of misleading `when` conditions, most of which are always true or never true."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

from jinja2 import nodes

from pistage.core.bounded_cache import compile_regex
from pistage.core.definition.templates.expressions import QUOTED_TEXT, is_path, paths_of, walk
from pistage.core.definition.templates.git_values import GIT, has_git_context
from pistage.core.definition.templates.runtime_expressions import MATRIX
from pistage.core.definition.templates.scope import Scope
from pistage.core.plans.git import BRANCHES, TAGS, GitEvent
from pistage.core.plans.plan import When
from pistage.core.values.nodes import shortened

_AS_LIST: Final = "for example, write .branch in ['main', 'master']"
_AS_NO_LIST: Final = "for example, write .branch not in ['main', 'master']"
_REF_NAMES: Final = frozenset({"branch", "tag", "base", "default_branch"})
_QUOTED: Final = re.compile(QUOTED_TEXT, re.DOTALL)
#: Matches a string that starts with a parameter, such as `.branch`, or that contains `==` or `!=`.
_LIKE_A_CONDITION: Final = re.compile(r"^\s*(?:not )?\.\w|[=!]=")


class ConditionProblem(NamedTuple):
    """A problem found in a `when` condition, with a hint on how to fix it."""

    what: str
    hint: str


def condition_problems(text: str, tree: nodes.Node, scope: Scope) -> Iterator[ConditionProblem]:
    """Yield the problems in the condition `text`, whose parsed expression is `tree`."""
    if isinstance(tree, nodes.Const) and _LIKE_A_CONDITION.search(str(tree.value)):
        yield ConditionProblem("everything is quoted twice, and a string is always true", "remove one pair of quotes")
    if _has_adjacent_strings(text):
        yield ConditionProblem("two strings have nothing between them, so they are joined", "put a comma between them")
    # `a or b or c` is parsed as `(a or b) or c`. The walk meets the outer node first and checks the whole chain there,
    # so the ids of the inner nodes are noted in order to skip them.
    inner: set[int] = set()
    for node in walk(tree):
        if isinstance(node, nodes.Or | nodes.And):
            inner |= {id(one) for one in (node.left, node.right) if type(one) is type(node)}
            if id(node) not in inner:
                yield from _of_alternatives(node)
        elif isinstance(node, nodes.Compare) and node.ops[0].op in {"eq", "ne", "in", "notin"}:
            yield from _of_comparison(node.expr, node.ops[0], scope)
        # `scope.late` describes the values that runtime expressions can read. Its `versions` maps each matrix dimension
        # that has a value such as 3.10 to that value.
        if isinstance(node, nodes.Compare) and scope.late is not None and scope.late.versions:
            yield from _of_version(node, scope.late.versions)


def _has_adjacent_strings(text: str) -> bool:
    """Return whether only whitespace separates two quoted strings, as in `['main' 'master']`."""
    return any(text[one.end() : other.start()].isspace() for one, other in pairwise(_QUOTED.finditer(text)))


def _of_version(node: nodes.Compare, versions: Mapping[str, str]) -> Iterator[ConditionProblem]:
    """Yield a problem if a condition compares matrix versions as numbers, which makes 3.10 less than 3.9."""
    dimensions = [path[1] for path in paths_of({MATRIX}, node) if len(path) == 2]  # "python" for `.matrix.python`
    names = [name for name in dimensions if name in versions]
    numbers = [str(one.value) for one in walk(node) if isinstance(one, nodes.Const) and isinstance(one.value, float)]
    for name in names:
        version = versions[name]
        major = version.partition(".")[0]
        # For the version 3.10, look for a number such as 3.9.
        if any(compile_regex(rf"{major}\.\d").fullmatch(number) for number in numbers):
            hint = f"compare a version as a string: == '{version}', or in ['{version}', …]"
            yield ConditionProblem(f"{version} is read as a decimal number, so 3.10 is 3.1 and less than 3.9", hint)


def _of_alternatives(node: nodes.Or | nodes.And) -> Iterator[ConditionProblem]:
    """Yield the problems in a chain of `or` or of `and`, such as `.branch == 'main' or 'master'`."""
    parts = list(_parts_of(node, type(node)))
    if isinstance(node, nodes.Or):
        if any(isinstance(one, nodes.Compare) and _is_compared_value(other) for one, other in pairwise(parts)):
            yield ConditionProblem("the value after 'or' is always true: nothing is compared to it", _AS_LIST)
        if _compares_with_two_strings(parts, "ne"):  # `.a != 'x' or .a != 'y'`
            yield ConditionProblem("one of the two '!=' is always true", _AS_NO_LIST)
    elif _compares_with_two_strings(parts, "eq"):  # `.a == 'x' and .a == 'y'`
        yield ConditionProblem("one of the two '==' is never true", _AS_LIST)


def _compares_with_two_strings(parts: list[nodes.Node], operator: str) -> bool:
    """Return whether `parts` compare the same expression with two different strings, using `operator`."""
    strings_of: dict[str, set[str]] = {}  # keyed by the `repr` of the expression on the left
    for part in parts:
        if not isinstance(part, nodes.Compare) or part.ops[0].op != operator:
            continue
        other = part.ops[0].expr
        if isinstance(other, nodes.Const) and isinstance(other.value, str):
            strings_of.setdefault(repr(part.expr), set()).add(other.value)
    return any(len(strings) > 1 for strings in strings_of.values())


def _of_comparison(left: nodes.Node, right: nodes.Operand, scope: Scope) -> Iterator[ConditionProblem]:
    """Yield the problems in a comparison with `==`, `!=`, `in` or `not in`. `right` includes the operator."""
    name = left.name if isinstance(left, nodes.Name) else ""  # "" unless the left side is a plain parameter
    is_negated = right.op in {"ne", "notin"}
    is_membership = right.op in {"in", "notin"}
    hint = _AS_NO_LIST if is_negated else _AS_LIST
    if isinstance(right.expr, nodes.Or) and _is_compared_value(right.expr.left):  # `.branch == ('main' or 'master')`
        yield ConditionProblem("only the first of the values in parentheses is compared", hint)
    is_list = isinstance(right.expr, nodes.List | nodes.Tuple)
    if is_list and not is_membership and isinstance(scope.values.get(name), str):  # `.branch == ['main', 'master']`
        effect = "is always true" if is_negated else "is never true"
        yield ConditionProblem(f"a string is compared to a list, which {effect}", hint)
    items = _compared_items(right.expr, is_membership=is_membership)
    texts = [one.value for one in items if isinstance(one, nodes.Const) and isinstance(one.value, str)]
    is_single_string = len(items) == 1 and len(texts) == 1
    if is_membership and is_single_string and "," in texts[0]:  # `.branch in ['main, master']`
        yield ConditionProblem("the list has a single string, with a comma in it", hint)
    yield from _of_fact(left, texts, scope)
    for text in texts:
        yield from _of_text(name, text, scope)


def _compared_items(right: nodes.Node, *, is_membership: bool) -> list[nodes.Node]:
    """Return the single values that the left side is compared with: a list's items after `in`, or one after `==`."""
    if isinstance(right, nodes.List | nodes.Tuple):
        return list(right.items) if is_membership else []
    return [] if is_membership else [right]


def _of_text(name: str, text: str, scope: Scope) -> Iterator[ConditionProblem]:
    """Yield a problem if the parameter `name` is compared with a `text` that has a `*`, or is not among its options."""
    options = _options_of(name, scope) if text else ()  # a comparison with '' is always allowed
    if len(text) > 1 and "*" in text and text not in options:
        hint = "for a part of a string, write 'release/' in .branch; for the character itself, 'a' ~ '*'"
        yield ConditionProblem(f"the '*' of '{shortened(text, 40)}' is not a wildcard", hint)
    elif options and text not in options:
        what = f"'{shortened(text, 40)}' is not a valid value of '{shortened(name, 40)}'"
        yield ConditionProblem(what, f"its values are {shortened(', '.join(options))}")


def _of_fact(left: nodes.Node, texts: list[str], scope: Scope) -> Iterator[ConditionProblem]:
    """Yield a problem if a field of `.git` is compared with a string that it can never equal."""
    if not has_git_context(scope) or not is_path(left):
        return
    path = next(paths_of({GIT}, left), ())  # such as ("git", "branch")
    if not path:
        return
    for text in texts:
        if path[-1] in _REF_NAMES and text.startswith((BRANCHES, TAGS)):
            name = shortened(text.split("/", 2)[2], 40)  # "main" for "refs/heads/main"
            yield ConditionProblem(
                f".{'.'.join(path)} has a name without 'refs/…/'", f"write '{name}', or compare .git.ref"
            )
        elif path[1:] == ("event",) and text not in set(GitEvent):
            yield ConditionProblem(f"'{shortened(text, 40)}' is not an event", f"the events are {', '.join(GitEvent)}")


def _options_of(name: str, scope: Scope) -> tuple[str, ...]:
    """Return the values that the input `name` can have, according to its `options`.

    Return () if the options no longer apply, because a `with` key has set the parameter to some other value.
    """
    options = scope.options.get(name, ())
    value = scope.values.get(name)
    return options if value is None or value in options else ()


def _parts_of(node: nodes.Node, kind: type[nodes.BinExpr]) -> Iterator[nodes.Node]:
    """Flatten a parsed expression such as `a or b or c` into its operands, `a`, `b` and `c`.

    `kind` is the operator to split at.
    """
    if isinstance(node, kind):
        yield from _parts_of(node.left, kind)
        yield from _parts_of(node.right, kind)
    else:
        yield node


def _is_compared_value(node: nodes.Node) -> bool:
    """Return whether `node` is a literal such as 'master' or 3, which its author probably meant to compare with.

    Literals that make sense on their own in a condition do not count: `true`, 'always' and the like, and falsy values.
    """
    if not isinstance(node, nodes.Const) or not node.value:
        return False
    return node.value is not True and node.value not in set(When)
