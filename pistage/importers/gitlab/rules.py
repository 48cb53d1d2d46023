"""Converts the variables of a GitLab CI job, and the conditions that use them: `rules`, `only` and `except`.

Conditions are strings in Pistage's expression syntax, such as ".git.tag != ''". The strings "true" and "false" are the
conditions that always and never hold.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from pistage.core.definition.templates.pattern import InputPattern, PatternError
from pistage.core.plans.compat import EVENTS
from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import (
    Conversion,
    NotConvertedError,
    among,
    as_boolean,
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
from pistage.value import Frozen, field, replace

_IS_MERGE: Final = ".git.event == 'pull_request'"
#: The condition for each value of `$CI_PIPELINE_SOURCE`.
_SOURCES: Final = {
    name: among(".git.event", [event for event, (_, of_gitlab) in EVENTS.items() if of_gitlab == name])
    for _, name in EVENTS.values()
}
#: A format string that limits an expression to pull requests. For other events the value is empty.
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
    "CI_PROJECT_NAME": ".git.repository | split('/') | last",
    "CI_PIPELINE_TRIGGERED": "''",
    "GITLAB_USER_LOGIN": ".git.sender",
    "CI_OPEN_MERGE_REQUESTS": ".git.pull_request.branch",
    "CI_MERGE_REQUEST_ID": _OF_MERGE.format(".git.pull_request.number"),
    "CI_MERGE_REQUEST_IID": _OF_MERGE.format(".git.pull_request.number"),
    "CI_MERGE_REQUEST_TITLE": _OF_MERGE.format(".git.pull_request.title"),
    "CI_MERGE_REQUEST_DRAFT": _OF_MERGE.format("(.git.pull_request.is_draft | string)"),
    "CI_MERGE_REQUEST_LABELS": _OF_MERGE.format("(.git.pull_request.labels | join(','))"),
    "CI_MERGE_REQUEST_DIFF_BASE_SHA": _OF_MERGE.format(".git.pull_request.base_commit"),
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
}
_OTHER_REFS: Final = frozenset({"api", "chat", "external", "external_pull_requests", "pipelines", "triggers"})
#: `$$`, which is an escaped dollar sign, `${NAME}` or `$NAME`.
_REFERENCE: Final = re.compile(r"\$(?:(\$)|\{(\w+)\}|([A-Za-z_]\w*))", re.ASCII)
#: A token of `rules:if`: a variable, a string, a regular expression, `null`, an operator or any other character.
_TOKEN: Final = re.compile(r"""\$\w+|"[^"]*"|'[^']*'|/(?:\\.|[^/\\])*/i?|null|&&|\|\||[=!][=~]|\S""")
#: A regular expression that matches only one literal text.
_PLAIN: Final = re.compile(r"(?:\\[^\w\s]|[\w /:@#,-])*")


