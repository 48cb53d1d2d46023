"""Converts the variables of a GitLab CI job, and the conditions that use them: `rules`, `only` and `except`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.definition.importers.conversion import (
    Conversion,
    NotConvertedError,
    among,
    as_items,
    as_mapping,
    as_text,
    as_texts,
    atom,
    both,
    either,
    escaped,
    literal,
    negated,
)
from pistage.core.plans.compat import EVENTS
from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.value import Frozen, field

_IS_MERGE: Final = ".git.event == 'pull_request'"
_SOURCES: Final = {
    name: among(".git.event", [event for event in EVENTS if EVENTS[event][1] == name]) for _, name in EVENTS.values()
}
_OF_MERGE: Final = f"{{}} if {_IS_MERGE} else ''"
_REF: Final = f".git.pull_request.branch if {_IS_MERGE} else .git.branch ~ .git.tag"
#: The template expression for each predefined GitLab variable. It is empty where GitLab leaves the variable unset.
_FACTS: Final = {
    "CI_COMMIT_BRANCH": ".git.branch",
    "CI_COMMIT_TAG": ".git.tag",
    "CI_COMMIT_REF_NAME": _REF,
    "CI_COMMIT_SHA": ".git.commit",
    "CI_COMMIT_MESSAGE": ".git.message",
    "CI_COMMIT_TITLE": '.git.message | split("\\n") | first',
    "CI_DEFAULT_BRANCH": ".git.default_branch",
    "CI_PROJECT_PATH": ".git.repository",
    "CI_OPEN_MERGE_REQUESTS": ".git.pull_request.branch",
    "CI_MERGE_REQUEST_ID": _OF_MERGE.format(".git.pull_request.number"),
    "CI_MERGE_REQUEST_IID": _OF_MERGE.format(".git.pull_request.number"),
    "CI_MERGE_REQUEST_TITLE": _OF_MERGE.format(".git.pull_request.title"),
    "CI_MERGE_REQUEST_SOURCE_BRANCH_NAME": _OF_MERGE.format(".git.pull_request.branch"),
    "CI_MERGE_REQUEST_TARGET_BRANCH_NAME": _OF_MERGE.format(".git.pull_request.base"),
}
_REFS: Final = {
    "branches": ".git.branch != ''",
    "tags": ".git.tag != ''",
    "merge_requests": _IS_MERGE,
    "pushes": _SOURCES["push"],
    "schedules": _SOURCES["schedule"],
    "web": _SOURCES["web"],
} | dict.fromkeys(("api", "chat", "external", "external_pull_requests", "pipelines", "triggers"), "false")
_REFERENCE: Final = re.compile(r"\$(?:(\$)|\{(\w+)\}|([A-Za-z_]\w*))", re.ASCII)
_TOKEN: Final = re.compile(r"""\$\w+|"[^"]*"|'[^']*'|/(?:\\.|[^/\\])*/i?|null|&&|\|\||[=!][=~]|\S""")
_PLAIN: Final = re.compile(r"(?:\\[^\w\s]|[\w /:@#,-])*")


