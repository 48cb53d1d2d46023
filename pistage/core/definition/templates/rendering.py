"""Renders the templates in a pipeline file, with the parameters that are in scope at their place (`Scope`).

What a template yields depends on what it reads:

| Template | Reads | Result |
| --- | --- | --- |
| `{{ .size }}` | a parameter | a plain value |
| `{{ .needs.build.outputs.tag }}` | a late value, which exists only during the run | a `RuntimeString` |
| `{{ .password }}` | a secret parameter | a `SecretText` |
| `{{ .nothing }}` | a parameter without a value | a placeholder that is marked as unknown |

Errors are not raised. They go to a `report`, and planning continues with a placeholder. Lint checks a file without
starting a run, so it also gets placeholders for the parameters that a run would supply.

Free text is a string that an outsider chooses, and is rejected wherever it could become code. It is either commit text,
such as a commit message (`refuse_free_text`), or the value of an unrestricted input (`refuse_input_text`).

`.matrix` is a late value. But if the file lists the values, as in `matrix: {size: [1, 2]}`, any key can read them. The
template is then deferred, and its task is planned again for each combination of values; see `LiteralMatrix`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Flag, auto
from typing import Final

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.foreign_expressions import hint_for_template
from pistage.core.definition.templates.denials import DENIAL_HINT, problem_of_denial_in_text, switches_of
from pistage.core.definition.templates.git_values import (
    GIT,
    free_texts_in,
    git_fields_read_by,
    has_git_context,
    how_scripts_read_text,
    unknown_git_fields,
)
from pistage.core.definition.templates.literal_matrix import LiteralMatrix
from pistage.core.definition.templates.missing_parameters import hint_for_missing, message_for_missing
from pistage.core.definition.templates.parameter_checks import check_names
from pistage.core.definition.templates.runtime_expressions import (
    LATE_NAMES,
    MATRIX,
    WHERE,
    RuntimeString,
    how_scripts_read,
    problems_of,
    runtime_string,
)
from pistage.core.definition.templates.schedule_values import (
    SCHEDULE,
    has_time,
    problems_of_schedule,
    reads_schedule,
    schedule_parameter,
)
from pistage.core.definition.templates.scope import Scope, ScopedParameter, secret_texts_in
from pistage.core.definition.templates.script_injection import ScriptChecks
from pistage.core.definition.templates.secret_templates import text_with_secrets
from pistage.core.definition.templates.secret_values import (
    FROM_SECRET,
    SecretNames,
    SecretText,
    masked_parameter,
    packed,
    stored_secret,
)
from pistage.core.definition.templates.template import (
    Segment,
    Template,
    is_template,
    parse_template,
    printed_in,
    render,
    value_of_expression,
)
from pistage.core.definition.templates.untrusted_inputs import chooses_code, input_texts_in, problem_of_text
from pistage.core.definition.templates.upstream_values import (
    AFTER,
    has_upstream,
    may_read_upstream,
    problems_of_upstream,
)
from pistage.core.definition.templates.value_flow import has_shell_filter
from pistage.core.definition.templates.values import RAW_HINT, Fuel, TemplateError, Value, scalar_value, text_of
from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.plan import Parameter, Step
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.values.nodes import (
    NOT_IN_THE_DOCUMENT,
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    is_null,
    shortened,
    text_values,
    walk_nodes,
)
from pistage.core.values.scalars import ScalarKind
from pistage.value import Frozen, Mutable, field, replace


class SpecialValues(Flag):
    """Flags for the restricted values that a template in a given pipeline key may use: runtime expressions, secrets and
    free-text inputs.

    Using one without its flag is an error.
    """

    NONE = 0
    LATE = auto()  # a runtime expression: a RuntimeString
    SECRET = auto()  # a value that must not appear in a plan: a SecretText
    TEXT = auto()  # a free-text input in a manual run of a repository's file; see `untrusted_inputs`


#: Settings whose values may be runtime expressions.
LATE_SETTINGS: Final = frozenset({"env", "agent"})
#: The restricted values that each setting may use: runtime expressions in `agent`, and all three kinds in `env`.
_ALLOWED_IN_SETTINGS: Final = dict.fromkeys(LATE_SETTINGS, SpecialValues.LATE) | {
    "env": SpecialValues.LATE | SpecialValues.SECRET | SpecialValues.TEXT
}
#: Service keys whose values may be runtime expressions.
LATE_IN_SERVICES: Final = ("image", "env", "environment")
_CONDITION_SYNTAX_HINT: Final = (
    "for example, write .branch == 'main' and not .dry: a dot before parameters, straight quotes for strings"
)
_NOTHING_SPECIAL: Final[Mapping[str, SpecialValues]] = {}


class _ParametersOfSteps(Frozen, kw_only=False):
    """The parameters of one template scope, converted for the plan and cached for all steps in that scope.

    `written` holds the parameters in the form that the plan stores. `secret` holds the secret values, which the plan
    must not store.
    """

    entries: Mapping[str, ScopedParameter]
    written: tuple[Parameter, ...]
    secret: Mapping[str, SecretText]


class Renderer(Mutable, kw_only=False, dict=True):
    """Renders the templates in a pipeline file.

    One renderer serves a whole plan, so that all templates share one budget for time and memory (`fuel`).

    `is_strict` is unrelated to strict projects. With it, a parameter without a value is an error. Without it, as in
    lint, the template's result is marked as unknown. If the template is in the top-level file, the parameter is
    recorded in `needed`, since a run must supply it. If the template is in an action, a warning is reported.

    The renderer is passed to all parts of the planner, so it also carries state that this module does not use:

    - The planner sets `keeps_parameters`, `is_manual` and `assumes_text`, and the validation of inputs reads them.
    - `skips_by_git`, `skips_unchanged`, `conditions` and `takes_text` are filled in while the file is planned. The
      planner reads them afterwards.
    """

    is_strict: bool
    may_share: bool = True  # the plan may store the steps' shared parameters once per task; passed to `PlanBudget`
    fuel: Fuel = field(default_factory=Fuel)
    needed: dict[str, None] = field(default_factory=dict)  # an ordered set of parameter names
    keeps_parameters: bool = False  # the supplied parameters will be stored unchanged
    is_manual: bool = False  # a person starts the run, so inputs with `required: manual` need a value
    secrets: SecretNames = field(default_factory=SecretNames)
    git: ScopedParameter | None = None  # `.git` for every scope, if the file belongs to a repository
    time: ScheduledTime | None = None  # the logical date; None in lint
    is_latest: bool = True  # `time` is the most recent occurrence of the run's schedule
    upstream: ScopedParameter | None = None  # `.after`, if the run has it
    is_dated: bool = False  # a file may have read the logical date, so the planner stores that date in the plan
    skips_by_git: bool = False  # a condition or a matrix that reads the Git context may skip steps
    skips_unchanged: bool = False  # `changed` skips a task
    conditions: dict[object, ScalarNode] = field(default_factory=dict)  # the root file's values of `when`, by position
    takes_text: bool = False  # the file has inputs that accept free text
    assumes_text: bool = False  # in lint: check the file as if those inputs had untrusted values
    matrix: LiteralMatrix = field(default_factory=LiteralMatrix)
    _reads_time: dict[int, bool] = field(default_factory=dict)  # keyed by the identity of a file's root node
    _templates: dict[str, Template] = field(default_factory=dict)
    # Keyed by the identity of the scope's entries.
    _parameters: dict[int, _ParametersOfSteps] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.scripts = ScriptChecks(self.segments_of)

    # --- rendering YAML nodes: each template becomes a string ---

    def scalar(
        self, node: ScalarNode, scope: Scope, report: DocumentReport, may_have: SpecialValues = SpecialValues.NONE
    ) -> ScalarNode:
        """Render the template in a single YAML string, and return the node with the result.

        A node without a template is returned unchanged.
        """
        if node.kind is not ScalarKind.TEXT or not is_template(node.text):
            return node
        try:
            template = self._parse(node.text)
            special = self._render_special_cases(node, template, scope, report, may_have)
            if special:
                return special
            text = render(template, scope.values, self.fuel)
            return replace(node, text=text, is_skipped=scope.is_skipped)
        except TemplateError as error:
            self._report_failure(node, scope, report, error)
            return _placeholder(node)

    def node(
        self, node: Node, scope: Scope, report: DocumentReport, may_have: SpecialValues = SpecialValues.NONE
    ) -> Node:
        """Render the templates in all strings of a YAML node, at any depth.

        `may_have` allows restricted values, such as secrets, in these templates. List items can never contain secrets.
        """
        match node:
            case ScalarNode():
                return self.scalar(node, scope, report, may_have)
            case ListNode():
                items = (self.node(item, scope, report, may_have & ~SpecialValues.SECRET) for item in node.items)
                return replace(node, items=tuple(items))
            case MapNode():
                return self.map(node, scope, report, dict.fromkeys(node.entries, may_have))

    def map(
        self,
        node: MapNode,
        scope: Scope,
        report: DocumentReport,
        may_have: Mapping[str, SpecialValues] = _NOTHING_SPECIAL,
    ) -> MapNode:
        """Render the templates in the values of a mapping, but not in its keys.

        `may_have` specifies, for each key, which restricted values its templates may use, such as secrets.
        """
        if not node.entries:
            return node
        entries = {
            key: self.node(item, scope, report, may_have.get(key, SpecialValues.NONE))
            for key, item in node.entries.items()
        }
        return replace(node, entries=entries)

    def settings(self, node: MapNode, scope: Scope, report: DocumentReport) -> MapNode:
        """Render the settings of a file, task or step."""
        env = node.get("env")
        may_have_input_text = self.git or self.upstream
        if isinstance(env, MapNode) and may_have_input_text:
            for name, item in env.entries.items():
                if chooses_code(name):
                    self.refuse_input_text(item, scope, report, f"as ${shortened(name, 40)}")
        if not node.entries:
            return node
        node = with_each_service(node, lambda service: self._render_service(service, scope, report))
        # A scalar `env` is invalid, and the error about it quotes the value. It therefore must not contain secrets.
        is_env_scalar = isinstance(node.entries.get("env"), ScalarNode)
        may_have = dict.fromkeys(LATE_SETTINGS, SpecialValues.LATE) if is_env_scalar else _ALLOWED_IN_SETTINGS
        others = self.map(node.without("services"), scope, report, may_have)
        return replace(node, entries={**node.entries, **others.entries})

    def _render_service(self, service: MapNode, scope: Scope, report: DocumentReport) -> MapNode:
        self.refuse_free_text(service.get("command"), scope, report, are_words=True)
        self.refuse_free_text(service.get("health"), scope, report)
        self.scripts.check_image(service.get("image"), scope, report)
        return self.map(service, scope, report, dict.fromkeys(LATE_IN_SERVICES, SpecialValues.LATE))

    def code(
        self, node: Node, scope: Scope, report: DocumentReport, *, are_words: bool = False, after: Sequence[str] = ()
    ) -> Node:
        """Render the templates in a script or command, after checking them for script injection.

        Set `are_words` if `node` is a command's argument list rather than a script. In that case, pass in `after` the
        start of the command line, such as the entrypoint, which the arguments in `node` follow.
        """
        self.refuse_free_text(node, scope, report, are_words=are_words, after=after)
        return self.node(node, scope, report)

    def late_texts(self, node: Node | None, scope: Scope, report: DocumentReport) -> Node | None:
        """Find the templates in a pipeline JSON node that read task outputs or matrix values, and mark them for
        evaluation during the run.

        Pipeline JSON has no other templates, so all other strings are unchanged.
        """
        match node:
            case ScalarNode() if is_template(node.text) and scope.late_names_in(self.names_in(node.text)):
                return self.scalar(node, scope, report, SpecialValues.LATE)
            case ListNode():
                items = (self.late_texts(item, scope, report) for item in node.items)
                return replace(node, items=tuple(item for item in items if item is not None))
            case MapNode():
                entries = {key: self.late_texts(item, scope, report) or item for key, item in node.entries.items()}
                return replace(node, entries=entries)
            case _:
                return node

    # --- evaluating values and conditions: a result keeps its type ---

    def value(
        self, node: Node, scope: Scope, report: DocumentReport, may_have: SpecialValues = SpecialValues.NONE
    ) -> tuple[Value, bool]:
        """Render the templates in a parameter's YAML value, and return the pair (value, is_known).

        `is_known` is false after an error, or if the value cannot be computed yet. The value is then a placeholder.
        A string that consists of one expression, such as `{{ .x }}`, yields that expression's value with its type, for
        example a list.
        """
        match node:
            case ScalarNode(kind=ScalarKind.TEXT) if is_template(node.text):
                return self._template_value(node, scope, report, may_have)
            case ScalarNode():
                return scalar_value(node.text, node.kind), True
            case ListNode():
                items = [self.value(item, scope, report, may_have) for item in node.items]
                is_known = all(known for _, known in items)
                return self._collection_value([value for value, _ in items], is_known, node, report)
            case MapNode() if FROM_SECRET in node.entries:
                return self._stored_secret(node, report, may_have)
            case MapNode():
                parts = {key: self.value(item, scope, report, may_have) for key, item in node.entries.items()}
                is_known = all(known for _, known in parts.values())
                return self._collection_value({key: value for key, (value, _) in parts.items()}, is_known, node, report)

    def _template_value(
        self, node: ScalarNode, scope: Scope, report: DocumentReport, may_have: SpecialValues = SpecialValues.NONE
    ) -> tuple[Value, bool]:
        """Render one string as (value, is_known). If it consists of a single expression, the value keeps its type."""
        try:
            template = self._parse(node.text)
            if special := self._render_special_cases(node, template, scope, report, may_have):
                return special.text, not special.is_unknown
            if template.expression is not None:
                return value_of_expression(template.expression, scope.values, self.fuel), True
            return render(template, scope.values, self.fuel), True
        except TemplateError as error:
            self._report_failure(node, scope, report, error)
            return "", False

    def _collection_value(
        self, structure: list[Value] | dict[str, Value], is_known: bool, node: Node, report: DocumentReport
    ) -> tuple[Value, bool]:
        """Return (value, is_known) for a list or mapping, which is wrapped if it has a secret or late item."""
        try:
            return packed(structure, self.fuel), is_known
        except TemplateError as error:
            report.error(node, error.code, error.message, error.hint)
            return "", False

    def _stored_secret(self, node: MapNode, report: DocumentReport, may_have: SpecialValues) -> tuple[Value, bool]:
        found = stored_secret(text_values(node))
        if found is None:
            message = f"'{FROM_SECRET}' must be the only key, and must name a secret"
            report.error(node, "bad-secret", message, f"write {{{FROM_SECRET}: NAME}}")
            return "", False
        if SpecialValues.SECRET not in may_have:
            report.error(node, "secret-value", "a secret is not allowed here", "use it in 'with' or 'settings'")
            return found, False
        return found, True

    def condition(self, source: ScalarNode, scope: Scope, report: DocumentReport) -> Value:
        """Evaluate a `when` condition that is written without `{{ }}`, such as `.branch == 'main'`.

        The result is True after an error, or if the value is not known yet.
        """
        wrapped = replace(source, text="{{" + source.text + "}}")
        # Parse it first, only to reword one kind of syntax error. `_template_value` reports all other errors.
        try:
            self._parse(wrapped.text)
        except TemplateError as error:
            if error.hint == RAW_HINT:  # the author wrote no braces, so that hint would mislead
                report.error(
                    source,
                    error.code,
                    error.message.replace("the template", "the condition", 1),
                    _CONDITION_SYNTAX_HINT,
                )
                return True
        value, is_known = self._template_value(wrapped, scope, report, SpecialValues.TEXT)
        return value if is_known else True

    def is_late(self, condition: ScalarNode, scope: Scope) -> bool:
        """Return whether a `when` condition can be decided only during the run, because it reads task outputs or matrix
        values.

        It may be written with or without `{{ }}`.
        """
        scope = self.matrix.scope_for(self.segments_of(condition.text), scope)
        return bool(scope.late_names_in(self.names_in(_in_braces(condition.text))))

    def late_condition(self, node: ScalarNode, scope: Scope, report: DocumentReport) -> RuntimeString | None:
        """Prepare a `when` condition for evaluation during the run, because it reads task outputs or matrix values.

        Return None after an error.
        """
        text = self.scalar(
            replace(node, text=_in_braces(node.text)), scope, report, SpecialValues.LATE | SpecialValues.TEXT
        ).text
        return text if isinstance(text, RuntimeString) else None

    # --- building scopes from `with` and the built-in values ---

    def entries(
        self, node: MapNode | None, scope: Scope, report: DocumentReport, origin: str, *, is_binding: bool = False
    ) -> dict[str, ScopedParameter]:
        """Render the templates in a `with` mapping, and return the parameters that it sets, by name.

        Null values are skipped. `origin` says where the parameters are set. With `is_binding`, a nested `with` cannot
        override them. For example, a value that a caller passes to an action wins over the `with` of its steps.
        """
        found: dict[str, ScopedParameter] = {}
        self._refuse_own_git(node, report)
        if node is None:
            return found
        for name, item in node.entries.items():
            if is_null(item):
                continue
            found[name] = self._parameter_of(item, scope, report, origin, is_binding=is_binding)
        return found

    def defaults(
        self, node: MapNode | None, given: Scope, report: DocumentReport, origin: str, inputs: Node | None = None
    ) -> Scope:
        """Return the `given` parameters, extended with the default values from a file's `with` mapping, `node`.

        The template of a default value can read the given parameters and the defaults that precede it. `inputs` is the
        file's `inputs` node, which serves only as the position of an error.
        """
        entries = dict(given.entries)
        if self.git is not None:
            if GIT in entries or GIT in (given.declared or ()):
                self.refuse_git_parameter(inputs or NOT_IN_THE_DOCUMENT, report)
            self._refuse_own_git(node, report)
            entries[GIT] = self.git
        scope = replace(given, entries=entries)  # shares `entries`, so it sees each default that the loop adds
        written = {} if node is None else node.entries
        for name, item in written.items():
            is_within_limit = len(entries) <= limits.PARAMETERS_MAX  # otherwise `check_names` reports an error below
            if name not in entries and not is_null(item) and is_within_limit:
                entries[name] = self._parameter_of(item, scope, report, origin)
        check_names(scope, report, node)
        return scope

    def with_time(self, root: MapNode, with_: MapNode | None, given: Scope) -> Scope:
        """Return the scope `given` with `.schedule` added: the date and time that the run is for.

        The scope is returned unchanged if the file `root` never reads `.schedule`, or has a parameter called
        `schedule`.
        """
        if id(root) not in self._reads_time:
            self._reads_time[id(root)] = reads_schedule(root)
        is_read = self._reads_time[id(root)]
        self.is_dated |= is_read
        if _is_parameter(SCHEDULE, with_, given) or not is_read:
            return given
        return given.with_entries({SCHEDULE: schedule_parameter(self.time, is_latest=self.is_latest)})

    def with_upstream(self, root: MapNode, with_: MapNode | None, given: Scope) -> Scope:
        """Return the scope `given` with `.after` added, if the file `root` reads it and has no such parameter."""
        if self.upstream is None or _is_parameter(AFTER, with_, given):
            return given
        is_read = any(isinstance(child, ScalarNode) and may_read_upstream(child.text) for child in walk_nodes(root))
        return given.with_entries({AFTER: self.upstream}) if is_read else given

    def refuse_git_parameter(self, at: SourcePosition, report: DocumentReport) -> None:
        """Report an error for a parameter named `git`, which would hide the commit's `.git` value from templates."""
        message = f"a parameter cannot be named '{GIT}' in the run of a commit: '.{GIT}' is the Git context"
        report.error(at, "hidden-name", message, "rename it")

    def _refuse_own_git(self, with_: MapNode | None, report: DocumentReport) -> None:
        if self.git is not None and with_ is not None and GIT in with_.entries:
            self.refuse_git_parameter(with_.keys[GIT], report)

    def _parameter_of(
        self, node: Node, scope: Scope, report: DocumentReport, origin: str, *, is_binding: bool = False
    ) -> ScopedParameter:
        value, is_known = self.value(
            node, scope, report, SpecialValues.LATE | SpecialValues.SECRET | SpecialValues.TEXT
        )
        # `foreign` covers other untrusted strings, such as values from a webhook's payload.
        foreign = self.scripts.foreign_in(node, scope, report, is_strict=self.is_strict)
        has_commit_text = any(self._commit_texts(node, scope))
        input_name = next((name for _, name in self._input_texts(node, scope)), "")
        return ScopedParameter(
            value,
            origin,
            is_binding=is_binding,
            is_unknown=not is_known,
            is_free_text=has_commit_text,
            foreign=foreign,
            input_text=input_name,
            is_from_git=self.reads_git(node, scope),
            is_fresh=self.reads_fresh_value(node, scope),
        )

    # --- converting a scope for the plan ---

    def parameters(self, scope: Scope, report: DocumentReport, at: SourcePosition) -> tuple[Parameter, ...]:
        """Convert the parameters in `scope` to the form in which a plan's steps store them, sorted by name.

        The result is cached, so steps with the same scope share it.
        """
        cached = self._parameters.get(id(scope.entries))
        if cached is None or cached.entries is not scope.entries:  # an `id` is unique only among live objects
            cached = _ParametersOfSteps(scope.entries, self._plan_parameters(scope, report, at), secret_texts_in(scope))
            self._parameters[id(scope.entries)] = cached
        return cached.written

    def hide_secrets(self, step: Step, scope: Scope) -> Step:
        """Return `step` with its secret variables and parameters replaced by references to named secrets, so that the
        plan holds no secret values.

        The caller must already have called `parameters` for `scope`.
        """
        return self.secrets.hide(step, self._parameters[id(scope.entries)].secret)

    def _plan_parameters(self, scope: Scope, report: DocumentReport, at: SourcePosition) -> tuple[Parameter, ...]:
        """Convert the known parameters of `scope`, except the built-in `.git`, `.matrix`, `.after` and `.schedule`."""
        parameters = []
        try:
            for name, entry in sorted(scope.entries.items()):
                is_context = entry is self.git or entry is self.matrix.parameter or entry is self.upstream
                is_time = name == SCHEDULE and has_time(scope)
                if entry.is_unknown or is_context or is_time:
                    continue
                parameter = Parameter(name=name, value=text_of(entry.value, self.fuel), origin=entry.origin)
                parameters.append(masked_parameter(parameter, entry.value))
        except TemplateError as error:
            report.error(at, error.code, error.message, error.hint)
            return ()
        return tuple(parameters)

    # --- rejecting free text ---

    def refuse_free_text(
        self,
        node: Node | None,
        scope: Scope,
        report: DocumentReport,
        *,
        are_words: bool = False,
        after: Sequence[str] = (),
    ) -> None:
        """Report an error if a script or command inserts text from a commit's author, such as the commit message.

        Such text could run as code. The check applies even in a skipped step.

        An action may insert such text if the text is shell-quoted or is a command argument, since an action's
        parameters can hold any string. Other untrusted values are checked for shell syntax by `ScriptChecks`.
        """
        if node is None:
            return
        words_before = after if are_words else None  # None marks `node` as a script
        self.scripts.check(node, scope, report, words_before)
        is_arguments_of_action = report.is_of_action and are_words and isinstance(node, ListNode)
        if is_arguments_of_action:
            return
        for at, path in self._commit_texts(node, scope, trusts_quoting=report.is_of_action):
            name = shortened(".".join(path))
            message = f"'.{name}' is chosen by the commit's author, and could run as code here"
            report.error(at, "free-text", message, how_scripts_read_text(path))

    def refuse_input_text(self, node: Node, scope: Scope, report: DocumentReport, place: str = "here") -> None:
        """Report an error for each free-text input that a template in `node` inserts, since such text could select code
        to run.

        This applies even in a skipped step.
        """
        for at, name in self._input_texts(node, scope):
            report.error(at, "free-text", *problem_of_text(name, place))

    def _commit_texts(
        self, node: Node, scope: Scope, *, trusts_quoting: bool = False
    ) -> Iterator[tuple[ScalarNode, tuple[str, ...]]]:
        """Yield each template in `node` that reads text from the commit's author, with the path of that value."""
        if self.git is None:
            return
        for child in walk_nodes(node):
            if isinstance(child, ScalarNode) and is_template(child.text):
                found = free_texts_in(self.segments_of(child.text), scope, trusts_quoting=trusts_quoting)
                yield from ((child, path) for path in found)

    def _input_texts(self, node: Node, scope: Scope) -> Iterator[tuple[ScalarNode, str]]:
        """Yield each template in `node` that reads a free-text input, with the name of that input."""
        if not self.git and not self.upstream:  # input text is tracked only in a run that has `.git` or `.after`
            return
        for child in walk_nodes(node):
            if isinstance(child, ScalarNode) and is_template(child.text):
                yield from (
                    (child, name) for name in dict.fromkeys(input_texts_in(self.segments_of(child.text), scope))
                )

    # --- inspecting templates without rendering them ---

    def names_in(self, text: str) -> frozenset[str]:
        """Return the names that a template uses, including optional ones. An invalid template has none."""
        try:
            template = self._parse(text)
        except TemplateError:
            return frozenset()
        return template.names | template.optional

    def reads(self, name: str, condition: Node | None) -> bool:
        """Return whether the value of a `when` key reads `name`."""
        nodes = walk_nodes(condition) if condition else ()
        return any(isinstance(child, ScalarNode) and name in self.names_in(_in_braces(child.text)) for child in nodes)

    def reads_git(self, node: Node | None, scope: Scope, *, is_condition: bool = False) -> bool:
        """Return whether a template in `node` reads the Git context, directly or through a parameter."""
        if self.git is None or node is None:
            return False
        texts = (
            child.text for child in walk_nodes(node) if isinstance(child, ScalarNode) and child.kind is ScalarKind.TEXT
        )
        templates = map(_in_braces, texts) if is_condition else filter(is_template, texts)
        return scope.reads_git(name for text in templates for name in self.names_in(text))

    def reads_fresh_value(self, node: Node, scope: Scope, *, is_condition: bool = False) -> bool:
        """Return whether a template in `node` reads a value that was supplied for this run, and is not stored."""
        fresh = {name for name, entry in scope.entries.items() if entry.is_fresh}
        if not fresh:
            return False
        texts = (child.text for child in walk_nodes(node) if isinstance(child, ScalarNode))
        templates = map(_in_braces, texts) if is_condition else filter(is_template, texts)
        return any(fresh & self.names_in(text) for text in templates)

    def has_shell_filter(self, node: Node) -> bool:
        """Return whether a template in `node` uses the filter `q` or `raw`."""
        texts = (child.text for child in walk_nodes(node) if isinstance(child, ScalarNode) and is_template(child.text))
        return any(has_shell_filter(one.tree) for text in texts for one in printed_in(self.segments_of(text)))

    def segments_of(self, condition: str) -> Sequence[Segment]:
        """Parse a `when` condition, written with or without `{{ }}`, into its expressions and literal text.

        Any other template can be passed too. Return () if its syntax is invalid.
        """
        try:
            return self._parse(_in_braces(condition)).segments
        except TemplateError:
            return ()

    def _parse(self, text: str) -> Template:
        if text not in self._templates:
            self._templates[text] = parse_template(text, self.fuel)
        return self._templates[text]

    # --- templates that cannot be rendered plainly ---

    def _render_special_cases(
        self, node: ScalarNode, template: Template, scope: Scope, report: DocumentReport, may_have: SpecialValues
    ) -> ScalarNode | None:
        """Handle the cases in which a template needs more than plain rendering, in this order:

        1. An invalid use of `.git`, `.schedule` or `.after` is an error, and gives a placeholder.
        2. Input text is an error unless `may_have` allows it. Either way, rendering continues.
        3. A late value gives a `RuntimeString`, or a placeholder if `may_have` does not allow it.
        4. A secret gives a `SecretText`, or a placeholder if `may_have` does not allow it.

        Return None if the caller should render the template normally.
        """
        names = template.names | template.optional
        problems = self._problems_of_built_ins(template, names, scope)
        if problems:
            for problem, hint in problems:
                report.error(node, "unknown-fact", problem, hint)
            return _placeholder(node)
        if SpecialValues.TEXT not in may_have:
            self.refuse_input_text(node, scope, report)
        scope = self.matrix.scope_for(template.segments, scope)
        late = scope.late_names_in(names)
        secret = scope.secret_names_in(names)
        if denial := problem_of_denial_in_text(template.segments, scope.values, but={*late, *secret}):
            self.refuse_denial(denial, node, scope, report)
        if late:
            if SpecialValues.LATE in may_have:
                return self._render_late(node, template, late, scope, report)
            return self._refuse_late_values(node, template, late, scope, report)
        if secret:
            if SpecialValues.SECRET in may_have:
                text = self._render_secret(node, template, secret, scope, report)
                return replace(node, text=text or "", is_unknown=text is None)
            return _refuse_secrets(node, secret, report)
        return None

    def refuse_denial(self, problem: str, node: ScalarNode, scope: Scope, report: DocumentReport) -> None:
        """Report that the condition or template in `node` takes a string such as "no" for true."""
        if scope.is_skipped:
            return
        message = f"in the condition {shortened(node.text)}, {problem}"
        if self.reads_fresh_value(node, scope, is_condition=True):  # refused even if the file is stored
            report.error(node, "odd-condition", message, DENIAL_HINT)
        else:
            report.slip(node, "odd-condition", message, DENIAL_HINT, effect="")

    def _problems_of_built_ins(self, template: Template, names: frozenset[str], scope: Scope) -> list[tuple[str, str]]:
        """Return a message and a hint for each invalid use of `.git`, `.schedule` or `.after` in `template`."""
        problems: list[tuple[str, str]] = []
        if self.git is not None and GIT in names:
            problems += unknown_git_fields(template.segments)
        if SCHEDULE in names and has_time(scope):
            problems += problems_of_schedule(template.segments)
        if AFTER in names and has_upstream(scope):
            problems += problems_of_upstream(template.segments)
        return problems

    def _render_late(
        self, node: ScalarNode, template: Template, late: frozenset[str], scope: Scope, report: DocumentReport
    ) -> ScalarNode:
        """Turn a template that reads late values into a `RuntimeString`. After an error, return a placeholder.

        `late` has the names of those values: built-in ones (`LATE_NAMES`), and parameters that are themselves runtime
        expressions. `scope.late` lists the outputs and matrix variables that exist.

        Three things can be wrong, and the first that applies decides the report:

        1. A parameter is missing. Any `problems` with the runtime values are then only warnings.
        2. The template also reads a secret.
        3. There are `problems` with the runtime values, such as an output that does not exist.
        """
        placeholder = _placeholder(node)
        problems: list[tuple[str, str]] = []
        if scope.late is not None and late & LATE_NAMES:
            problems = list(problems_of(template, scope.late))
        missing = template.names - late - scope.entries.keys()
        if missing:
            for message, hint in problems:  # they may be the cause, as when `.needs.a-b` subtracts the parameter `b`
                report.warn(node, "late-value", message, hint)
            self._report_missing(node, template.names - late, scope, report)
            return placeholder
        if scope.secret_names_in(template.names | template.optional):
            # If the only late value is a listed matrix, a later pass knows it, and can combine it with the secret.
            if not self.matrix.defer(late, scope):
                message = "a template cannot combine a secret parameter with a runtime expression"
                report.error(node, "secret-value", message, "build the string in a step")
            return placeholder
        for message, hint in problems:
            report.error(node, "late-value", message, hint)
        used = [name for name in sorted(template.names | template.optional) if name in scope.entries]
        if problems or any(scope.entries[name].is_unknown for name in used):
            return placeholder
        return _with_captured_parameters(node, template, used, scope)

    def _refuse_late_values(
        self, node: ScalarNode, template: Template, late: frozenset[str], scope: Scope, report: DocumentReport
    ) -> ScalarNode:
        """Handle a template that reads the runtime values `late` in a key that allows none. Return a placeholder."""
        # A template that reads only matrix values is no error if it can be rendered later, once for each job.
        if not self.matrix.defer(late, scope):
            report.error(node, "late-value", *_too_late_error(template, late, scope))
        return _placeholder(node)

    def _render_secret(
        self, node: ScalarNode, template: Template, secret: frozenset[str], scope: Scope, report: DocumentReport
    ) -> str | None:
        """Render a template that reads the secret parameters named in `secret`. Return None after an error.

        The result is normally a `SecretText`, which marks it as secret. It is a plain string if the run supplied none
        of those parameters, because their default values are public.
        """
        name = shortened(sorted(secret)[0], 40)
        text = text_with_secrets(template, scope.values, name, self.fuel)
        if text is None:
            message = f"the parameter '{name}' is a stored secret, so it cannot be part of another string here"
            report.error(node, "secret-value", message, "pass it on unchanged, or build the string in a step")
            return None
        # `secret` includes the inputs that are merely declared secret, while `has_secret` requires a secret value. Lint
        # cannot know which values a run will supply, so there the result stays secret.
        has_only_defaults = self.is_strict and not any(map(scope.has_secret, secret))
        if has_only_defaults:
            return str(text)  # turns a `SecretText`, which is a subclass of `str`, into a plain string
        return text

    def _report_failure(self, node: ScalarNode, scope: Scope, report: DocumentReport, error: TemplateError) -> None:
        """Report a template that failed to render. In a skipped step, only its syntax and size must be valid."""
        has_valid_syntax = node.text in self._templates  # only a template that was parsed is cached
        if scope.is_skipped and has_valid_syntax and error.code != "template-too-large":
            return
        if error.code == "missing-parameter":
            self._report_missing(node, self._parse(node.text).names, scope, report, reason=error.message)
        else:
            report.error(node, error.code, error.message, error.hint or "correct the template")

    def _report_missing(
        self, node: ScalarNode, names: frozenset[str], scope: Scope, report: DocumentReport, *, reason: str = ""
    ) -> None:
        """Report the parameters in `names` that the template in `node` needs but that have no value.

        A missing parameter is not an error in a skipped step, nor in lint if a run could still supply it.

        If every parameter exists, and only a part of one is missing, such as a key, the message is `reason`.
        """
        if scope.is_skipped or any(scope.entries[name].is_unknown for name in names if name in scope.entries):
            return
        missing = sorted(names - scope.entries.keys())
        other_tool_hint = hint_for_template(node.text) if missing else None
        may_run_supply_them = scope.is_root and not self.is_strict and all(map(scope.may_take, missing))
        if may_run_supply_them:
            self.needed.update(dict.fromkeys(missing))
            if other_tool_hint is not None and "${{" not in node.text:  # `check_texts` already reported `${{ … }}`
                message = f"'{shortened(node.text, 60)}' uses a variable of another CI tool"
                report.warn(node, "foreign-name", message, other_tool_hint)
            return
        message = message_for_missing(missing, scope, reason)
        hint = hint_for_missing(missing, scope) if other_tool_hint is None else other_tool_hint
        note = report.error if self.is_strict else report.warn
        note(node, "missing-parameter", message, hint)


