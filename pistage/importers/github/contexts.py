"""GitHub Actions contexts (`github.*`, `env.*`, `matrix.*`): their equivalents in Pistage, and how scripts receive
their values.

A reference resolves to a term. A `KnownTerm` is known during the import. A `PlannedTerm` is a Pistage template
expression, such as `.git.commit`, which is evaluated when a run is planned. A `RunningTerm` is shell code, for a value
that is known only while a step runs. These functions build terms:

- `planned_text(".git.commit", "GITHUB_SHA")` is a string. The second argument, if any, is an environment variable that
  also holds the value, so that a script can read it.
- `planned_choice({"closed": CONDITION}, "none")` is "closed" if the condition holds, and otherwise "none".
- `running_variable("RUNNER_ARCH")` reads an environment variable.

A `scope` evaluates the expressions at one position in the workflow, for the matrix jobs whose indexes are in
`scope.jobs`. `scope.planned` converts a term to a template expression, and `scope.word` to shell text such as
`${NAME}`. `scope.conversion.change` tells the user about a difference from GitHub. These methods return a term:
`scope.term` for a string with expressions, `scope.evaluate` for a `Tree`, `scope.constant` for a fixed value, and
`scope.secret` for a secret's name.

A `Tree` is a parsed expression. `github.ref == 'main'` is ("==", ("name", "github", "ref"), ("value", "main")).

In templates, `~` joins strings. The condition `IS_QUEUED` holds in a merge queue, which Pistage runs as a pull request
but GitHub does not.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from pistage.core.plans.compat import EVENTS, output_variable_of
from pistage.core.values.nodes import SourcePosition, shortened
from pistage.importers.conversion import NotConvertedError, among
from pistage.importers.github.expressions import (
    IS_QUEUED,
    ExpressionScope,
    KnownTerm,
    PlannedTerm,
    RunningTerm,
    Term,
    VariesError,
    planned_choice,
    planned_condition,
    planned_text,
    running_variable,
)
from pistage.importers.github.shell_quoting import ShellQuoting, quotings_in
from pistage.importers.github.syntax import OPERATIONS, Tree, parts_of
from pistage.value import Frozen, Mutable, field, replace

_IS_PULL: Final = ".git.event == 'pull_request'"
# On GitHub, the ref of a pull request ends in "/merge".
REF: Final = f".git.ref ~ ('/merge' if {_IS_PULL} else '')"
_REF_NAME: Final = f".git.pull_request.number ~ '/merge' if {_IS_PULL} else .git.branch ~ .git.tag"


def _event_condition(github_name: str) -> str:
    """Return the condition that the run's event is one of those that GitHub calls `github_name`."""
    # `EVENTS` maps each event of Pistage to its names on GitHub and on GitLab.
    events = [event for event, (of_github, _of_gitlab) in EVENTS.items() if of_github == github_name]
    return among(".git.event", events)


#: The condition for each value of `github.event_name`. For example, "push" holds for several events of Pistage, among
#: them `push`, `tag` and `local`.
EVENT_NAMES: Final = {name: _event_condition(name) for name, _ in EVENTS.values()}
_IS_CLOSED: Final = ".git.event == 'pull_request_closed'"
#: The properties that are known both while a pull request is open and when it is closed. Each row has the property's
#: names (separated by spaces), its Pistage expression, and the environment variable that holds it, or "".
_PULL_REQUEST_PROPERTIES: Final = (
    ("event.pull_request.html_url", ".git.pull_request.url", ""),
    ("event.pull_request.base.repo.full_name", ".git.repository", ""),
    ("head_ref event.pull_request.head.ref", ".git.pull_request.branch", "GITHUB_HEAD_REF"),
    ("base_ref event.pull_request.base.ref", ".git.pull_request.base", "GITHUB_BASE_REF"),
    ("event.number event.pull_request.number", "(.git.pull_request.number | string)", ""),
    ("event.pull_request.title", ".git.pull_request.title", ""),
    ("event.pull_request.user.login", ".git.pull_request.author", ""),
    ("event.pull_request.head.repo.full_name", "('(fork)' if .git.pull_request.is_fork else .git.repository)", ""),
)