class JobVariables(Frozen):
    """The variables of a GitLab job, for expanding references and converting conditions.

    `written` holds the unexpanded global and job variables. `matrix` holds the names of the matrix variables.
    """

    conversion: Conversion
    written: Mapping[str, str]
    matrix: frozenset[str] = field(default_factory=frozenset)

    def parts(self, text: str, chain: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
        """Expand the variables in `text` that the GitLab file defines, and yield the result in parts.

        Each part is a pair: literal text, and the name of the unexpanded variable that follows the text. The name is ""
        if no such variable follows. `chain` holds the variables that are being expanded, to stop cycles.
        """
        self.conversion.spend(5 * (1 + len(chain)) + len(text) // 100)
        at = 0
        for found in _REFERENCE.finditer(text):
            name = found[2] or found[3] or ""
            is_written = name in self.written and name not in (*chain, *self.matrix) and len(chain) < 20
            yield text[at : found.start()] + (found[1] or ""), "" if is_written else name
            yield from self.parts(self.written[name], (*chain, name)) if is_written else ()
            at = found.end()
        yield text[at:], ""

    def constant(self, text: str) -> str | None:
        """Return `text` with all variables expanded, or None if the file does not define all of them."""
        parts = list(self.parts(text))
        return None if any(name for _, name in parts) else "".join(plain for plain, _ in parts)

    def template(self, text: str) -> str:
        """Convert a GitLab string with `$NAME` variables to a Pistage template, for keys whose values no shell expands.

        A path under `$CI_PROJECT_DIR` becomes relative to the workspace.
        """
        if (constant := self.constant(text)) is not None:
            return escaped(constant)
        parts = ((escaped(plain), name) for plain, name in self.parts(text))
        made = (
            plain + ("/workspace" if n == "CI_PROJECT_DIR" else n and f"{{{{ {self._expression(n)} }}}}")
            for plain, n in parts
        )
        return "".join(made).removeprefix("/workspace/")

    def _expression(self, name: str) -> str:
        if name in self.matrix:
            return f".matrix.{name}"
        if name not in _FACTS:
            raise NotConvertedError(
                f"${shortened(name)} has no value here: write the value literally, or make it an input"
            )
        if name == "CI_PROJECT_PATH":
            said = "$CI_PROJECT_PATH is the repository's name in Pistage, and is empty in a local run"
            self.conversion.change(as_mapping(None), said)
        return _FACTS[name]

    def condition(self, source: str) -> str:
        """Convert a GitLab `rules:if` expression to a Pistage condition."""
        tokens = ["", *reversed(_TOKEN.findall(source[:2_000]))]
        if len(tokens) > 150 or len(source) > 2_000 or source.count("(") > 30:
            raise NotConvertedError("the condition is too long")
        try:
            condition = self._any(tokens)
            if tokens != [""]:
                raise IndexError
        except IndexError:
            raise NotConvertedError(f"the condition {shortened(source)} cannot be read") from None
        return condition

    def _any(self, tokens: list[str]) -> str:
        ways = [[self._test(tokens)]]
        while tokens[-1] in {"&&", "||"}:
            ways += [[]] if tokens.pop() == "||" else []
            ways[-1].append(self._test(tokens))
        return either(map(both, ways))

    def _test(self, tokens: list[str]) -> str:
        left = tokens.pop()
        if left == "(":
            inner = self._any(tokens)
            if tokens.pop() != ")":
                raise IndexError
            return inner
        if tokens[-1] not in {"==", "!=", "=~", "!~"}:
            value = self._operand(left)
            return str(value != "''").lower() if value[0] in "'\"" else f"{atom(value)} != ''"
        sign, right = tokens.pop(), tokens.pop()
        holds = (
            matching(self._operand(left), right)
            if sign[1] == "~"
            else self._equal(*sorted((left, right), key=lambda one: one[:1] != "$"))
        )
        return negated(holds) if sign[0] == "!" else holds

    def _equal(self, left: str, right: str) -> str:
        if left == "$CI_PIPELINE_SOURCE" and right[:1] in "'\"":
            return _SOURCES.get(right[1:-1], "false")
        one, other = self._operand(left), self._operand(right)
        if one[0] in "'\"" and other[0] in "'\"":
            return str(one == other and right != "null").lower()
        if left[1:] in _FACTS and right in {"''", '""'}:
            return "false"  # in GitLab, an unset variable is null, which differs from the empty string
        return f"{atom(one)} == {atom(other)}"

    def _operand(self, token: str) -> str:
        if token == "null" or (len(token) > 1 and token[0] in "'\""):
            return literal("" if token == "null" else token[1:-1])
        if not re.fullmatch(r"\$\w+", token):
            raise IndexError
        if token[1:] in self.written and token[1:] not in self.matrix:
            if "$" in self.written[token[1:]]:
                raise NotConvertedError(f"{shortened(token)} refers to other variables: rewrite the condition")
            return literal(self.written[token[1:]])
        return self._expression(token[1:])


class JobRule(Frozen):
    """The converted `rules` of a GitLab job: the condition under which it runs, and the settings that then apply."""

    condition: str = "true"
    when: str = ""
    allow_failure: str = ""
    paths: tuple[str, ...] = ()


def rule_of(node: Node, variables: JobVariables, *, usual: str) -> JobRule:
    """Convert the `rules` list of a GitLab job to one Pistage condition, with the settings that go with it.

    `usual` is the default for a rule that has no `when` key.

    In GitLab, the first matching rule wins. The condition for each rule therefore also requires that no earlier `when:
    never` rule matches.
    """
    denials: list[str] = []
    ways: list[JobRule] = []
    for item in as_items(node)[:100]:
        rule = as_mapping(item, "if", "when", "allow_failure", "changes")
        condition = variables.condition(as_text(rule.get("if"))) if rule.get("if") else "true"
        when, paths = as_text(rule.get("when")) or usual, _changes(rule.get("changes"))
        if when == "never" and not paths:
            denials.append(negated(condition))
        elif (reached := both([*denials, condition])) != "false":
            ways.append(
                JobRule(condition=reached, when=when, allow_failure=as_text(rule.get("allow_failure")), paths=paths)
            )
        variables.conversion.spend(sum(map(len, denials)) // 100)
        if condition == "true" and not paths:
            break
    kinds = {(one.when, one.allow_failure, one.paths) for one in ways}
    if len(kinds) > 1 or any(one.when == "never" for one in ways) or len(as_items(node)) > 100:
        raise NotConvertedError("its rules differ in 'when', 'allow_failure' or 'changes': write a task for each")
    first = ways[0] if ways else JobRule()
    condition = either(one.condition for one in ways)
    return JobRule(condition=condition, when=first.when, allow_failure=first.allow_failure, paths=first.paths)


def refs_rule_of(job: MapNode, variables: JobVariables, *, has_workflow: bool) -> JobRule:
    """Convert the `only` and `except` keys of a GitLab job to a Pistage condition and path filter.

    As in GitLab, a job without `only` runs for branches and tags but not for merge requests. That default does not
    apply if the file has `workflow` rules (`has_workflow`).
    """
    parts: dict[str, list[str]] = {}
    for key in ("only", "except"):
        node = job.get(key)
        said = (
            as_mapping(node, "refs", "variables", *(["changes"] if key == "only" else []))
            if isinstance(node, MapNode)
            else None
        )
        refs, tests = as_texts(said.get("refs") if said else node), as_texts(said and said.get("variables"))
        parts[key] = [either(map(_ref, refs))] if refs else []
        if key == "only" and not refs and (node is not None or not has_workflow):
            parts[key].append(negated(_IS_MERGE))
        parts[key] += [either(map(variables.condition, tests))] if tests else []
    only = job.get("only")
    paths = _changes(only.get("changes") if isinstance(only, MapNode) else None)
    return JobRule(condition=both([*parts["only"], negated(either(parts["except"]))]), paths=paths)


def _ref(name: str) -> str:
    if "@" in name:
        raise NotConvertedError(f"'{shortened(name)}' names a project: rewrite it as 'when'")
    ref = ".git.branch ~ .git.tag"
    return _REFS.get(name) or (
        matching(ref, name) if name.startswith("/") else f"{literal(name)} in [.git.branch, .git.tag]"
    )


def _changes(node: Node | None) -> tuple[str, ...]:
    paths = as_texts(as_mapping(node, "paths").get("paths") if isinstance(node, MapNode) else node)
    if any("$" in path for path in paths):
        raise NotConvertedError("'changes' has variables: write 'paths' without them")
    return tuple(paths)


def matching(expression: str, pattern: str) -> str:
    """Convert a GitLab regular expression match to a condition on `expression`.

    Only literal text, `|`, anchors, and a leading or trailing `.*` are supported.
    """
    found = re.fullmatch(r"/(.+)/(i?)", pattern)
    source, subject = (found[1], atom(expression)) if found else ("?", "")
    if found and found[2]:
        source, subject = re.sub(r"(?<!\\)[A-Z]", lambda one: one[0].lower(), source), f"({subject} | lower)"
    group = re.fullmatch(r"(\^?)\((?:\?:)?([^()]*)\)(\$?)", source)
    ways = []
    for way in [f"{group[1]}{one}{group[3]}" for one in group[2].split("|")] if group else source.split("|"):
        start, end = way.startswith("^") and not way.startswith("^.*"), way.endswith("$") and not way.endswith(".*$")
        text = way.removeprefix("^").removeprefix(".*").removesuffix("$").removesuffix(".*")
        if not text or not _PLAIN.fullmatch(text):
            raise NotConvertedError(
                f"conditions have no regular expressions: write {shortened(pattern)} with starts_with"
            )
        forms = {(True, True): "{} == {}", (True, False): "{} | starts_with({})", (False, True): "{} | ends_with({})"}
        ways.append(forms.get((start, end), "{1} in {0}").format(subject, literal(re.sub(r"\\(.)", r"\1", text))))
    return either(ways)