def with_each_service(settings: MapNode, change: Callable[[MapNode], MapNode]) -> MapNode:
    """Apply `change` to each service in the settings. Services that are not mappings are invalid and left unchanged."""

    def changed(node: Node) -> Node:
        return change(node) if isinstance(node, MapNode) else node

    match services := settings.get("services"):
        case ListNode():
            services = replace(services, items=tuple(map(changed, services.items)))
        case MapNode():
            services = replace(services, entries={name: changed(service) for name, service in services.entries.items()})
        case _:
            return settings
    return replace(settings, entries={**settings.entries, "services": services})


def _is_parameter(name: str, with_: MapNode | None, given: Scope) -> bool:
    if name in given.entries or name in (given.declared or ()):
        return True
    return with_ is not None and name in with_.entries


def _placeholder(node: ScalarNode) -> ScalarNode:
    """Return a placeholder for a template that cannot be rendered: a copy of `node` that is marked as unknown and shows
    the template as `<…>`.
    """
    return replace(node, text=f"<{shortened(node.text, 40)}>", is_unknown=True)


def _refuse_secrets(node: ScalarNode, secret: frozenset[str], report: DocumentReport) -> ScalarNode:
    """Report a template that reads the parameters `secret` in a key that allows no secrets. Return a placeholder."""
    name = shortened(sorted(secret)[0], 40)
    message = f"the parameter '{name}' is secret, but anyone who can see a run could read it here"
    hint = f"read ${variable_of(name)} in the step, or use it in 'env', 'with' or 'settings'"
    report.error(node, "secret-value", message, hint)
    return _placeholder(node)