def _pull_request_terms(is_pull: str) -> Iterator[tuple[str, Term]]:
    """Yield the properties that describe a pull request, for the runs in which the condition `is_pull` holds."""
    for names, expression, variable in _PULL_REQUEST_PROPERTIES:
        yield names, planned_text(f"{expression} if {is_pull} else ''", variable)
    yield "event.pull_request.head.repo.fork", planned_condition(f"{is_pull} and .git.pull_request.is_fork")
    is_draft = f"{is_pull} and not ({IS_QUEUED}) and .git.pull_request.is_draft"
    yield "event.pull_request.draft", planned_condition(is_draft)
    # The object itself is converted only to whether it exists. `truth` is how a term reads in a condition.
    yield "event.pull_request", PlannedTerm(expression=is_pull, truth=is_pull)


#: The properties of the `github` context. Names with the same value are separated by spaces. A term's `cases` maps each
#: of its possible values to the condition under which it occurs.
_GITHUB_PROPERTIES: Final[Sequence[tuple[str, Term]]] = (
    ("event_name", replace(planned_choice(EVENT_NAMES, "push"), cases=EVENT_NAMES, variable="GITHUB_EVENT_NAME")),
    ("ref", planned_text(REF, "GITHUB_REF")),
    ("event.ref", planned_text(f"'' if {_IS_PULL} else .git.ref")),
    ("ref_name", planned_text(_REF_NAME, "GITHUB_REF_NAME")),
    ("ref_type", planned_text("'tag' if .git.tag != '' else 'branch'", "GITHUB_REF_TYPE")),
    ("event.after", planned_text(f".git.commit if {EVENT_NAMES['push']} or {_IS_PULL} else ''")),
    ("sha", planned_text(".git.commit", "GITHUB_SHA")),
    ("repository event.repository.full_name", planned_text(".git.repository", "GITHUB_REPOSITORY")),
    (
        "repository_owner event.repository.owner.login",
        planned_text(".git.repository | split('/') | first", "GITHUB_REPOSITORY_OWNER"),
    ),
    ("event.repository.name", planned_text(".git.repository | split('/') | last")),
    ("event.repository.default_branch", planned_text(".git.default_branch", "PISTAGE_GIT_DEFAULT_BRANCH")),
    ("actor event.sender.login", planned_text(".git.sender", "GITHUB_ACTOR")),
    ("event.head_commit.message", planned_text(f".git.message if {EVENT_NAMES['push']} else ''")),
    ("event.head_commit.id", planned_text(f".git.commit if {EVENT_NAMES['push']} else ''")),
    ("event.repository.html_url", planned_text(".git.url")),
    ("server_url", planned_text(".git.url | replace('/' ~ .git.repository, '') if .git.url else ''")),
    ("event.pull_request.head.sha", planned_text(f".git.commit if {_IS_PULL} else ''")),
    (
        "event.pull_request.base.sha",
        planned_text(f".git.pull_request.base_commit if {_IS_PULL} and not ({IS_QUEUED}) else ''"),
    ),
    *_pull_request_terms(_IS_PULL),
    *(
        (name, running_variable(f"GITHUB_{name.upper()}"))
        for name in ("run_id", "run_number", "run_attempt", "job", "triggering_actor")
    ),
)
_GITHUB_TERMS: Final = {name: term for names, term in _GITHUB_PROPERTIES for name in names.split()}
#: The values that differ in a workflow which only closed pull requests start. For such a workflow, the module `events`
#: adds them to `WorkflowContexts.values`.
OF_CLOSED_PULL: Final[Mapping[str, Term]] = {
    **{f"github.{name}": term for names, term in _pull_request_terms(_IS_CLOSED) for name in names.split()},
    "github.event_name": planned_choice({"pull_request": _IS_CLOSED}, "push"),
    "github.event.action": planned_choice({"closed": _IS_CLOSED}, "none"),
    "github.event.pull_request.merged": planned_condition(f"{_IS_CLOSED} and .git.pull_request.is_merged"),
}
#: The properties with a fixed value, and the environment variable that holds it, or "".
_CONSTANTS: Final[Mapping[str, tuple[Any, str]]] = {
    "runner.os": ("Linux", ""),
    "runner.temp": ("/tmp", "RUNNER_TEMP"),
    "runner.tool_cache": ("/opt/hostedtoolcache", ""),
    "runner.debug": ("", ""),
    "github.workspace": ("/workspace", "GITHUB_WORKSPACE"),
    **{f"github.event.{name}": (False, "") for name in ("pull_request.merged", "repository.fork")},
}
#: How values differ from those on GitHub.
_DIFFERENCES: Final = {
    f"github.{name}": difference
    for names, difference in (
        (
            "repository repository_owner",
            "is taken from the repository's name in Pistage, so check comparisons with it;"
            " in a local run it is empty, and equals any name",
        ),
        ("run_number run_id", "is the run's number, which starts again at 1: for a version, add an offset in a script"),
        ("event.pull_request.merged event.repository.fork", "is always false"),
        ("event.pull_request.base.sha", "is the merge base, not the newest commit of the base branch"),
    )
    for name in names.split()
}
#: How much of the script around an expression is examined to decide whether a shell variable can replace it.
_CHARS_BEFORE: Final = 200
_CHARS_AFTER: Final = 2
#: GitHub pastes an expression's value into a script. If the value matches one of these patterns, a shell variable
#: behaves the same. `_OPTIONS` allows several words.
WORD: Final = re.compile(r"[\w./:@+,-]*")
_OPTIONS: Final = re.compile(r"(?:-[\w./:@+,= -]*)?")
#: Matches text that ends where a command's name begins: at the start, or after `;`, `&`, `|`, `(` or a line break.
_BEFORE_COMMAND: Final = re.compile(r"(?:^|[;&|(]|(?<!\\)\n)[ \t]*\Z")