class JobVariables(Frozen):
    """The variables of a GitLab job, for expanding references and converting conditions.

    `written` holds the unexpanded global and job variables. `matrix` holds the names of the matrix variables.
    `given` holds a Pistage expression for each variable whose value the run decides, such as an input. It takes
    precedence over `written`. `free` holds the inputs without options, which only scripts and conditions can read.
    """

    conversion: Conversion
    written: Mapping[str, str]
    matrix: frozenset[str] = field(default_factory=frozenset)
    given: Mapping[str, str] = field(default_factory=dict)
    free: frozenset[str] = field(default_factory=frozenset)

    def overridden(self, own: Mapping[str, str]) -> JobVariables:
        """Return the variables with those of a job or rule, `own`, on top. A value from the form still wins."""
        given = {name: expression for name, expression in self.given.items() if name not in own}
        overridden_inputs = (name for name in own if self.given.get(name, "").startswith(f".{name}"))
        for name in overridden_inputs:
            if "$" in own[name]:
                raise NotConvertedError(f"it overrides the input {shortened(name)} with other variables: rename one")
            given[name] = f".{name} if .git.event == 'manual' else {literal(own[name])}"
        return replace(self, written={**self.written, **own}, given=given)

    def parts(self, text: str, chain: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
        """Expand the variables in `text` that the GitLab file defines, and yield the result in parts.

        Each part is a pair: literal text, and the name of the unexpanded variable that follows the text. The name is ""
        if no such variable follows. `chain` holds the variables that are being expanded, to stop cycles.
        """
        self.conversion.spend(5 * (1 + len(chain)) + len(text) // 100)
        at = 0
        for found in _REFERENCE.finditer(text):
            dollar, in_braces, bare = found.groups("")
            name = in_braces or bare
            is_written = name in self.written and name not in (*chain, *self.matrix, *self.given) and len(chain) < 20
            plain = text[at : found.start()] + dollar
            if is_written:
                yield plain, ""
                yield from self.parts(self.written[name], (*chain, name))
            else:
                yield plain, name
            at = found.end()
        yield text[at:], ""

    def constant(self, text: str) -> str | None:
        """Return `text` with all variables expanded, or None if the file does not define all of them."""
        parts = list(self.parts(text))
        if any(name for _, name in parts):
            return None
        return "".join(plain for plain, _ in parts)

    def template(self, text: str) -> str:
        """Convert a GitLab string with `$NAME` variables to a Pistage template, for keys whose values no shell expands.

        A path under `$CI_PROJECT_DIR` becomes relative to the workspace.
        """
        constant = self.constant(text)
        if constant is not None:
            return escaped(constant)
        parts = [(escaped(plain), name) for plain, name in self.parts(text)]
        for _, name in parts:
            if name and name in self.free:
                raise NotConvertedError(f"the input {shortened(name)} is free text: give it 'options' to use it here")
        template = ""
        for plain, name in parts:
            template += plain
            if name == "CI_PROJECT_DIR":
                template += "/workspace"
            elif name:
                template += f"{{{{ {self._expression(name)} }}}}"
        return template.removeprefix("/workspace/")

    def _expression(self, name: str) -> str:
        if name in self.matrix:
            return f".matrix.{name}"
        if name in self.given:
            return atom(self.given[name])
        if name not in _FACTS:
            raise NotConvertedError(
                f"${shortened(name)} has no value here: write the value literally, or make it an input"
            )
        if name.startswith("CI_PROJECT_"):
            message = f"${name} comes from the repository's name in Pistage, and is empty in a local run"
            self.conversion.change(as_mapping(None), message)
        return _FACTS[name]

    def condition(self, source: str) -> str:
        """Convert a GitLab `rules:if` expression to a Pistage condition.

        The parser's methods pop from `tokens`, a stack with the next token last and "" as the end marker. They raise
        `IndexError` for a syntax error, as popping from an empty stack does.
        """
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

    def never(self, source: str) -> str:
        """Report a pipeline source that has no equivalent, and return the condition that is never true."""
        message = f"no run has the source '{shortened(source)}': to start its jobs by hand, test .git.event == 'manual'"
        self.conversion.change(as_mapping(None), message)
        return "false"

    def _any(self, tokens: list[str]) -> str:
        """Parse tests joined by `&&` and `||`. Each of the `ways` is a list of tests that must all hold."""
        ways = [[self._test(tokens)]]
        while tokens[-1] in {"&&", "||"}:
            if tokens.pop() == "||":
                ways.append([])
            ways[-1].append(self._test(tokens))
        return either(map(both, ways))

    def _test(self, tokens: list[str]) -> str:
        """Parse a comparison, an expression in parentheses, or a lone operand, which holds if it is not empty."""
        left = tokens.pop()
        if left == "(":
            inner = self._any(tokens)
            if tokens.pop() != ")":
                raise IndexError
            return inner
        if tokens[-1] not in {"==", "!=", "=~", "!~"}:
            value = self._operand(left)
            is_literal = value[0] in "'\""
            return str(value != "''").lower() if is_literal else f"{atom(value)} != ''"
        operator = tokens.pop()
        right = tokens.pop()
        if operator in {"=~", "!~"}:
            variable = right[1:]  # the pattern may be in a variable, as in `$REF =~ $PATTERN`
            pattern = right if variable in self.given else self.written.get(variable, right)
            holds = matching(self._operand(left), pattern)
        elif right.startswith("$") and not left.startswith("$"):  # put the variable first
            holds = self._equal(right, left)
        else:
            holds = self._equal(left, right)
        return negated(holds) if operator in {"!=", "!~"} else holds

    def _equal(self, left: str, right: str) -> str:
        if left == "$CI_PIPELINE_SOURCE" and right[:1] in "'\"":
            return _SOURCES.get(right[1:-1]) or self.never(right[1:-1])
        one = self._operand(left)
        other = self._operand(right)
        if one[0] in "'\"" and other[0] in "'\"":  # two literals can be compared now
            return str(one == other and right != "null").lower()
        is_set = left[1:] in self.written or left[1:] in self.matrix
        is_unset = left.startswith("$") and not is_set
        # In GitLab, an unset variable is null, which differs from the empty string.
        if right == "null" and is_set:
            return "false"
        if right in {"''", '""'} and is_unset:
            return "false"
        return f"{atom(one)} == {atom(other)}"

    def _operand(self, token: str) -> str:
        """Convert `null`, a string or a variable to a Pistage expression. A variable with a fixed value is inlined."""
        if token == "null" or (len(token) > 1 and token[0] in "'\""):
            return literal("" if token == "null" else token[1:-1])
        if not re.fullmatch(r"\$\w+", token):
            raise IndexError
        if token[1:] in self.written and token[1:] not in (*self.matrix, *self.given):
            if "$" in self.written[token[1:]]:
                raise NotConvertedError(f"{shortened(token)} refers to other variables: rewrite the condition")
            return literal(self.written[token[1:]])
        return self._expression(token[1:])


class JobRule(Frozen):
    """The converted `rules` of a GitLab job: the condition under which it runs, and the settings that then apply.

    If there are `paths`, one of them must also have changed, except where the condition `unless` holds.
    """

    condition: str = "true"
    when: str = ""
    allow_failure: str = ""
    paths: tuple[str, ...] = ()
    unless: str = "false"
    variables: tuple[tuple[str, str], ...] = ()


def variables_in(node: Node | None) -> dict[str, str]:
    """Return the unexpanded values of a `variables` key."""
    found = {}
    for name, value in as_mapping(node).entries.items():
        mapping = as_mapping(value, "value", "description", "options", "expand") if isinstance(value, MapNode) else None
        text = as_text(mapping.get("value") if mapping else value)
        is_expanded = not mapping or as_boolean(mapping.get("expand"), default=True)
        found[name] = text if is_expanded else text.replace("$", "$$")
    return found


def rules_of(node: Node, variables: JobVariables, *, usual: str) -> list[JobRule]:
    """Convert a GitLab `rules` list to one rule for each distinct outcome. At most one of them holds in a run.

    `usual` is the default for a rule that has no `when` key. In GitLab, the first matching rule wins. The condition
    for each rule therefore also requires that no earlier rule with another outcome matches.
    """
    earlier: list[tuple[JobRule, str, tuple[str, ...]]] = []  # the outcome, condition and paths of each rule so far
    ways: dict[JobRule, list[tuple[str, tuple[str, ...]]]] = {}  # the conditions and paths that lead to each outcome
    for item in as_items(node):
        rule = as_mapping(item, "if", "when", "allow_failure", "changes", "exists", "variables")
        condition = variables.condition(as_text(rule.get("if"))) if rule.get("if") else "true"
        if condition == "false" or not _exists(rule.get("exists"), variables):
            continue
        outcome = JobRule(
            when=as_text(rule.get("when")) or usual,
            allow_failure=as_text(rule.get("allow_failure")),
            variables=tuple(variables_in(rule.get("variables")).items()),
        )
        paths = _changes(rule.get("changes"), variables)
        others = [one for one in earlier if one[0] != outcome]
        variables.conversion.spend(sum(len(one[1]) for one in earlier) // 20)
        if outcome.when != "never":
            if any(files for _, _, files in others):
                raise NotConvertedError(
                    "a rule applies only if files did not change: write 'changed' with '!' patterns"
                )
            reached = both([*(negated(test) for _, test, _ in others), condition])
            if reached != "false" and all(test != condition for _, test, _ in others):
                ways.setdefault(outcome, []).append((reached, paths))
        earlier.append((outcome, condition, paths))
        if condition == "true" and not paths:
            break
    return [_joined(outcome, some) for outcome, some in ways.items()] or [JobRule(condition="false")]


def _joined(outcome: JobRule, ways: list[tuple[str, tuple[str, ...]]]) -> JobRule:
    """Combine the rules that have the same outcome. Each way is a condition, and the files that must have changed."""
    by_condition: dict[str, set[str]] = {}
    for condition, paths in ways:
        if paths:
            by_condition.setdefault(condition, set()).update(paths)
    distinct_paths = {frozenset(group) for group in by_condition.values()}
    if len(distinct_paths) > 1:
        raise NotConvertedError("its rules differ in both 'if' and 'changes': write a task for each")
    condition = either(one for one, _ in ways)
    unless = either(one for one, paths in ways if not paths)
    files: dict[str, None] = {}
    if unless != condition:  # otherwise the job runs whatever has changed
        files = dict.fromkeys(path for _, paths in ways for path in paths)
    return replace(outcome, condition=condition, paths=tuple(files), unless=unless)


def _exists(node: Node | None, variables: JobVariables) -> bool:
    if node is None:
        return True
    paths = as_texts(as_mapping(node, "paths").get("paths") if isinstance(node, MapNode) else node)
    if any(re.search(r"[*?[{$]|/$", path) for path in paths):
        raise NotConvertedError("'exists' has a pattern or a directory: remove the rule, or test it in the script")
    is_found = any(variables.conversion.read(path) is not None for path in paths)
    message = (
        f"'exists' of {shortened(', '.join(paths))} was evaluated once, by the import: it is {str(is_found).lower()}"
    )
    variables.conversion.change(node, message)
    return is_found


def refs_rule_of(job: MapNode, variables: JobVariables, *, has_workflow: bool) -> JobRule:
    """Convert the `only` and `except` keys of a GitLab job to a Pistage condition and path filter.

    As in GitLab, a job without `only` runs for branches and tags but not for merge requests. That default does not
    apply if the file has `workflow` rules (`has_workflow`).
    """
    parts: dict[str, list[str]] = {}
    for key in ("only", "except"):
        node = job.get(key)
        known = ("refs", "variables", "changes") if key == "only" else ("refs", "variables")
        mapping = as_mapping(node, *known) if isinstance(node, MapNode) else None
        refs = as_texts(mapping.get("refs") if mapping else node)
        tests = as_texts(mapping and mapping.get("variables"))
        parts[key] = [either(_ref(name, variables) for name in refs)] if refs else []
        has_default_refs = not refs and (node is not None or not has_workflow)
        if key == "only" and has_default_refs:
            parts[key].append(negated(_IS_MERGE))
        if tests:
            parts[key].append(either(map(variables.condition, tests)))
    only = job.get("only")
    paths = _changes(only.get("changes") if isinstance(only, MapNode) else None, variables)
    return JobRule(condition=both([*parts["only"], negated(either(parts["except"]))]), paths=paths)


def _ref(text: str, variables: JobVariables) -> str:
    """Convert an item of `only` or `except`: a keyword, a ref or a /pattern/, optionally followed by `@PROJECT`."""
    name, _, project = text.partition("@")
    if name in _OTHER_REFS:
        return variables.never(name)
    if name.startswith("/"):
        test = matching(".git.branch ~ .git.tag", name)
        # A merge request has neither branch nor tag, and a regular expression could match that empty string.
        test = both([negated(_IS_MERGE), test]) if "matches(" in test else test
    else:
        test = _REFS.get(name) or f"{literal(name)} in [.git.branch, .git.tag]"
    return both([test, variables.condition(f'$CI_PROJECT_PATH == "{project}"') if project else "true"])


def _changes(node: Node | None, variables: JobVariables) -> tuple[str, ...]:
    """Return the patterns of `changes`, with their variables and braces expanded."""
    waiting = as_texts(as_mapping(node, "paths").get("paths") if isinstance(node, MapNode) else node)
    paths = []
    while waiting:
        path = variables.constant(waiting.pop(0))
        if path is None or path.startswith(("!", "/", "./")):
            raise NotConvertedError("'changes' has a variable, or a pattern that matches nothing: write 'changed'")
        variables.conversion.spend(100)
        found = re.search(r"\{([^{}]*)\}", path)
        if found:  # `*.{js,ts}` becomes `*.js` and `*.ts`, which are processed next
            waiting[:0] = (path[: found.start()] + one + path[found.end() :] for one in found[1].split(","))
        else:  # in GitLab, `**` spans directories only as a whole name before a slash
            paths.append(re.sub(r"(?<=[^/])\*\*+|\*\*+(?![/*])", "*", path))
    return tuple(paths)


def changed_files(rule: JobRule, conversion: Conversion) -> list[str]:
    """Return the patterns for `changed` that select the same files as the rule's `paths` do in GitLab.

    In GitLab, a pattern that matches a directory does not select its files, but in Pistage it does. Such a pattern
    therefore gets an exclusion: `src/*` is followed by `!src/*/*`. These pairs come first, ordered by depth, so that no
    exclusion hides what another pattern selects.
    """
    shallow = {path: path.rstrip("/") for path in rule.paths if _may_be_directory(path, conversion)}
    if rule.paths:
        message = (
            "'changes': a new branch is compared with the default branch; at GitLab, all its files count as changed"
        )
        conversion.change(as_mapping(None), message)
    first = sorted(shallow.values(), key=lambda path: path.count("/"))
    return [
        *(one for path in first for one in (path, f"!{path}/*")),
        *(one for one in rule.paths if one not in shallow),
    ]


def _may_be_directory(path: str, conversion: Conversion) -> bool:
    """Return whether a pattern is not recursive, has no file extension, and names no existing file."""
    if "**" in path or re.search(r"[^/]\.[^/]+$", path):
        return False
    return conversion.read(path) is None


def matching(expression: str, pattern: str) -> str:
    """Convert a GitLab regular expression match to a condition on `expression`.

    A pattern with only literal text, `|`, anchors, and a leading or trailing `.*` becomes plain comparisons.
    """
    found = re.fullmatch(r"/(.+)/(i?)", pattern)
    if found is None:
        raise NotConvertedError(f"{shortened(pattern)} is not a regular expression: write the condition with 'matches'")
    source = found[1]
    ignores_case = bool(found[2])
    subject = atom(expression)
    if ignores_case:  # lowercase both sides, but not escapes such as \S
        source = re.sub(r"(?<!\\)[A-Z]", lambda one: one[0].lower(), source)
        subject = f"({subject} | lower)"
    group = re.fullmatch(r"(\^?)\((?:\?:)?([^()]*)\)(\$?)", source)
    ways = []
    # `^(a|b)$` has the alternatives `^a$` and `^b$`.
    alternatives = [f"{group[1]}{one}{group[3]}" for one in group[2].split("|")] if group else source.split("|")
    for way in alternatives:
        at_start = way.startswith("^") and not way.startswith("^.*")
        at_end = way.endswith("$") and not way.endswith(".*$")
        text = way.removeprefix("^").removeprefix(".*").removesuffix("$").removesuffix(".*")
        if not text or not _PLAIN.fullmatch(text):
            try:
                whole = InputPattern(("(?i)" if ignores_case else "") + found[1].replace("\\/", "/"))
            except PatternError as error:
                raise NotConvertedError(f"{shortened(pattern)} {error.message}: rewrite the condition") from None
            return f"{atom(expression)} | matches({literal(whole.text)})"
        unescaped = re.sub(r"\\(.)", r"\1", text)
        ways.append(_comparison(subject, literal(unescaped), at_start=at_start, at_end=at_end))
    return either(ways)


def _comparison(subject: str, text: str, *, at_start: bool, at_end: bool) -> str:
    if at_start and at_end:
        return f"{subject} == {text}"
    if at_start:
        return f"{subject} | starts_with({text})"
    if at_end:
        return f"{subject} | ends_with({text})"
    return f"{text} in {subject}"