def _with_captured_parameters(node: ScalarNode, template: Template, used: Sequence[str], scope: Scope) -> ScalarNode:
    """Return `node` with a `RuntimeString` that stores its template and the current values of the parameters `used`."""
    values = {name: scope.entries[name].value for name in used}
    late_parameters = {name: value.late for name, value in values.items() if isinstance(value, RuntimeString)}
    known_parameters = {name: value for name, value in values.items() if name not in late_parameters}
    if GIT in known_parameters and has_git_context(scope):  # store only the fields of `.git` that the template reads
        known_parameters[GIT] = git_fields_read_by(template.segments, known_parameters[GIT])
    text = runtime_string(node.text, late_parameters, known_parameters)
    has_late_switch = any(path[0] not in known_parameters for path in switches_of(template.segments))
    # A stored file may have been forgiven a known value, which must not fail it during the run.
    if has_late_switch and not problem_of_denial_in_text(template.segments, known_parameters):
        text = RuntimeString(replace(text.late, refuses_denials_in_text=True))
    return replace(node, text=text)


def _too_late_error(template: Template, late: frozenset[str], scope: Scope) -> tuple[str, str]:
    """Return the error message and hint for a runtime expression in a key that is read during planning."""
    other_names = late - {MATRIX}
    name = min(other_names) if other_names else min(late)  # blame `.matrix` only if it is the only runtime value
    message = f"'{name}' is known only during the run, which is too late for this key"
    if name == MATRIX and scope.late is not None:
        if problem := next(problems_of(template, scope.late), None):
            return problem
        message = "this key takes a matrix variable only if the file lists all its values, without templates"
    return message, f"{WHERE}; {how_scripts_read(template)}"


def _in_braces(condition: str) -> str:
    return condition if is_template(condition) else "{{" + condition + "}}"