class WorkflowContexts(Mutable):
    """The GitHub Actions contexts that are available at one point in a workflow.

    Names are in lowercase, because GitHub ignores their case.
    """

    at: SourcePosition  # source position for remarks
    values: Mapping[str, Term] = field(default_factory=dict)  # inputs and other jobs' outputs, by their full names
    workflow: str = ""
    legs: Sequence[Mapping[str, Any]] = ({},)  # the matrix values of each matrix job
    # The index that each of `legs` has on GitHub, where the jobs for other operating systems count too.
    positions: Sequence[int] = (0,)
    # For each lowercase variable name, its name and value as written in the workflow.
    env: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    # None in the contexts of a job. In those of a step, it is the job's, and `env` holds only the step's own variables.
    of_job: WorkflowContexts | None = None
    steps: dict[str, bool] = field(default_factory=dict)  # for the ID of each earlier step, whether it is a script
    env_scripts: str = ""  # the earlier scripts that write to $GITHUB_ENV
    has_own_script: bool = False  # an earlier step is a user script, whose programs may have changed any variable
    # Normally None. If the caller sets a dict, the conversion assumes that no script has changed the job's variables,
    # and pastes their declared values. The dict is an ordered set that collects the names of these variables.
    assumed: dict[str, None] | None = None
    ports: dict[str, str] = field(default_factory=dict)  # host ports, by names such as `job.services.db.ports.5432`
    variables: dict[str, SourcePosition] = field(default_factory=dict)  # the `vars` that the whole workflow reads

    def look_up(self, scope: ExpressionScope, tree: Tree) -> Term:
        """Resolve a context reference to its value. For `github.sha`, `tree` is ("name", "github", "sha").

        Any other tree is a function call.
        """
        if tree[0] != "name":
            return self._function_value(scope, tree)
        path = tree[1:]
        name = self._full_name(path)
        if path[0] == "matrix":
            return self._matrix_value(scope, keys=path[1:])
        if name in self.values:
            return self.values[name]
        return self._predefined_value(scope, name, path)

    def _matrix_value(self, scope: ExpressionScope, keys: Sequence[str]) -> KnownTerm:
        """Return a matrix value for each matrix job. For `matrix.target.os`, `keys` is ("target", "os")."""
        values: dict[int, Any] = {job: self.legs[job] for job in scope.jobs}
        for key in keys:
            values = {job: OPERATIONS["["](value, key) for job, value in values.items()}  # `value[key]`
        return KnownTerm(values)

    def _predefined_value(self, scope: ExpressionScope, name: str, path: Sequence[str]) -> Term:
        """Resolve a reference that is neither a matrix value nor in `values`. `name` is the dotted form of `path`."""
        is_for_closed_pull = OF_CLOSED_PULL.keys() <= self.values.keys()
        if name == "github.event.pull_request.base.sha" and is_for_closed_pull:
            raise NotConvertedError(_no_value_message(name))  # a closed pull request has no base commit
        if name in _DIFFERENCES:
            scope.conversion.change(self.at, f"'{name}' {_DIFFERENCES[name]}")
        constants = {**_CONSTANTS, "github.workflow": (self.workflow, "")}
        if name in constants:
            value, variable = constants[name]
            return replace(scope.constant(value), variable=variable)
        if name in self.ports:
            return scope.constant(self.ports[name])
        if name == "github.token":
            return scope.secret("github_token")
        found = (
            _GITHUB_TERMS.get(name[len("github.") :]) if path[0] == "github" else self._other_context_value(scope, path)
        )
        if found is None:
            raise NotConvertedError(_no_value_message(name))
        return found

    def _full_name(self, path: Sequence[str]) -> str:
        """Return the dotted name under which to look up a reference."""
        is_job_output = len(path) > 1 and path[-2] == "outputs" and path[0] != "steps"
        if not is_job_output:
            return ".".join(path)
        # An entry `….outputs.*` in `values` stands for all outputs of a job.
        wildcard = ".".join((*path[:-1], "*"))
        if wildcard in self.values:
            return wildcard
        return ".".join((*path[:-1], path[-1].replace("-", "_")))  # the outputs of tasks have no dashes

    def _function_value(self, scope: ExpressionScope, tree: Tree) -> Term:
        """Evaluate a function whose value depends on the results of other jobs."""
        match tree:
            # A function without arguments, such as success()
            case (name,) if name in self.values:
                return self.values[name]
            # toJSON(needs)
            case ("tojson()", ("name", "needs")) if "needs.json" in self.values:
                return self.values["needs.json"]
            # join(needs.*.result) or join(needs.*.result, SEPARATOR)
            case ("join()", ("name", "needs", "*", "result"), *rest) if len(rest) < 2:
                separator = scope.planned(scope.evaluate(rest[0] if rest else ("value", ","))).expression
                results = scope.planned(scope.evaluate(tree[1]))
                # The same value as a template: `{{ FIRST }}{{ SEPARATOR }}{{ SECOND }}`.
                item_templates = [f"{{{{ {one.expression} }}}}" for one in results.items or ()]
                template = f"{{{{ {separator} }}}}".join(item_templates)
                return replace(planned_text(f"{results.expression} | join({separator})"), template=template)
        raise NotConvertedError(f"the function {tree[0]} is not converted here: compute the value in a script")

    def _other_context_value(self, scope: ExpressionScope, path: Sequence[str]) -> Term | None:  # noqa: PLR0911 - one per context
        """Resolve a reference to a context other than `github`. Return None if it has no equivalent."""
        match path:
            case ("vars", name) if name.isidentifier() and name.isascii():
                self.variables.setdefault(name.upper(), self.at)
                return planned_text(f".vars.{name.upper()} | string")
            case ("runner", "arch"):
                return running_variable("RUNNER_ARCH")
            case ("strategy", "job-index"):  # all numbers in GitHub's expressions are floats
                return KnownTerm({job: float(self.positions[job]) for job in scope.jobs})
            case ("inputs", _):  # an input that is not in `values` is null
                return scope.constant(None)
            case ("secrets", name) if re.fullmatch(r"[\w-]+", name, re.ASCII):
                return scope.secret(name)
            case ("steps", step, "outputs", name) if self.steps.get(step):
                return running_variable(output_variable_of(step, name))
            case ("steps", step, "outputs", "cache-hit") if step in self.steps:
                scope.conversion.change(
                    self.at, "'cache-hit' is always empty, so steps that are skipped on a cache hit always run"
                )
                return scope.constant("")
            # In a step, a variable that the step does not declare is looked up in its job.
            case ("env", name) if self.of_job is not None and name not in self.env:
                return self.of_job.look_up(scope, ("name", *path))
            # In the job, an assignment through $GITHUB_ENV takes precedence over the declared value.
            case ("env", name) if self.of_job is None and (assignment := self._find_assignment(name)):
                variable = assignment[0]  # the name as the script spells it
                return running_variable(variable) if variable.isidentifier() else None
            case ("env", name) if name in self.env:
                return self._declared_variable(scope, *self.env[name])
        return None

    def _find_assignment(self, name: str) -> re.Match[str] | None:
        """Find `NAME=` or `NAME<<`, in any case, in the scripts that write to $GITHUB_ENV. The match is the name."""
        return re.search(rf"(?i)\b{re.escape(name)}(?==|<<)", self.env_scripts)

    def _declared_variable(self, scope: ExpressionScope, variable: str, text: str) -> Term:
        """Return the value of `env.VARIABLE`, which the workflow declares as `text`."""
        # A declaration cannot read the variables of its own `env` block. A step's `env` can read the job's variables,
        # and a job's `env` can read no variables.
        outer = self.of_job or replace(self, env={})
        term = replace(scope, look_up=outer.look_up).term(text)
        if isinstance(term, RunningTerm):
            # A value that is exactly one secret stays a reference to that secret. Any other is read from the variable.
            return term if term.secret else running_variable(variable)
        # An earlier script may have changed a variable of the job, so only the shell knows its current value.
        is_job_variable = self.of_job is None
        if is_job_variable and self.has_own_script and variable.isidentifier():
            if self.assumed is None:
                return running_variable(variable)
            self.assumed[variable] = None
        # The value of a variable is always a string, and `joined` converts a term to one.
        return scope.joined([term]) if isinstance(term, KnownTerm) or not term.is_text else term


