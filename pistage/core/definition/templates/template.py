"""Parsing and rendering of templates: strings with `{{ … }}` and `{% if … %}`.

Everything else is left unchanged, including `${VAR}`, `$(…)`, `${#VAR}` and `{%s}`. A `-` inside the braces strips the
adjacent whitespace. Numbers render as written, booleans as `true` and `false`, and rendered text is never rendered
again.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from pistage.core import limits
from pistage.core.definition.templates.values import (
    RAW_HINT,
    Expression,
    Fuel,
    MissingParameter,
    TemplateError,
    Value,
    is_truthy,
    text_of,
)
from pistage.core.values.nodes import Node, ScalarNode, walk_nodes
from pistage.value import Frozen, Mutable, field
lazy from pistage.core.definition.templates.evaluation import evaluate
lazy from pistage.core.definition.templates.expressions import parse_expression

#: Jinja2's tag names, which make `{%` start a tag. Only `if`, `elif`, `else`, `endif` and `raw` are allowed.
_TAGS = "if|elif|else|import|from|include|extends|(?:end)?(?:if|raw|for|set|macro|call|filter|block|with|autoescape)"
#: The start of a template: `{{`, or `{%` before one of these tags.
_OPEN = re.compile(r"\{\{|\{%(?=[-+]?\s*(?:" + _TAGS + r")\b)")
#: One token between the braces: a quoted string, in which `}}` closes nothing, other text, or a single `%` or `}`.
_PART = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[^'"%}]+|[%}]""", re.DOTALL)
_ENDRAW = re.compile(r"\{%(-?)\s*endraw\s*(-?)%\}")  # the groups strip the whitespace before and after the tag
_BRANCHES_MAX = 16  # the nesting depth of `if`


class Branching(Frozen, kw_only=False):
    """An `if` block of a template.

    Each branch is a condition and a body. The first branch with a true condition is rendered. The `else` branch has
    None as its condition.
    """

    branches: list[tuple[Expression | None, list[Segment]]]


Segment = str | Expression | Branching


class Template(Frozen, kw_only=False):
    """A parsed template. `names` are the parameters that it requires, and `optional` the others that it uses."""

    segments: list[Segment]
    names: frozenset[str]
    optional: frozenset[str] = frozenset()

    @property
    def expression(self) -> Expression | None:
        """Return the template's expression if it consists of exactly one, otherwise None."""
        only = self.segments[0] if len(self.segments) == 1 else None
        return only if isinstance(only, Expression) else None


def is_template(text: str) -> bool:
    """Return whether `text` contains template syntax."""
    return "{" in text and _OPEN.search(text) is not None


def has_template(node: Node) -> bool:
    """Return whether any string in `node` contains template syntax."""
    return any(isinstance(one, ScalarNode) and is_template(one.text) for one in walk_nodes(node))


def parse_template(text: str, fuel: Fuel | None = None) -> Template:
    """Parse a template, charging the work to the rendering budget `fuel`.

    Raise TemplateError if the template is invalid or too long.
    """
    if len(text) > limits.TEMPLATE_BYTES_MAX:
        raise TemplateError(
            f"a string with templates has {len(text)} characters; the limit is {limits.TEMPLATE_BYTES_MAX}",
            "keep long scripts in a file of the image or the repository",
            "template-too-large",
        )
    return _Parser(text, fuel or Fuel()).parse()


def render(template: Template, names: Mapping[str, Value], fuel: Fuel) -> str:
    """Render a template. Raise TemplateError on failure, with the code `missing-parameter` if a name has no value."""
    pieces = [piece for _, piece in rendered_parts(template.segments, names, fuel)]
    fuel.spend(sum(map(len, pieces)))
    return "".join(pieces)


def rendered_parts(
    segments: Sequence[Segment], names: Mapping[str, Value], fuel: Fuel
) -> Iterator[tuple[Expression | None, str]]:
    """Render a template part by part. Yield (expression, text) for each `{{ }}`, and (None, text) for literal text."""
    for segment in segments:
        match segment:
            case str():
                yield None, segment
            case Expression():
                yield segment, text_of(_evaluated(segment, names, fuel), fuel)
            case Branching():
                for condition, body in segment.branches:
                    if condition is None or is_truthy(_evaluated(condition, names, fuel)):
                        yield from rendered_parts(body, names, fuel)
                        break


def printed_in(segments: Sequence[Segment]) -> Iterator[Expression]:
    """Yield the expressions that a template prints, in all of its branches."""
    for segment in segments:
        if isinstance(segment, Branching):
            for _, body in segment.branches:
                yield from printed_in(body)
        elif isinstance(segment, Expression):
            yield segment


def value_of_expression(expression: Expression, names: Mapping[str, Value], fuel: Fuel) -> Value:
    """Evaluate an expression, preserving its type. Raise TemplateError if it has no value."""
    value = _evaluated(expression, names, fuel)
    if isinstance(value, MissingParameter):
        raise TemplateError(f"the parameter '{value.name}' has no value", code="missing-parameter")
    return value


def _evaluated(expression: Expression, names: Mapping[str, Value], fuel: Fuel) -> Value:
    return evaluate(expression.tree, names, fuel)


