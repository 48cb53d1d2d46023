"""Converts the variables of a GitLab CI job, and the conditions that use them: `rules`, `only` and `except`.

Conditions are strings in Pistage's expression syntax. For example, `if: $CI_COMMIT_TAG` becomes ".git.tag != ''". The
strings "true" and "false" always and never hold. `both`, `either` and `negated` combine conditions, `literal` quotes a
string, and `atom` puts an expression in parentheses if necessary.

In GitLab, the first matching rule wins. Pistage has no such order, so the rules `[{if: A, when: never}, {if: B}]`
become the single condition "not A and B".

`conversion.spend` charges a rough estimate of the work to the import's budget, so that a file cannot expand without
limit. `conversion.change` tells the user about a difference in behavior.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from pistage.core.definition.templates.pattern import InputPattern, PatternError
from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import (
    Conversion,
    NotConvertedError,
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
from pistage.importers.gitlab.condition_syntax import ConditionSyntaxError, convert_condition
from pistage.importers.gitlab.plain_patterns import as_comparisons
from pistage.importers.gitlab.predefined import (
    IS_MERGE_REQUEST,
    KEYWORD_CONDITIONS,
    PREDEFINED_VARIABLES,
    SOURCE_CONDITIONS,
    UNSUPPORTED_KEYWORDS,
)
from pistage.value import Frozen, field, replace

#: `$$`, which is an escaped dollar sign, `${NAME}` or `$NAME`.
_REFERENCE: Final = re.compile(r"\$(?:(\$)|\{(\w+)\}|([A-Za-z_]\w*))", re.ASCII)
_EXPANSION_DEPTH_MAX: Final = 20


class JobVariables(Frozen):
    """The variables of a GitLab job, for expanding references and converting conditions.

    An "input" is a variable that a user can set in GitLab's form for a manual run.

    - `written` has the global and job variables as the file spells them, such as {"ZIP": "$NAME.zip"}.
    - `matrix` has the names of the matrix variables.
    - `given` has a Pistage expression for each variable whose value the run decides, such as {"TARGET": ".TARGET"}.
      These are the inputs, the registry's variables, and those that a rule or an earlier job sets. It takes precedence
      over `written`.
    - `free` has the names of the inputs that accept free text instead of `options`. `template` rejects them.
    """

    conversion: Conversion
    written: Mapping[str, str]
    matrix: frozenset[str] = field(default_factory=frozenset)
    given: Mapping[str, str] = field(default_factory=dict)
    free: frozenset[str] = field(default_factory=frozenset)

    def overridden(self, own: Mapping[str, str]) -> JobVariables:
        """Return the variables with those of a job or rule, `own`, on top.

        If `own` overrides an input, the input still wins in a manual run, as a value from GitLab's form does.
        """
        given = {name: expression for name, expression in self.given.items() if name not in own}
        # Not every variable in `given` is an input. The expression of the input NAME starts with `.NAME`.
        overridden_inputs = (name for name in own if self.given.get(name, "").startswith(f".{name}"))
        for name in overridden_inputs:
            if "$" in own[name]:
                raise NotConvertedError(f"it overrides the input {shortened(name)} with other variables: rename one")
            given[name] = f".{name} if .git.event == 'manual' else {literal(own[name])}"
        return replace(self, written={**self.written, **own}, given=given)

    def parts(self, text: str, chain: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
        """Expand the variables in `text` that the GitLab file defines, and yield the result in parts.

        Each part is a pair: literal text, and the name of the unexpanded variable that follows the text. The name is ""
        if no such variable follows. For example, "v$CI_COMMIT_TAG.zip" yields ("v", "CI_COMMIT_TAG") and (".zip", "").
        `chain` holds the variables that are being expanded, to stop cycles.
        """
        depth = len(chain)
        self.conversion.spend(5 * (1 + depth) + len(text) // 100)  # deep nesting and long strings cost more
        at = 0
        for found in _REFERENCE.finditer(text):
            dollar, in_braces, bare = found.groups("")
            name = in_braces or bare
            can_expand = self._has_fixed_value(name) and name not in chain and depth < _EXPANSION_DEPTH_MAX
            plain = text[at : found.start()] + dollar
            if can_expand:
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

    def condition(self, source: str) -> str:
        """Convert a GitLab `rules:if` expression to a Pistage condition."""
        return convert_condition(source, lone_operand=self._not_empty, comparison=self._compare)

    def never(self, source: str) -> str:
        """Report a pipeline source that has no equivalent, and return the condition that is never true."""
        message = f"no run has the source '{shortened(source)}': to start its jobs by hand, test .git.event == 'manual'"
        self.conversion.change(as_mapping(None), message)
        return "false"

    def _has_fixed_value(self, name: str) -> bool:
        """Return whether the file defines a variable, and neither the matrix nor the run overrides it."""
        return name in self.written and name not in (*self.matrix, *self.given)

    def _expression(self, name: str) -> str:
        """Return the Pistage expression for a variable whose value is known only in a run."""
        if name in self.matrix:
            return f".matrix.{name}"
        if name in self.given:
            return atom(self.given[name])
        if name not in PREDEFINED_VARIABLES:
            raise NotConvertedError(
                f"${shortened(name)} has no value here: write the value literally, or make it an input"
            )
        if name.startswith("CI_PROJECT_"):
            message = f"${name} comes from the repository's name in Pistage, and is empty in a local run"
            self.conversion.change(as_mapping(None), message)
        return PREDEFINED_VARIABLES[name]

    def _not_empty(self, token: str) -> str:
        """Convert a lone operand, as in `if: $NAME`, which holds if its value is not empty."""
        value = self._operand(token)
        if _is_literal(value):
            return "false" if value == "''" else "true"
        return f"{atom(value)} != ''"

    def _compare(self, left: str, operator: str, right: str) -> str:
        """Convert a comparison of two GitLab tokens with `==`, `!=`, `=~` or `!~`."""
        if operator in {"=~", "!~"}:
            holds = matching(self._operand(left), self._pattern_in(right))
        elif right.startswith("$") and not left.startswith("$"):  # put the variable first
            holds = self._equal(right, left)
        else:
            holds = self._equal(left, right)
        return negated(holds) if operator in {"!=", "!~"} else holds

    def _pattern_in(self, token: str) -> str:
        """Return the regular expression after `=~`. `token` is either `/abc/` itself, or a `$PATTERN` that holds it."""
        name = token[1:]  # for `/abc/`, no variable has this name
        if name in self.given:
            return token  # the value is unknown until the run, so `matching` will reject it
        return self.written.get(name, token)

    def _equal(self, left: str, right: str) -> str:
        """Convert `left == right`, where both are GitLab tokens. If only one is a variable, it must be `left`."""
        if left == "$CI_PIPELINE_SOURCE" and right[:1] in "'\"":
            source = right[1:-1]  # without the quotes
            return SOURCE_CONDITIONS.get(source) or self.never(source)
        left_value = self._operand(left)
        right_value = self._operand(right)
        if _is_literal(left_value) and _is_literal(right_value):
            # Two literals can be compared now. `_operand` turns `null` into '', but in GitLab no string equals null.
            # Only a `null` on the right is recognized, and it equals nothing.
            is_equal = left_value == right_value and right != "null"
            return "true" if is_equal else "false"
        left_name = left[1:]  # without the `$`
        # In GitLab, an unset variable is null, which differs from the empty string. Pistage has '' for both.
        is_defined_in_file = left_name in self.written or left_name in self.matrix
        if right == "null" and is_defined_in_file:  # such a variable is always set
            return "false"
        # Any other variable, such as `$CI_COMMIT_TAG`, is taken to be either null or not empty.
        is_defined_elsewhere = left.startswith("$") and not is_defined_in_file
        if right in {"''", '""'} and is_defined_elsewhere:
            return "false"
        return f"{atom(left_value)} == {atom(right_value)}"

    def _operand(self, token: str) -> str:
        """Convert `null`, a string or a variable to a Pistage expression. A variable with a fixed value is inlined."""
        if token == "null":
            return literal("")
        is_quoted = len(token) > 1 and token[0] in "'\""
        if is_quoted:
            return literal(token[1:-1])
        if not re.fullmatch(r"\$\w+", token):
            raise ConditionSyntaxError
        name = token[1:]
        if self._has_fixed_value(name):
            if "$" in self.written[name]:
                raise NotConvertedError(f"{shortened(token)} refers to other variables: rewrite the condition")
            return literal(self.written[name])
        return self._expression(name)


class JobRule(Frozen):
    """The converted `rules` of a GitLab job: the condition under which it runs, and the settings that then apply.

    If there are `paths`, a file that matches one of them must also have changed. `unless` is the exception to `paths`,
    not to `condition`: in a run where it holds, the job runs whichever files have changed.

    A `JobRule` with only `when`, `allow_failure` and `variables` set is called an "outcome".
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

    A rule's outcome is its `when`, `allow_failure` and `variables`. `usual` is the `when` of rules that set none.
    """
    earlier: list[_EarlierRule] = []
    ways_by_outcome: dict[JobRule, list[_Way]] = {}
    for item in as_items(node):
        rule = as_mapping(item, "if", "when", "allow_failure", "changes", "exists", "variables")
        condition = variables.condition(as_text(rule.get("if"))) if rule.get("if") else "true"
        if condition == "false" or not _any_file_exists(rule.get("exists"), variables):
            continue
        outcome = JobRule(
            when=as_text(rule.get("when")) or usual,
            allow_failure=as_text(rule.get("allow_failure")),
            variables=tuple(variables_in(rule.get("variables")).items()),
        )
        paths = _patterns_of_changes(rule.get("changes"), variables)
        competing = [other for other in earlier if other.outcome != outcome]
        earlier_chars = sum(len(other.condition) for other in earlier)  # this rule's condition may have to repeat them
        variables.conversion.spend(earlier_chars // 20)
        if outcome.when != "never":
            reached = _condition_to_win(condition, competing)
            if reached != "false":
                ways_by_outcome.setdefault(outcome, []).append(_Way(reached, paths))
        earlier.append(_EarlierRule(outcome, condition, paths))
        if condition == "true" and not paths:
            break  # this rule always matches, so no later rule is reached
    return [_rule_for_outcome(outcome, ways) for outcome, ways in ways_by_outcome.items()] or [
        JobRule(condition="false")
    ]


def refs_rule_of(job: MapNode, variables: JobVariables, *, has_workflow: bool) -> JobRule:
    """Convert the `only` and `except` keys of a GitLab job to a Pistage condition and path filter.

    As in GitLab, a job that lists no refs in `only` runs for branches and tags, but not for merge requests. The
    exception is a job with no `only` key at all, in a file that has `workflow` rules (`has_workflow`).
    """
    only = job.get("only")
    is_left_to_workflow = only is None and has_workflow
    default_refs = [] if is_left_to_workflow else [negated(IS_MERGE_REQUEST)]
    required = _conditions_in(only, ("refs", "variables", "changes"), variables, if_no_refs=default_refs)
    excluded = _conditions_in(job.get("except"), ("refs", "variables"), variables, if_no_refs=[])
    paths = _patterns_of_changes(only.get("changes") if isinstance(only, MapNode) else None, variables)
    return JobRule(condition=both([*required, negated(either(excluded))]), paths=paths)


def changed_files(rule: JobRule, conversion: Conversion) -> list[str]:
    """Return the patterns for `changed` that select the same files as the rule's `paths` do in GitLab.

    In GitLab, a pattern that matches a directory does not select its files, but in Pistage it does. Such a pattern
    therefore gets an exclusion: `src/*` is followed by `!src/*/*`. These pairs come first, ordered by depth, so that no
    exclusion hides what another pattern selects.
    """
    # Maps each pattern that may match a directory to the same pattern without a trailing slash.
    directories = {path: path.rstrip("/") for path in rule.paths if _may_be_directory(path, conversion)}
    if rule.paths:
        message = (
            "'changes': a new branch is compared with the default branch; at GitLab, all its files count as changed"
        )
        conversion.change(as_mapping(None), message)
    patterns = []
    for directory in sorted(directories.values(), key=lambda path: path.count("/")):
        patterns += [directory, f"!{directory}/*"]
    return patterns + [path for path in rule.paths if path not in directories]


def matching(expression: str, pattern: str) -> str:
    """Convert a GitLab regular expression match to a condition on `expression`.

    A pattern with only literal text, `|`, anchors, and a leading or trailing `.*` becomes plain comparisons.
    """
    found = re.fullmatch(r"/(.+)/(i?)", pattern)
    if found is None:
        raise NotConvertedError(f"{shortened(pattern)} is not a regular expression: write the condition with 'matches'")
    source = found[1]
    ignores_case = bool(found[2])
    comparisons = as_comparisons(expression, source, ignores_case=ignores_case)
    if comparisons is not None:
        return comparisons
    try:
        whole = InputPattern(("(?i)" if ignores_case else "") + source.replace("\\/", "/"))
    except PatternError as error:
        raise NotConvertedError(f"{shortened(pattern)} {error.message}: rewrite the condition") from None
    return f"{atom(expression)} | matches({literal(whole.text)})"


class _EarlierRule(NamedTuple):
    """An item of a `rules` list that has already been converted."""

    outcome: JobRule  # has only the settings: `when`, `allow_failure` and `variables`
    condition: str
    paths: tuple[str, ...]


class _Way(NamedTuple):
    """One way to reach an outcome: `condition` holds and, if there are `paths`, a file that matches one has changed."""

    condition: str
    paths: tuple[str, ...]


def _condition_to_win(condition: str, competing: list[_EarlierRule]) -> str:
    """Return the condition under which a rule applies, given the earlier rules with another outcome.

    In GitLab, the first matching rule wins. So the rule's own `condition` must hold, and none of `competing` may match.
    """
    if any(rule.paths for rule in competing):  # `changes` is not part of the condition, so it cannot be negated
        raise NotConvertedError("a rule applies only if files did not change: write 'changed' with '!' patterns")
    reached = both([*(negated(rule.condition) for rule in competing), condition])
    is_shadowed = any(rule.condition == condition for rule in competing)
    return "false" if is_shadowed else reached


def _rule_for_outcome(outcome: JobRule, ways: list[_Way]) -> JobRule:
    """Combine the ways to the same outcome into one rule.

    A rule has only one list of paths, so all conditions that come with paths must come with the same ones.
    """
    by_condition: dict[str, set[str]] = {}
    for condition, paths in ways:
        if paths:
            by_condition.setdefault(condition, set()).update(paths)
    distinct_paths = {frozenset(group) for group in by_condition.values()}
    if len(distinct_paths) > 1:
        raise NotConvertedError("its rules differ in both 'if' and 'changes': write a task for each")
    any_way = either(way.condition for way in ways)
    any_way_without_paths = either(way.condition for way in ways if not way.paths)
    files: dict[str, None] = {}  # an ordered set
    if any_way_without_paths != any_way:  # otherwise it does not matter which files have changed
        files = dict.fromkeys(path for way in ways for path in way.paths)
    return replace(outcome, condition=any_way, paths=tuple(files), unless=any_way_without_paths)


def _any_file_exists(node: Node | None, variables: JobVariables) -> bool:
    """Evaluate a rule's `exists` now: return whether one of its files exists. Return True if the key is absent."""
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


