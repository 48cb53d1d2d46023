"""Converts GitHub Actions expressions, by evaluating each one as early as possible.

The value of an expression is a *term*. Its class says when the value is known:

    class          known                     example               becomes
    KnownTerm      during the import         matrix.os             one constant for each matrix job
    PlannedTerm    when the run is planned   github.sha            a Pistage expression, .git.commit
    RunningTerm    while the step runs       secrets.TOKEN         shell code, ${SECRET_TOKEN-}

An operation is known as late as its latest operand. For example, comparing a secret with a constant gives a bash test.

The input is a `Tree`, a tuple of an operator and its operands: `github.ref == 'x'` is
`("==", ("name", "github", "ref"), ("value", "x"))`. Functions, such as "contains()", are operators too.

Pistage expressions are built as strings. `both`, `either` and `negated` are and, or and not, with "true" and "false" as
the constants. `literal` quotes a string, `atom` adds parentheses if necessary, and the operator `~` concatenates.

`conversion.spend` charges work to a budget that bounds the time of an import. One unit is about one operation for one
matrix job, or 100 characters of text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from pistage.core.plans.env_vars import matrix_variable_of
from pistage.core.values.nodes import shortened
from pistage.importers.conversion import (
    Conversion,
    Draft,
    NotConvertedError,
    among,
    atom,
    both,
    either,
    literal,
    negated,
)
from pistage.importers.github.syntax import OPERATIONS, Tree, is_true, parts_of, text_of
from pistage.importers.matrix_rows import ByJob, MatrixRows
from pistage.value import Frozen, field, replace

#: True in a merge queue. Pistage runs it as a pull request, whose ref is a branch, unlike that of a real pull request.
#: The two must be told apart, because GitHub's `merge_group` event has no `pull_request`.
IS_QUEUED: Final = ".git.event == 'pull_request' and .git.ref | starts_with('refs/heads/')"
_CHARS_MAX: Final = 4_000  # size of a converted expression, which may repeat its operands
_TERM_CHARS_MAX: Final = 5 * _CHARS_MAX  # size of a term's `repr`; several of its fields may repeat the expression
#: The labels of a pull request in lowercase, because GitHub ignores their case. A label has no line break.
_LABELS: Final = '(.git.pull_request.labels | join("\\n") | lower | split("\\n"))'
#: A test such as `.needs.a.state in ['failed', 'lost']`. Captures the left side, the operator and the right side.
_STATE_TEST: Final = re.compile(r"(\.needs\S+\.state) (==|in|!=) ('\w+'|\[[\w', ]+\])")
_FINAL_STATES: Final = ("succeeded", "failed", "lost", "cancelled", "skipped")


class _Comparison(Frozen):
    """The two translations of a string comparison, as format strings."""

    template: str  # a Pistage expression, whose operands are in lowercase
    bash: str


_COMPARISONS: Final = {
    "==": _Comparison(template="{left} == {right}", bash='[[ "{left}" == "{right}" ]]'),
    "contains()": _Comparison(template="{right} in {left}", bash='[[ "{left}" == *"{right}"* ]]'),
    "startswith()": _Comparison(template="{left} | starts_with({right})", bash='[[ "{left}" == "{right}"* ]]'),
    "endswith()": _Comparison(template="{left} | ends_with({right})", bash='[[ "{left}" == *"{right}" ]]'),
}


class KnownTerm(Frozen, kw_only=False):
    """The value of a GitHub Actions expression that the importer can compute itself, with one value per matrix job.

    `variable`, if set, names an environment variable that also holds the value while the step runs.
    """

    values: Mapping[int, Any]  # by the index of the matrix job
    variable: str = ""

    @property
    def texts(self) -> ByJob:
        return {job: text_of(value) for job, value in self.values.items()}


class PlannedTerm(Frozen, kw_only=False):
    """A GitHub Actions value that the importer cannot compute but Pistage can when it plans a run.

    It is represented as a Pistage template expression.

    If there are only a few possible values, `cases` maps each of them to the condition under which it occurs. For the
    boolean `.debug`, the keys are True and False, and `cases[True]` is ".debug".
    """

    expression: str
    truth: str  # the condition under which GitHub treats the value as true
    is_text: bool = False  # the value is always a string
    cases: Mapping[Any, str] = field(default_factory=dict)
    if_true: str = ""  # a shorter expression that is valid when `truth` holds: for `a && 'x'`, it is `'x'`
    variable: str = ""  # an environment variable that also holds the value while the step runs, if there is one
    items: Sequence[PlannedTerm] | None = None  # for a list, such as `needs.*.result`
    template: str = ""  # a whole template to write instead of `{{ expression }}`, if that would be too long


class RunningTerm(Frozen, kw_only=False):
    """A GitHub Actions value that is known only while a step runs, such as a secret, translated to shell code.

    `word` is shell text, such as a variable reference, that expands to the value when placed inside double quotes.
    `word` is None if the value is not a string. `test` is a bash command that succeeds if the value is true.
    """

    word: str | None
    test: str
    secret: str = ""  # the name of the secret, if the value is exactly one secret
    is_boolean: bool = False


Term = KnownTerm | PlannedTerm | RunningTerm


class VariesError(NotConvertedError):
    """Raised when a single string is required but the value differs between matrix jobs.

    The converter then writes one copy of the step for each value.
    """

    def __init__(self, texts: ByJob) -> None:
        super().__init__("it cannot differ between matrix jobs: write a task for each")
        self.texts = texts


def planned_text(expression: str, variable: str = "") -> PlannedTerm:
    """Wrap the Pistage template expression `expression` as the translation of a GitHub Actions string.

    In a condition, the result counts as true if the string is not empty.
    """
    return PlannedTerm(expression, f"{atom(expression)} != ''", is_text=True, variable=variable)


def planned_condition(condition: str) -> PlannedTerm:
    """Wrap the Pistage template expression `condition` as the translation of a boolean GitHub Actions value."""
    return PlannedTerm(expression=condition, truth=condition, cases={True: condition, False: negated(condition)})


def planned_choice(cases: Mapping[str, str], otherwise: str) -> PlannedTerm:
    """Represent a string with few possible values, as an expression such as `'a' if X else 'b' if Y else 'c'`.

    `cases` maps values to conditions that exclude each other. If no condition holds, the value is `otherwise`. The
    result counts as true in a condition whatever its value. That matches GitHub for all values except "".
    """
    cases = {value: when for value, when in cases.items() if when != "false" and value != otherwise}
    certain = [value for value, when in cases.items() if when == "true"]
    if certain:
        cases = {}
        otherwise = certain[0]
    expression = "".join(f"{literal(value)} if {when} else " for value, when in cases.items()) + literal(otherwise)
    all_cases = {**cases, otherwise: negated(either(cases.values()))}
    return PlannedTerm(expression, truth="true", is_text=True, cases=all_cases)


def either_state(conditions: Iterable[str]) -> str:
    """Combine conditions with `or`. Tests of one task's state are merged, because an expression's length is limited.

    For example, `.needs.a.state == 'failed'` and `.needs.a.state == 'lost'` become one test with `in`. Nothing is
    merged unless all the conditions are such tests.
    """
    condition = either(conditions)
    states = dict[str, set[str]]()  # for each `.needs.TASK.state`, the states that make the condition true
    for found in map(_STATE_TEST.fullmatch, condition.split(" or ")):
        if found is None:
            return condition
        subject, operator, right_side = found.groups()
        listed = {one for one in _FINAL_STATES if f"'{one}'" in right_side}
        accepted = set(_FINAL_STATES) - listed if operator == "!=" else listed
        states.setdefault(subject, set()).update(accepted)
    tests = []
    for subject, accepted in states.items():
        rejected = [one for one in _FINAL_STATES if one not in accepted]
        tests.append(f"{subject} != '{rejected[0]}'" if len(rejected) == 1 else among(subject, sorted(accepted)))
    return either(tests)


def running_variable(name: str) -> RunningTerm:
    """Represent a GitHub Actions value that a converted script reads from the environment variable `name` at run
    time.
    """
    return RunningTerm(f"${{{name}-}}", f'[[ -n "${{{name}-}}" ]]')


class ExpressionScope(Frozen):
    """Evaluates the `${{ }}` expressions of a GitHub Actions workflow that is being imported.

    Each instance serves one position in the workflow, such as a step. It computes a separate value for each matrix job
    in `jobs`. Some expressions become shell code that reads an environment variable. That variable is added to `step`,
    the Pistage step being generated.

    `rows` holds the matrix values of each job, and expresses a difference between jobs in terms of `.matrix`. Suppose
    that job 0 has `os: a` and job 1 has `os: b`. For the strings `{0: "a", 1: "b"}`, `rows.name_of` is then "os", and
    `rows.template` is `{{ .matrix.os }}`. `rows.condition([0], [0, 1])` holds for job 0 among those two jobs.
    """

    conversion: Conversion
    look_up: Callable[[ExpressionScope, Tree], Term]  # evaluates what this class cannot, such as `github.ref`
    rows: MatrixRows = field(default_factory=lambda: MatrixRows([{}]))
    jobs: Sequence[int] = (0,)
    step: Draft = field(default_factory=dict)
    # The assumed status of the job: `success`, `failure` or `cancelled`. If it is "", no status is assumed, and
    # `look_up` evaluates `success()`, `failure()` and `cancelled()`.
    outcome: str = "success"

    # --- converting a string of the workflow -----------------------------------------------------------------------

    def terms(self, text: str) -> list[Term]:
        """Split a GitHub Actions string into literal text and `${{ }}` expressions, and return each part's value."""
        self.conversion.spend(len(text) * len(self.jobs) // 100)
        return [self.constant(part) if isinstance(part, str) else self.evaluate(part) for part in parts_of(text)]

    def term(self, text: str) -> Term:
        """Evaluate a workflow string that may contain `${{ }}` expressions.

        If the whole string is one expression, the result keeps that expression's type. Otherwise it is a string.
        """
        terms = self.terms(text)
        return terms[0] if len(terms) == 1 else self.joined(terms)

    def texts(self, text: str) -> ByJob:
        """Evaluate the `${{ }}` expressions in `text`, and return the resulting string for each matrix job.

        Raise `NotConvertedError` if the result depends on something that is known only when the pipeline runs.
        """
        term = self.term(text)
        if not isinstance(term, KnownTerm):
            raise NotConvertedError(f"{shortened(text)} is not known before the run: write the value literally")
        return term.texts

    def text(self, text: str) -> str:
        """Evaluate the `${{ }}` expressions in `text` at import time, and return the resulting string.

        Raise `VariesError` if the result differs between matrix jobs.
        """
        texts = self.texts(text)
        if len(set(texts.values())) > 1:
            raise VariesError(texts)
        return texts[self.jobs[0]]

    def template(self, text: str) -> str:
        """Convert a string with GitHub expressions to a Pistage template."""
        term = self.term(text)
        if self.is_constant(term):
            return self._template_of(term)
        # Convert the parts separately, so that literal text stays outside the braces, as in `node:{{ .matrix.v }}`.
        return "".join(map(self._template_of, self.terms(text)))

    def set_variable(self, name: str, text: str) -> str:
        """Convert one entry of a GitHub `env` block, and return the shell code that the entry needs, if any.

        Most entries become an environment variable or a secret of the step, and need no code: the result is "". If only
        the shell can compute the value, the result is an assignment `NAME="…"`, which the caller must export.
        """
        if re.search(r"[\s=]", name):
            raise NotConvertedError(f"'{shortened(name)}' is not a valid variable name: rename it")
        term = self.term(text)
        if not isinstance(term, RunningTerm):
            self.step.setdefault("env", {})[name] = self.template(text)
        elif term.secret:
            self.step.setdefault("secrets", {})[name] = self.conversion.secret(term.secret)
        elif name.isidentifier():
            return f'{name}="{self.word(term)}"'
        else:
            raise NotConvertedError(f"a shell cannot set the variable {shortened(name)}")
        return ""

    # --- building and inspecting terms -----------------------------------------------------------------------------

    def constant(self, value: Any) -> KnownTerm:
        return KnownTerm(dict.fromkeys(self.jobs, value))

    def secret(self, name: str) -> RunningTerm:
        """Convert `secrets.NAME` to a read of the environment variable `SECRET_NAME`."""
        return replace(running_variable(_secret_variable(name)), secret=name)

    def joined(self, terms: Sequence[Term]) -> Term:
        """Concatenate the evaluated parts of a workflow string into one value.

        The result is a constant, a template expression or shell code, depending on when its parts are known.
        """
        known = [one.texts for one in terms if isinstance(one, KnownTerm)]
        if len(known) == len(terms):
            self.conversion.spend(sum(len(text) for texts in known for text in texts.values()) // 100)
            return KnownTerm({job: "".join(texts[job] for texts in known) for job in self.jobs})
        self.conversion.spend(sum(len(repr(one)) for one in terms) // 100)
        if len(terms) == 1 and isinstance(terms[0], RunningTerm) and terms[0].word:
            return terms[0]  # it is already a string, and keeps its `secret`
        if any(isinstance(one, RunningTerm) for one in terms):
            word = "".join(map(self.word, terms))
            return RunningTerm(word, f'[[ -n "{word}" ]]')
        if len(terms) > 1:
            return planned_text(" ~ ".join(atom(self.planned(one).expression) for one in terms))
        return _as_string(self.planned(terms[0]))

    def is_constant(self, term: Term) -> bool:
        """Return whether `term` is known during the import and equal for all matrix jobs."""
        return isinstance(term, KnownTerm) and len(set(map(repr, term.values.values()))) == 1

    def jobs_with(self, term: KnownTerm) -> list[int]:
        """Return the indexes of the matrix jobs in which `term` is true."""
        return [job for job in self.jobs if is_true(term.values[job])]

    # --- evaluating a parsed expression ----------------------------------------------------------------------------

    def evaluate(self, tree: Tree) -> Term:
        """Evaluate a parsed GitHub expression as far as possible."""
        match tree:
            # fromJSON(steps.ID.outputs.json).labels['NAME'], a label in the output of docker/metadata-action
            case ("[", ("[", ("fromjson()", ("name", "steps", *path)), ("value", "labels")), ("value", str(label))):
                tree = ("name", "steps", *path, "labels", label)  # evaluated below, like any other name
            # contains(github.event.pull_request.labels.*.name, ITEM)
            case ("contains()", ("name", "github", "event", "pull_request", "labels", "*", "name"), item):
                return self._has_label(self.evaluate(item))
        return self._evaluate_tree(tree)

    def _evaluate_tree(self, tree: Tree) -> Term:
        self.conversion.spend(len(self.jobs))
        match tree:
            case ("value", value):
                return self.constant(value)
            case ("always()",):
                return self.constant(value=True)
            case (status,) if self.outcome and status in {"success()", "failure()", "cancelled()"}:
                return self.constant(status == f"{self.outcome}()")
            case ("format()", ("value", form), *arguments):
                return self._format(text_of(form), [self.evaluate(argument) for argument in arguments])
        operator, *operands = tree
        arity = 1 if operator in {"!", "fromjson()"} else 2
        if operator in OPERATIONS and len(operands) == arity:
            return self._evaluate_operator(operator, operands)
        return self.look_up(self, tree)

    def _format(self, form: str, terms: Sequence[Term]) -> Term:
        """Evaluate `format(form, terms...)`, in which `{0}` is the first term, and `{{` and `}}` are literal braces."""
        replacements: dict[str, Term] = {"{{": self.constant("{"), "}}": self.constant("}")}
        for index, term in enumerate(terms):
            replacements[f"{{{index}}}"] = term
        parts = [part for part in re.split(r"(\{\{|\}\}|\{\d+\})", form) if part]
        return self.joined([replacements.get(part) or self.constant(part) for part in parts])

    def _evaluate_operator(self, operator: str, operands: Sequence[Tree]) -> Term:
        """Evaluate the operands of `operator`, an operator or function of `OPERATIONS`, and apply it to them."""
        left = self.evaluate(operands[0])
        if operator in {"&&", "||"} and isinstance(left, KnownTerm) and _has_same_truth_in_all_jobs(left):
            # The left side is true for all matrix jobs or for none, so the operator short-circuits as on GitHub.
            is_left_true = is_true(left.values[self.jobs[0]])
            is_decided = is_left_true if operator == "||" else not is_left_true
            return left if is_decided else self.evaluate(operands[1])
        term = self._apply(operator, [left, *map(self.evaluate, operands[1:])])
        if not isinstance(term, KnownTerm) and len(repr(term)) > _TERM_CHARS_MAX:
            raise NotConvertedError("the expression is too long")
        return term

    def _apply(self, operator: str, terms: Sequence[Term]) -> Term:
        """Apply an operator now if all operands are known. Otherwise convert it to shell code or to an expression."""
        known = [one.values for one in terms if isinstance(one, KnownTerm)]
        if len(known) == len(terms):
            return KnownTerm({job: OPERATIONS[operator](*(values[job] for values in known)) for job in self.jobs})
        if operator == "!=":
            return self._apply("!", [self._apply("==", terms)])
        if any(isinstance(one, RunningTerm) for one in terms):
            return self._apply_in_shell(operator, terms)
        if operator in {"!", "&&", "||"}:
            return _apply_logic(operator, *map(self.planned, terms))
        return self._compare(operator, terms)

    # --- comparisons that are decided when the run is planned ------------------------------------------------------

    def _compare(self, operator: str, terms: Sequence[Term]) -> PlannedTerm:
        """Convert a comparison, such as `==` or `contains()`, of values that are known when the run is planned."""
        first, last = terms[0], terms[-1]
        if operator == "contains()" and (is_member := self._test_membership(first, last)) is not None:
            return is_member
        # `==` is symmetric, so its constant may come first.
        subject, other = (last, first) if operator == "==" and isinstance(first, KnownTerm) else (first, last)
        if (by_case := self._test_each_case(operator, subject, other)) is not None:
            return by_case
        test = self._test_strings(operator, terms)
        # Workflows compare the repository with a constant so that forks skip a job. A local run has no repository, but
        # is the user's own, so it passes the test.
        if _variable_of(subject).startswith("GITHUB_REPOSITORY") and self.is_constant(other):
            test = either([test, ".git.event == 'local'"])
        return planned_condition(test)

    def _test_membership(self, container: Term, wanted: Term) -> PlannedTerm | None:
        """Convert `contains(LIST, wanted)` to one `==` test for each item. Return None unless the items are known."""
        if isinstance(container, PlannedTerm) and container.items is not None:
            equalities = (self._compare("==", [item, wanted]).truth for item in container.items)
            return planned_condition(either_state(equalities))
        if isinstance(container, KnownTerm):
            items = container.values[self.jobs[0]]
            if isinstance(items, list) and self.is_constant(container):
                tests = (self._apply("==", [wanted, self.constant(item)]) for item in items)
                return planned_condition(either(self.planned(test).truth for test in tests))
        return None

    def _test_each_case(self, operator: str, subject: Term, other: Term) -> PlannedTerm | None:
        """Compare each possible value of `subject` with the constant `other` now, during the import.

        For example, `github.event_name == 'push'` becomes the condition under which the event's name is "push". Return
        None if `subject` has no list of possible values, or `other` is not a constant.
        """
        if operator not in _COMPARISONS or not isinstance(subject, PlannedTerm) or not subject.cases:
            return None
        if not isinstance(other, KnownTerm) or not self.is_constant(other):
            return None
        constant = other.values[self.jobs[0]]
        conditions = [when for value, when in subject.cases.items() if OPERATIONS[operator](value, constant)]
        is_always_true = len(conditions) == len(subject.cases)
        return planned_condition("true" if is_always_true else either(conditions))

    def _test_strings(self, operator: str, terms: Sequence[Term]) -> str:
        """Return a template expression that applies the comparison `operator` to two strings."""
        self._check_strings(operator, terms)
        left, right = map(self._lower, terms)  # GitHub compares strings without regard to case
        if _variable_of(terms[0]) == "GITHUB_REF" and right.startswith(("'refs/heads", "'refs/tags")):
            # `.git.ref` is shorter than the exact translation of `github.ref`. The two differ only in the suffix of a
            # pull request's ref, which cannot matter in a comparison with a branch or a tag.
            left = ".git.ref | lower"
        return _COMPARISONS[operator].template.format(left=left, right=right)

    def _has_label(self, label: Term) -> PlannedTerm:
        self._check_strings("contains()", [label])
        is_pull = self.planned(self.look_up(self, ("name", "github", "event", "pull_request"))).truth
        has_label = f"{self._lower(label)} in {_LABELS}"
        has_any_label = ".git.pull_request.labels"  # without labels, `_LABELS` would be a list of one empty string
        return planned_condition(both([is_pull, negated(IS_QUEUED), has_any_label, has_label]))

    def _check_strings(self, operator: str, terms: Sequence[Term]) -> None:
        """Raise `NotConvertedError` unless `operator` is a supported comparison and all its operands are strings.

        Other operands are not converted, because GitHub coerces them to numbers.
        """
        if operator not in _COMPARISONS or not all(map(_is_string, terms)):
            raise NotConvertedError(f"'{operator}' is converted only for constant values, or as a string comparison")

    def _lower(self, term: Term) -> str:
        if isinstance(term, KnownTerm) and self.is_constant(term):
            return literal(term.texts[self.jobs[0]].lower())
        return f"{atom(self.planned(term).expression)} | lower"

    # --- from a term to a Pistage expression -----------------------------------------------------------------------

    def planned(self, term: Term) -> PlannedTerm:
        """Convert a term to a Pistage expression for a template or a condition.

        Raise `NotConvertedError` if only a running script can know its value.
        """
        if isinstance(term, RunningTerm):
            raise NotConvertedError("secrets and values of earlier steps are known only in scripts: use it in 'run'")
        if isinstance(term, PlannedTerm):
            return term
        return self._in_terms_of_matrix(term)

    def _in_terms_of_matrix(self, term: KnownTerm) -> PlannedTerm:
        """Convert the values of all matrix jobs to one expression that gives each job its own value."""
        self._spend_on_matrix_search(term)
        truth = self.rows.condition(self.jobs_with(term), self.jobs)
        if all(isinstance(value, bool) for value in term.values.values()):
            return planned_condition(truth)
        texts = term.texts
        # If the value varies, read a matrix variable that has it, or else build `'a' if CONDITION else 'b'`.
        otherwise, *others = dict.fromkeys(texts.values())  # the distinct values
        name = self.rows.name_of(texts) if others else None
        if name:
            return PlannedTerm(f".matrix.{name}", truth, is_text=_is_string(term))
        cases = ""
        for text in others:
            jobs = [job for job in texts if texts[job] == text]
            cases += f"{literal(text)} if {self.rows.condition(wanted=jobs, jobs=texts.keys())} else "
        return PlannedTerm(cases + literal(otherwise), truth, is_text=_is_string(term))

    def _template_of(self, term: Term) -> str:
        if isinstance(term, KnownTerm):
            self._spend_on_matrix_search(term)
            return self.rows.template(term.texts)
        planned = self.planned(term)
        return planned.template or f"{{{{ {planned.expression} }}}}"

    def _spend_on_matrix_search(self, term: KnownTerm) -> None:
        """Charge the budget for expressing the values of `term` in terms of the matrix variables."""
        distinct_values = len(set(term.texts.values()))
        self.conversion.spend(len(self.jobs) * len(self.rows.names) * distinct_values // 10)

    # --- from a term to shell code ---------------------------------------------------------------------------------

    def test(self, term: Term) -> str:
        """Convert a term to a bash command that succeeds if the term is true."""
        if isinstance(term, RunningTerm):
            self._bind_secret(term)
            return term.test
        # Pistage evaluates the condition, and passes "true" or "false" to the script in an environment variable.
        condition = planned_condition(self.planned(term).truth)
        return f'[[ "{self.word(condition)}" == true ]]'

    def word(self, term: Term) -> str:
        """Convert a term to shell text for use inside double quotes, such as `${NAME}`.

        This may add an environment variable to the step.
        """
        if isinstance(term, RunningTerm):
            if term.word is None:
                raise NotConvertedError(
                    "a test of values of earlier steps is converted only in 'if': move the test into the script"
                )
            self._bind_secret(term)
            return term.word
        if isinstance(term, KnownTerm) and not term.variable and self.is_constant(term):
            return re.sub(r'[\\$`"]', r"\\\g<0>", term.texts[self.jobs[0]])  # escape what is special in double quotes
        if term.variable:
            return f"${{{term.variable}}}"
        if isinstance(term, KnownTerm) and (name := self.rows.name_of(term.texts)):
            return f"${{{matrix_variable_of(name)}}}"
        return self._pass_in_new_variable(term)

    def _apply_in_shell(self, operator: str, terms: Sequence[Term]) -> RunningTerm:
        """Convert an operation to bash, because at least one operand is known only while the step runs."""
        if operator == "!":
            return RunningTerm(word=None, test=f"! {{ {self.test(terms[0])}; }}", is_boolean=True)
        if operator in {"&&", "||"}:
            left, right = terms
            word = self._with_default(left, right) if operator == "||" else None
            is_boolean = self._is_boolean_term(left) and self._is_boolean_term(right)
            test = f"{{ {self.test(left)} {operator} {self.test(right)}; }}"
            return RunningTerm(word=word, test=test, is_boolean=is_boolean)
        self._check_strings(operator, terms)
        left_word, right_word = map(self.word, terms)
        test = _COMPARISONS[operator].bash.format(left=left_word, right=right_word)
        return RunningTerm(word=None, test=test, is_boolean=True)

    def _is_boolean_term(self, term: Term) -> bool:
        return term.is_boolean if isinstance(term, RunningTerm) else _is_boolean(self.planned(term))

    def _with_default(self, first: Term, second: Term) -> str | None:
        """Return `${NAME:-second}`, the shell's form of `first || second`, or None if the operands do not allow it."""
        if not isinstance(first, RunningTerm):
            return None
        variable = re.fullmatch(r"\$\{(\w+)-\}", first.word or "")  # exactly one variable: `${NAME-}`
        if not variable or (isinstance(second, RunningTerm) and not second.word):
            return None
        default = self.word(second)
        # Reject a default with a single quote or a backslash, which mean something else inside `${…}`. Also reject a
        # `}` that comes before the first `$`: it closes no variable of the default, and so would end `${…}` early.
        if not default or re.search(r"['\\]|^[^$]*\}", default):
            return None
        return f"${{{variable[1]}:-{default}}}"

    def _pass_in_new_variable(self, term: Term) -> str:
        """Add `term` to the step's `env` as `VALUE_n`, and return `${VALUE_n}`. Equal values share one variable."""
        env = self.step.setdefault("env", {})
        template = self._template_of(term)
        equal = [name for name in env if name.startswith("VALUE_") and env[name] == template]
        variable = equal[0] if equal else f"VALUE_{len(env) + 1}"
        env[variable] = template
        return f"${{{variable}}}"

    def _bind_secret(self, term: RunningTerm) -> None:
        if term.secret:
            self.step.setdefault("secrets", {})[_secret_variable(term.secret)] = self.conversion.secret(term.secret)


def _apply_logic(operator: str, left: PlannedTerm, right: PlannedTerm | None = None) -> PlannedTerm:
    """Convert `!`, `&&` or `||`.

    On GitHub, `&&` and `||` return an operand, so `a && 'x' || 'y'` is a conditional value.
    """
    if right is None:  # `!` has only one operand
        return planned_condition(negated(left.truth))
    operand_truths = [left.truth, right.truth]
    truth = both(operand_truths) if operator == "&&" else either_state(operand_truths)
    if _is_boolean(left) and _is_boolean(right):
        return planned_condition(truth)
    is_text = left.is_text and right.is_text
    if operator == "&&":
        expression = f"{atom(right.expression)} if {left.truth} else {atom(left.expression)}"
        return PlannedTerm(expression, truth, is_text=is_text, if_true=right.if_true or right.expression)
    expression = f"{atom(left.if_true or left.expression)} if {left.truth} else {atom(right.expression)}"
    return PlannedTerm(expression, truth, is_text=is_text)


def _secret_variable(secret: str) -> str:
    return f"SECRET_{secret.upper().replace('-', '_')}"


def _as_string(term: PlannedTerm) -> PlannedTerm:
    """Convert a value to a string. A boolean becomes the word "true" or "false", and other values get "" appended."""
    if _is_boolean(term):
        return planned_choice({"true": term.truth}, "false")
    return term if term.is_text else planned_text(f"{atom(term.expression)} ~ ''")


def _is_boolean(term: PlannedTerm) -> bool:
    return True in term.cases  # the keys of `cases` are the possible values


def _has_same_truth_in_all_jobs(term: KnownTerm) -> bool:
    truths = {is_true(value) for value in term.values.values()}
    return len(truths) == 1


def _variable_of(term: Term) -> str:
    """Return the name of the environment variable that also holds the value of `term`, or "" if there is none."""
    return "" if isinstance(term, RunningTerm) else term.variable


def _is_string(term: Term) -> bool:
    """Return whether `term` can be compared as a string. Null counts as the empty string."""
    if isinstance(term, KnownTerm):
        return all(isinstance(value, str | None) for value in term.values.values())
    return term.is_text if isinstance(term, PlannedTerm) else True
