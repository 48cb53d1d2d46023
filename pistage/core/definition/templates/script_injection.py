"""Script injection checks: finds untrusted values that would become shell code or select an image in a plan.

For example, a script has `echo {{ .title }}`, and a webhook supplies the title `a; reboot`.

"Untrusted", "tainted" and "foreign" all describe a string that was supplied as a parameter. Each entry of a `Scope` is
a parameter, and its `foreign` lists such strings in its value. Each is a `TaintedText`, in which `has_syntax` means
that it contains a shell metacharacter, and `giver` says who supplied it:

- `STRANGER` is a webhook payload or a user with the runner role. Such a string must never become code.
- The other givers are a user with the editor role and the run's own file, which can run any code anyway. Their strings
  are tracked all the same, because code that they inject into an action must not get the action's bound secrets.

Whoever supplied it, a string must stay one word unless the filter `raw` marks it as code; see `words`.

`scope.is_skipped` is true in a file, task or step that will not run, and which therefore needs no check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.shell_contexts import ShellReader, script_for
from pistage.core.definition.templates.scope import Scope, TaintedText, ValueSupplier
from pistage.core.definition.templates.taint import code_in, publishers_in, render_with_taint, unquoted_inputs_in
from pistage.core.definition.templates.template import Segment, is_template
from pistage.core.definition.templates.values import Fuel, TemplateError
from pistage.core.definition.templates.words import altered_in
from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.plan import Plan
from pistage.core.plans.variants import and_variants
from pistage.core.values.nodes import ListNode, Node, ScalarNode, shortened, walk_nodes
from pistage.value import Frozen, Mutable, field, replace

_PRECEDING_WORDS_MAX = 20  # how far back a command is searched for words such as `sh -c`


class _Code(Frozen):
    """A part of a script or command that runs as code."""

    lines: list[ScalarNode]
    # Text to put before the lines when their quoting is analyzed. It is empty for shell code. For another language, as
    # after `python -c`, it is shell syntax that makes the quoting count as unknown.
    prefix: str = ""


class _ChosenImage(Frozen):
    """An image whose registry or namespace comes from a `STRANGER`."""

    report: DocumentReport
    node: Node
    parameter: str


class ScriptChecks(Mutable, kw_only=False):
    """Detects script injection in one plan: untrusted parameters that become shell code or select an image.

    `segments_of` is the function that parses a template. `injected` collects the strings that select an image, and
    those that become shell code without causing an error. The planner reads it to withhold the secrets of actions.
    """

    segments_of: Callable[[str], Sequence[Segment]]
    injected: list[TaintedText] = field(default_factory=list)
    _chosen_images: list[_ChosenImage] = field(default_factory=list)
    _fuel: Fuel = field(default_factory=Fuel)  # limits the work of the extra renderings that these checks do

    def foreign_in(
        self, node: Node, scope: Scope, report: DocumentReport, *, is_strict: bool
    ) -> tuple[TaintedText, ...]:
        """Return the untrusted strings that the templates in `node` would insert into a parameter's value.

        `node` defines the parameter. The script injection check uses the result if a script later reads that parameter.
        `is_strict` is true when a run is being planned, and false in lint. It is unrelated to strict projects.
        """
        lines = _scalars_in(node)
        if not is_strict:  # in lint, inputs have no values yet
            inputs = (text for line in lines for text in unquoted_inputs_in(self._segments(line), scope))
            return tuple(dict.fromkeys(inputs))
        _, inserted = self._render(lines, scope, report)
        if isinstance(node, ScalarNode):
            return tuple(inserted)
        # The offsets refer to the joined lines, and say nothing about a list or a mapping. Without `printed`, the
        # string as it was rendered, an offset counts as unknown.
        return tuple(replace(text, printed=None) for text in inserted)

    def check(self, node: Node, scope: Scope, report: DocumentReport, words_before: Sequence[str] | None) -> None:
        """Report the values from outside the file that would not reach the script or command in `node` as one word.

        A value that becomes code without an error, as the filter `raw` allows, is recorded in `injected`.

        `words_before` is None for a script. For a command, pass the words of the entrypoint, such as `["sh", "-c"]`.
        """
        tainted = [text for entry in scope.entries.values() for text in entry.foreign]
        if scope.is_skipped or not any(text.has_syntax or text.giver is ValueSupplier.STRANGER for text in tainted):
            return
        for code in _code_parts_of(node, words_before):
            script, inserted = self._render(code.lines, scope, report, code.prefix)
            if not inserted:
                continue
            try:
                self._check_values(script, inserted, code.lines[0], report)
            except TemplateError as error:
                report.error(code.lines[0], error.code, error.message, error.hint)

    def _check_values(self, script: str, inserted: Sequence[TaintedText], at: Node, report: DocumentReport) -> None:
        # In lint, a value that is not known yet has no text, but is printed as a placeholder.
        known = [value for value in inserted if value.text or not value.printed or value.is_quoted]
        problems = altered_in(script, known, self._fuel)
        # `code_in` yields each string that the shell would run as code, with a metacharacter that causes this.
        for value, character in code_in(script, inserted):
            if value.giver is ValueSupplier.STRANGER:
                problems[value] = f"has {character!r}, which is shell syntax here"
            elif value.giver is not ValueSupplier.TRUSTED:
                self.injected.append(value)
        reader = ShellReader(script)
        parsed_twice = set(filter(reader.is_argument_code_at, sorted(value.at for value in problems)))
        refused: set[str] = set()  # a value that was passed on is tainted once for each supplier
        for value in sorted(known, key=lambda one: one.is_stored):
            problem = _problem_of(value, problems.get(value), report)
            if problem is not None and value.printed not in refused:
                refused.add(value.printed or "")
                add_finding = report.forgive if value.is_stored else report.error
                hint = _repair_for_second_shell(value) if value.at in parsed_twice else _repair_for(value)
                add_finding(at, "shell-syntax", f"the value of '{shortened(value.name)}' {problem}", hint)

    def check_image(self, node: Node | None, scope: Scope, report: DocumentReport) -> None:
        """Record the untrusted parameters that could select the registry or namespace of a container image.

        Such a parameter could substitute an image from another publisher. Nothing is reported yet:
        `refuse_chosen_images` decides later whether the recorded parameters are errors.
        """
        if not isinstance(node, ScalarNode) or scope.is_skipped:
            return
        image, inserted = self._render([node], scope, report)
        for tainted in publishers_in(image, inserted):  # the strings within `ghcr.io/shop` of `ghcr.io/shop/app:1`
            if tainted.giver is not ValueSupplier.TRUSTED:
                self.injected.append(tainted)
            if tainted.giver is ValueSupplier.STRANGER:
                self._chosen_images.append(_ChosenImage(report=report, node=node, parameter=tainted.name))

    def refuse_chosen_images(self, plan: Plan) -> None:
        """Report an error for each container image whose registry or namespace comes from a `STRANGER`.

        Nothing is reported if the plan has no access to anything sensitive that outlasts the run, such as secrets or a
        deployment.
        """
        if not self._chosen_images or not (access := _sensitive_access_of(plan)):
            return
        for image in self._chosen_images:
            name = shortened(image.parameter)
            message = f"the free text of '{name}' selects the publisher of this image, and the run has {access}"
            hint = "give the input 'options' or a 'pattern', or insert it only as the tag"
            image.report.error(image.node, "free-text", message, hint)

    def _render(
        self, lines: Sequence[ScalarNode], scope: Scope, report: DocumentReport, prefix: str = ""
    ) -> tuple[str, list[TaintedText]]:
        """Render `lines` and append them to `prefix`. Return the text, and the untrusted strings with their offsets.

        If no line can contain an untrusted string, nothing is rendered and the text is "".
        """
        inserted: list[TaintedText] = []
        has_template = any(is_template(line.text) for line in lines)
        if not has_template or not any(entry.foreign for entry in scope.entries.values()):
            return "", inserted
        script = prefix
        for line in lines:
            try:
                rendered_line, in_line = render_with_taint(self._segments(line), scope, self._fuel)
            except TemplateError as error:  # normal rendering reports all other errors
                if error.code == "template-too-large":
                    report.error(line, error.code, error.message, error.hint)
                continue
            inserted += (replace(tainted, at=len(script) + tainted.at) for tainted in in_line)
            script += rendered_line + "\n"
        return script, inserted

    def _segments(self, line: ScalarNode) -> Sequence[Segment]:
        return self.segments_of(line.text) if is_template(line.text) else [line.text]


def _code_parts_of(node: Node, words_before: Sequence[str] | None) -> Iterator[_Code]:
    """Yield the parts of a script or command that run as code, for the script injection check.

    A script is code throughout. In a command, only an argument such as the one after `sh -c` is code.
    """
    if words_before is None or not isinstance(node, ListNode):  # a script, or a command that is not a list of words
        yield _Code(lines=_scalars_in(node))
        return
    words = list(words_before)
    for word in _scalars_in(node):
        # The first word goes to the image's own entrypoint, which may be a shell. If it has a space before any
        # template, it is probably a script.
        literal_start, _, _ = word.text.partition("{{")
        is_script_for_image = not words and " " in literal_start
        # `script_for` judges by the preceding words, and returns None if they do not make this word code.
        prefix = "" if is_script_for_image else script_for(words[-_PRECEDING_WORDS_MAX:])
        if prefix is not None:
            yield _Code(lines=[word], prefix=prefix)
        words.append(word.text)


def _scalars_in(node: Node) -> list[ScalarNode]:
    return [one for one in walk_nodes(node) if isinstance(one, ScalarNode)]


def _problem_of(value: TaintedText, altered: str | None, report: DocumentReport) -> str | None:
    """Say why a value is refused, or return None. `altered` says what the shell would do to it, if anything."""
    if value.giver is not ValueSupplier.STRANGER:
        return None if value.is_raw or value.may_be_code else altered
    # The caller of an action decides what it passes, and may pass a stranger's text as one word.
    is_meant_as_code = value.is_raw and not value.is_quoted and not report.is_of_action
    if is_meant_as_code and value.text:
        return "comes from somebody who may not submit code, so 'raw' does not accept it"
    return None if value.is_raw and not value.text else altered


def _repair_for(value: TaintedText) -> str:
    name = shortened(value.name, 40)
    as_word = f'write {{{{ .{name} | q }}}} outside of quotes, or "${variable_of(name)}"'
    if value.giver is ValueSupplier.STRANGER:
        return f"in the pipeline, {as_word}; '| raw' is only for the values of editors and for 'options'"
    return f"{as_word}; if the value is meant as shell code, write {{{{ .{name} | raw }}}}"


def _repair_for_second_shell(value: TaintedText) -> str:
    """Return the hint for a value in the code of `ssh` or `sh -c`, which would split a variable or a bare `q` again."""
    template = f"{{{{ .{shortened(value.name, 40)} | q }}}}"
    as_word = f'a second shell reads this text: to pass spaces and wildcards, write "COMMAND {template}"'
    if value.giver is ValueSupplier.STRANGER:
        return as_word
    return f"{as_word}; if the value is meant as shell code, end its template with '| raw'"


def _sensitive_access_of(plan: Plan) -> str:
    """Return a phrase for something sensitive that the plan can access, such as "secrets" or "a deployment", or "" if
    there is nothing.

    Every task is considered, since one task can pass code to another through outputs and files.
    """
    for task in and_variants(plan.tasks):
        if any(task.secret_uses()) or any(one.auth for one in task.containers):
            return "secrets"
        if task.needs_engine:
            return "a Docker engine"
        if task.has_publish:
            return "a registry"
        if task.deploys:
            return "a deployment"
        if any(mount.kind == "bind" for one in task.containers for mount in one.mounts):
            return "a directory of the host"
    return "an external volume" if any(one.is_external for one in plan.volumes) else ""