def _no_value_message(name: str) -> str:
    hints = {
        "env": "nothing earlier in this file sets it",
        "steps": "only outputs of earlier scripts are converted",
        "needs": "only results, and declared outputs of a Linux job without a matrix, are converted",
    }
    return f"{shortened(name)} has no value here: {hints.get(name.partition('.')[0], 'write the step without it')}"


# --- expressions in shell scripts -------------------------------------------------------------------------------------


def converted_script(text: str, scope: ExpressionScope) -> str:
    """Replace the GitHub `${{ }}` expressions in a script with shell variables or literal text.

    GitHub pastes each value directly into the script. Reading a shell variable has the same effect, unless the value
    contains shell syntax. A value with shell syntax is therefore pasted as literal text, but only if the workflow file
    itself contains the value.

    Raise `VariesError` if a value must be pasted and differs between matrix jobs. The caller then converts one copy of
    the step for each value.
    """
    parts = parts_of(text)
    masked = "".join(part if isinstance(part, str) else "\0" for part in parts)  # each expression becomes one NUL
    places = _places_in(masked)
    pieces = []
    for part in parts:
        if isinstance(part, str):
            pieces.append(part)
        else:
            place = next(places)
            pieces.append(_shell_text_of(scope.evaluate(part), scope, place))
    return "".join(pieces)