def _conditions_in(
    node: Node | None, known_keys: tuple[str, ...], variables: JobVariables, *, if_no_refs: list[str]
) -> list[str]:
    """Convert the value of `only` or `except` to one condition for its refs, and one for its `variables`, if any.

    The value is a list of refs or a mapping. If it has no refs, the conditions `if_no_refs` take their place.
    """
    mapping = as_mapping(node, *known_keys) if isinstance(node, MapNode) else None
    refs = as_texts(mapping.get("refs") if mapping else node)
    tests = as_texts(mapping and mapping.get("variables"))
    conditions = [either(_condition_of_ref(name, variables) for name in refs)] if refs else list(if_no_refs)
    if tests:
        conditions.append(either(map(variables.condition, tests)))
    return conditions


def _condition_of_ref(text: str, variables: JobVariables) -> str:
    """Convert an item of `only` or `except`: a keyword, a ref or a /pattern/, optionally followed by `@PROJECT`."""
    name, _, project = text.partition("@")
    if name in UNSUPPORTED_KEYWORDS:
        return variables.never(name)
    if name.startswith("/"):
        test = matching(".git.branch ~ .git.tag", name)
        # A merge request has neither branch nor tag, and a regular expression could match that empty string.
        # The plain comparisons that `matching` may return instead never match it.
        if "matches(" in test:
            test = both([negated(IS_MERGE_REQUEST), test])
    else:
        test = KEYWORD_CONDITIONS.get(name) or f"{literal(name)} in [.git.branch, .git.tag]"
    return both([test, variables.condition(f'$CI_PROJECT_PATH == "{project}"') if project else "true"])


def _patterns_of_changes(node: Node | None, variables: JobVariables) -> tuple[str, ...]:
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
            expanded = [path[: found.start()] + choice + path[found.end() :] for choice in found[1].split(",")]
            waiting[:0] = expanded  # insert at the front
        else:
            # In GitLab, `**` spans directories only as a whole name before a slash. Elsewhere it means `*`, so
            # `a/**/b` is kept, but `a/**` becomes `a/*` and `a**/b` becomes `a*/b`.
            paths.append(re.sub(r"(?<=[^/])\*\*+|\*\*+(?![/*])", "*", path))
    return tuple(paths)


def _may_be_directory(path: str, conversion: Conversion) -> bool:
    """Return whether a pattern is not recursive, has no file extension, and names no existing file."""
    if "**" in path or re.search(r"[^/]\.[^/]+$", path):
        return False
    return conversion.read(path) is None


def _is_literal(expression: str) -> bool:
    """Return whether a Pistage expression starts with a quote, as a string literal does."""
    return expression[0] in "'\""