class _Parser(Mutable, kw_only=False):
    """Splits a template into segments. `_open` is the stack of `if` blocks that have not ended yet.

    `names` collects the parameters that the expressions read. `guarded` collects those that may lack a value, because
    they are used with `| default(…)` or `is defined`.
    """

    text: str
    fuel: Fuel
    names: set[str] = field(default_factory=set)
    guarded: set[str] = field(default_factory=set)
    segments: list[Segment] = field(default_factory=list)
    _open: list[Branching] = field(default_factory=list)

    def parse(self) -> Template:
        at = 0
        strips_following = False
        while True:
            found = _OPEN.search(self.text, at)
            literal = self.text[at : found.start() if found else len(self.text)]
            self._literal(literal.lstrip() if strips_following else literal, found)
            if found is None:
                break
            at, strips_following = self._braces(found)
        if self._open:
            raise TemplateError("a '{% if %}' has no '{% endif %}'", "end it with {% endif %}")
        return Template(self.segments, frozenset(self.names - self.guarded), frozenset(self.guarded))

    def _literal(self, literal: str, following: re.Match[str] | None) -> None:
        """Add literal text. `following` is the `{{` or `{%` after it, whose `-` strips the text's trailing blanks."""
        if following is not None and self.text.startswith("-", following.end()):
            literal = literal.rstrip()
        if literal:
            self._target.append(literal)

    @property
    def _target(self) -> list[Segment]:
        """Return the list that gets the next segment: the latest branch of the innermost `if`, or the top level."""
        if not self._open:
            return self.segments
        _, body = self._open[-1].branches[-1]
        return body

    def _braces(self, found: re.Match[str]) -> tuple[int, bool]:
        """Parse one `{{ … }}` or `{% … %}`. Return its end offset and whether to strip the following whitespace."""
        is_tag = found.group() != "{{"
        closer = "%}" if is_tag else "}}"
        inner_end = self._end_of(found.end(), closer)
        end = inner_end + len(closer)
        inner = self.text[found.end() : inner_end]
        strips_following = inner.endswith("-") and len(inner) > 1  # a lone `-` belongs to the opening braces
        whitespace_controls = ("-", "+") if is_tag else ("-",)
        if inner.startswith(whitespace_controls):
            inner = inner[1:]
        if strips_following:
            inner = inner[:-1]
        if is_tag:
            word, _, rest = inner.strip().partition(" ")
            if word == "raw":
                return self._raw(end, strips_following)
            self._tag(word, rest)
        else:
            self._target.append(self._expression(inner, "{{ }}"))
        return end, strips_following

    def _end_of(self, start: int, closer: str) -> int:
        """Return the offset of the first `closer` that is outside quotes. `start` is just after the opening braces."""
        at = start
        while at < len(self.text):
            if self.text.startswith(closer, at):
                return at
            found = _PART.match(self.text, at)
            if found is None:
                break
            at = found.end()
        opening = start - len("{{")  # `{%` has the same length
        excerpt = self.text[opening : start + 30].split("\n")[0]
        raise TemplateError(f"the template that starts with '{excerpt}' does not end with '{closer}'", RAW_HINT)

    def _raw(self, start: int, strips_following: bool) -> tuple[int, bool]:
        """Add the text from `start` up to `{% endraw %}` as a literal. The result is as for `_braces`."""
        end = _ENDRAW.search(self.text, start)
        if end is None:
            raise TemplateError("a '{% raw %}' has no '{% endraw %}'", "end it with {% endraw %}")
        literal = self.text[start : end.start()]
        literal = literal.lstrip() if strips_following else literal
        dash_before, dash_after = end.groups()
        self._target.append(literal.rstrip() if dash_before else literal)
        return end.end(), bool(dash_after)

    def _tag(self, word: str, rest: str) -> None:
        match word:
            case "if":
                if len(self._open) >= _BRANCHES_MAX:
                    raise TemplateError(
                        f"'{{% if %}}' is nested deeper than {_BRANCHES_MAX} levels", "use {% elif … %}"
                    )
                first_condition = self._expression(rest, "{% if %}")
                branching = Branching(branches=[(first_condition, [])])  # the following segments fill the empty body
                self._target.append(branching)
                self._open.append(branching)
            case "elif" | "else":
                condition = self._expression(rest, "{% elif %}") if word == "elif" else None
                branches = self._innermost(word).branches
                previous_condition, _ = branches[-1]
                if previous_condition is None:
                    raise TemplateError(f"'{{% {word} %}}' comes after '{{% else %}}'", "put it before {% else %}")
                branches.append((condition, []))
            case "endif":
                self._innermost(word)  # raises if no `if` is open
                self._open.pop()
            case _:
                raise TemplateError(
                    f"'{{% {word} %}}' is not allowed in templates: there are only 'if', 'elif', 'else' and 'raw'",
                    RAW_HINT,
                    "template-not-allowed",
                )

    def _innermost(self, word: str) -> Branching:
        if not self._open:
            raise TemplateError(f"'{{% {word} %}}' has no '{{% if %}}'", "start with {% if … %}")
        return self._open[-1]

    def _expression(self, source: str, where: str) -> Expression:
        if not source.strip():
            raise TemplateError(f"a '{where}' is empty", RAW_HINT)
        expression = parse_expression(source, self.fuel)
        self.names |= expression.names
        self.guarded |= expression.guarded
        return expression