class _ScriptPlace(Frozen):
    """The surroundings of one expression in a shell script."""

    quoting: ShellQuoting
    before: str  # up to `_CHARS_BEFORE` characters
    after: str  # up to `_CHARS_AFTER` characters

    @property
    def can_expand(self) -> bool:
        """Return whether a reference to a shell variable works here."""
        if self.quoting is ShellQuoting.NO_EXPANSION:
            return False
        # It does not work as part of another reference, after an escape, or as the name in an assignment.
        return not self.before.endswith(("$", "\\", "{")) and not self.after.startswith("=")


def _places_in(masked_script: str) -> Iterator[_ScriptPlace]:
    for quoting, nul in zip(quotings_in(masked_script), re.finditer("\0", masked_script), strict=True):
        before = masked_script[max(0, nul.start() - _CHARS_BEFORE) : nul.start()]
        after = masked_script[nul.end() : nul.end() + _CHARS_AFTER]
        yield _ScriptPlace(quoting=quoting, before=before, after=after)


def _shell_text_of(term: Term, scope: ExpressionScope, place: _ScriptPlace) -> str:
    """Return what replaces one expression in the script: its literal value, or a reference to a variable."""
    if isinstance(term, KnownTerm):
        texts = term.texts
        is_same_for_all_jobs = len(set(texts.values())) == 1
        has_usable_variable = term.variable and place.can_expand
        if is_same_for_all_jobs and not has_usable_variable:
            return texts[scope.jobs[0]]
        # Use a variable if it behaves like the pasted value. Otherwise, each value needs its own copy of the step.
        if not place.can_expand or _has_shell_syntax(texts, place):
            raise VariesError(texts)
    elif not place.can_expand:
        raise NotConvertedError("the shell does not expand variables at this position: pass its value through 'env'")
    elif _may_be_whole_script(term, place):
        raise NotConvertedError("an expression is run as a command: pass it through 'env', and run that with eval")
    word = scope.word(term)
    if place.quoting is ShellQuoting.SINGLE_QUOTES:
        return f"'\"{word}\"'"  # closes the quotes and opens them again: 'a'"${NAME}"'b'
    return word


def _has_shell_syntax(texts: Mapping[int, str], place: _ScriptPlace) -> bool:
    """Return whether the value of any matrix job, if pasted at `place`, could act as shell syntax."""
    if any("'" in text for text in texts.values()):
        return True
    if place.quoting is ShellQuoting.SINGLE_QUOTES:  # nothing else is special there
        return False
    starts_word = place.before[-1:].isspace()
    return not all(_is_plain(text, starts_word=starts_word) for text in texts.values())


def _is_plain(text: str, *, starts_word: bool) -> bool:
    """Return whether `text` is one plain word or, at the start of a word, options such as `--release --locked`."""
    if WORD.fullmatch(text):
        return True
    return starts_word and _OPTIONS.fullmatch(text) is not None


def _may_be_whole_script(term: Term, place: _ScriptPlace) -> bool:
    """Return whether an expression stands in the place of a command, and may hold more than a program's name.

    A line that is only `${{ inputs.command }}` may run a whole script, which the shell would not parse from a variable.
    In `${{ steps.find.outputs.python }} -m build`, the value only names a program, which a variable can do too.
    """
    ends_word = not place.after[:1].strip()
    if place.quoting is not ShellQuoting.BARE or not ends_word:
        return False
    if isinstance(term, RunningTerm) and re.fullmatch(r" [\w+-]", place.after):  # an argument follows
        return False
    return _BEFORE_COMMAND.search(place.before) is not None
