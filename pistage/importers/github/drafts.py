"""The working state of the GitHub importer: the job that is being converted, and a step that uses an action.

Each supported action has an `ActionConverter`, which receives an `ActionStep`. It takes the inputs that it understands
from the step, and records their effects in the `JobDraft`. A converter for an invented action shows the pattern:

    def _deploy(step: ActionStep) -> str:
        step.ignore("verbose")                     # drop an input, and tell the user
        target = step.word(step.source("target"))  # take an input, and convert it to shell text
        step.need("kubectl")                       # add a tool to the task
        return f'kubectl apply -f "{target}"'      # the script that replaces the action

A `Draft` is a dict that becomes a part of the generated pipeline file. A `Term` is an evaluated `${{ }}` expression;
see `expressions`. `job` is always the GitHub job, whereas `scope.jobs` has the indexes of the combinations of its
matrix, the "matrix jobs". A step's scope may have fewer of them than its job's scope.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from pistage.core.values.nodes import MapNode, Node, ScalarNode, SourcePosition, text_values
from pistage.importers.conversion import SECRET_LIKE, Conversion, Draft, NotConvertedError
from pistage.importers.github.contexts import WorkflowContexts
from pistage.importers.github.expressions import ExpressionScope, KnownTerm, RunningTerm, Term
from pistage.value import Frozen, Mutable, field, replace

#: Matches a `${{ }}` expression.
EMBEDDED: Final = r"\$\{\{(?s:.{0,2000}?)\}\}"


class UploadedArtifact(Mutable):
    """An artifact that a GitHub job uploads. `problem`, if set, explains why another job cannot use it as input."""

    job: str
    name: str
    written: str  # the name in the workflow, with `*` for the parts that differ between matrix jobs
    at: SourcePosition
    options: Draft  # the artifact's entry in the task's `artifacts`
    problem: str = ""
    # True if a script first copies the files to a directory that is named like the GitHub artifact.
    is_copy: bool = False
    is_of_matrix: bool = False  # several matrix jobs upload it


class JobDraft(Mutable):
    """The working state while one GitHub Actions job is converted to a task."""

    name: str
    conversion: Conversion
    contexts: WorkflowContexts
    scope: ExpressionScope
    task: Draft
    uploads: list[UploadedArtifact]  # shared by the whole workflow
    earlier: Mapping[str, object]  # the jobs that this job needs, directly or indirectly
    defaults: dict[str, str]  # the defaults for scripts: `shell` and `working-directory`
    is_needed: bool = True  # another job may need this one
    may_lack_uploads: bool = False  # a job that needs this one may run although this one was skipped or has failed

    # The language whose official image the task gets, such as "rust". It is "container" if the job names its own
    # image, and "" while no image is chosen.
    language: str = ""
    images: dict[int, str] = field(default_factory=dict)  # the chosen image, by the index of the matrix job
    # A `setup-*` action adds to one of the next two fields. `toolchains` has the languages that need their official
    # image, as in {"rust": {0: IMAGE}}, and `images` is chosen from those. `tools` has what the task's key `tools`
    # installs, as in {NAME: {0: VERSION}}. The inner keys are the indexes of matrix jobs.
    toolchains: dict[str, dict[int, str]] = field(default_factory=dict)
    tools: dict[str, dict[int, str]] = field(default_factory=dict)
    set_up: set[str] = field(default_factory=set)  # the languages and programs that actions have set up
    runs_programs: bool = False  # a script may need more than the image has

    # What the converters of different steps need to know of each other.
    caches: list[Draft] = field(default_factory=list)  # the caches to restore before the next script
    restored: dict[str, Draft] = field(default_factory=dict)  # the caches of `actions/cache/restore`, by `path`
    scripts: list[str] = field(default_factory=list)  # the scripts converted so far
    later: tuple[Node, ...] = ()  # the steps after the current one
    logins: list[ActionStep] = field(default_factory=list)  # the registry logins so far
    releases: dict[str, dict[str, str]] = field(default_factory=dict)  # `tag` and `draft` for each release step's ID
    has_checkout: bool = False  # the workspace itself has the repository's files
    copies_checkout: bool = False  # a step copies the repository's files to a directory
    has_docker_setup: bool = False  # an action has prepared Docker, so some step uses it

    @property
    def needs_checkout(self) -> bool:
        return self.has_checkout or self.copies_checkout

    def is_read_later(self, text: str) -> bool:
        """Return whether any key of a later step contains `text`, in any case."""
        later_text = repr([text_values(step) for step in self.later])
        self.conversion.spend(len(later_text) // 100)  # the import's time budget has one unit per 100 characters
        return text.lower() in later_text.lower()

    def later_scripts(self) -> str:
        """Return the scripts of the steps after the current one, as they are written."""
        scripts = (one.get("run") for one in self.later if isinstance(one, MapNode))
        text = "\n".join(one.text for one in scripts if isinstance(one, ScalarNode))
        self.conversion.spend(len(self.later) + len(text) // 100)
        return text


class ActionStep(Frozen):
    """A GitHub Actions step with `uses`, during its conversion.

    `given` holds the inputs in the step's `with`. The action's converter removes those that it handles. Any input that
    remains becomes a `todo`, which tells the user to convert it by hand.

    A method's parameter `key` is the name of such an input. A parameter `source` is text as written in the workflow,
    which may contain expressions.
    """

    job: JobDraft
    scope: ExpressionScope
    at: SourcePosition
    name: str
    version: str
    given: dict[str, str]
    state: str  # the status of the job in which the step runs: `success`, `failure` or `always`
    is_certain: bool  # the step has no condition other than `state`, for the matrix jobs in scope
    id: str = ""
    # True if only the shell can evaluate the step's `if`. The converted step then always starts, and its script must
    # test the condition.
    is_tested_by_script: bool = False
    # An extra script step that runs first. It computes values for a `build` or `dep` step, which has no script itself.
    preparation: Draft = field(default_factory=dict)

    @property
    def is_unconditional(self) -> bool:
        """Return whether all matrix jobs run the step, with no condition other than `state`."""
        return self.is_certain and len(self.scope.jobs) == len(self.job.scope.jobs)

    # --- taking the inputs of the action ---------------------------------------------------------------------------

    def source(self, key: str) -> str:
        """Return the `with` input `key` of a GitHub action as written, without evaluating its expressions.

        The input is removed from `given`, which marks it as handled.
        """
        return self.given.pop(key, "").strip()

    def text(self, key: str) -> str:
        """Like `source`, but evaluate the expressions now. Raise `VariesError` if matrix jobs get different results."""
        return self.scope.text(self.source(key)).strip()

    def lines(self, key: str, separators: str = "\n") -> list[str]:
        """Split the list input `key` into its entries, without evaluating their expressions.

        There is one exception. If the whole input is a reference such as `${{ env.TAGS }}`, and its value has several
        lines, that value is split instead.
        """
        source = self.source(key)
        is_one_reference = re.fullmatch(r"\$\{\{\s*[\w.-]+\s*\}\}", source)  # such as ${{ env.TAGS }}
        term = self.scope.term(source) if is_one_reference else None
        if isinstance(term, KnownTerm) and any("\n" in one for one in term.texts.values()):
            source = self.scope.text(source)
        # Split at the separators, except inside an expression.
        entries = (one.strip() for one in re.findall(rf"(?:{EMBEDDED}|[^{separators}])+", source))
        return [one for one in entries if one and not one.startswith("#")]

    def ignore(self, keys: str, reason: str = "it does not change the result") -> None:
        """Drop the inputs in the space-separated `keys`, which affect how the action works but not its result.

        An entry `key=value` drops the input only if it has that value.
        """
        for entry in keys.split():
            key, _, value = entry.partition("=")  # `value` is "" if the entry applies to every value
            if key in self.given and value in {"", self.given[key]}:
                del self.given[key]
                self.job.conversion.drop(self.at, f"'{key}' of {self.name}: {reason}")

    def disclose(self, key: str) -> None:
        """Turn `secrets.NAME` into `vars.NAME` in the input `key`, which holds image names. Those are public.

        A secret whose name looks like that of a credential (`SECRET_LIKE`) is left alone.
        """
        for name in re.findall(r"\bsecrets\.(\w+)", self.given.get(key, "")):
            if not SECRET_LIKE.search(name):
                self.given[key] = re.sub(rf"\bsecrets\.{name}\b", f"vars.{name}", self.given[key])
                self.say(f"an image name cannot contain a secret, so secrets.{name} became vars.{name}")

    # --- passing values to the converted step ----------------------------------------------------------------------

    def word(self, source: str) -> str:
        """Convert a string with expressions to shell text for use inside double quotes."""
        return "".join(map(self.scope.word, self.scope.terms(source)))

    def exports(self, variables: Mapping[str, str]) -> str:
        """Pass inputs to the step's script in environment variables, given as in `{"username": "HUB_USER"}`.

        Return `export` commands for the values that only the shell can compute. Put them at the start of the script.
        All other values are added to the step's `env` or `secrets`. Unlike `export`, this does not use `preparation`.
        """
        assignments = (self.scope.set_variable(name, self.source(key)) for key, name in variables.items())
        return "".join(f"export {one}\n" for one in assignments if one)

    def value(self, source: str, variable: str) -> str | Draft:
        """Convert a string with expressions to a Pistage template, if its value is known before the steps run.

        Otherwise return `{from_env: NAME}`, which makes the step read the value from an environment variable. If no
        variable holds the value yet, the `preparation` script computes it and stores it in `variable`.
        """
        term = self.scope.term(source)
        if not isinstance(term, RunningTerm):
            return self.scope.template(source)
        if found := re.fullmatch(r"\$\{(\w+)-\}", self.scope.word(term)):  # just one variable: ${NAME-}
            return {"from_env": found[1]}
        self.export(source, variable)
        return {"from_env": variable}

    def export(self, source: str, variable: str) -> None:
        """Let `preparation` evaluate a string with expressions, and pass it to the step in `variable`."""
        # Any variables and secrets that the expressions need are added to `preparation`, not to the step itself.
        preparation_scope = replace(self.scope, step=self.preparation)
        preparing_step = replace(self, scope=preparation_scope)
        word = preparing_step.word(source)
        if "secrets" in self.preparation:
            raise NotConvertedError("a secret cannot be a part of a name or an option: write that part literally")
        self.prepare(f'printf \'%s\\n\' "{word}" >"$PISTAGE_ENV/{variable}"')

    def prepare(self, line: str) -> None:
        """Add a line to the script that runs before the step."""
        self.preparation["run"] = f"{self.preparation.get('run', '')}{line}\n"

    # --- effects on the job and on the report ----------------------------------------------------------------------

    def provide(self, outputs: Mapping[str, Term]) -> None:
        """Make the action's outputs available to the expressions of later steps."""
        named = {f"steps.{self.id.lower()}.outputs.{name}": term for name, term in outputs.items() if self.id}
        self.job.contexts.values = {**self.job.contexts.values, **named}

    def need(self, *tools: str) -> None:
        """Add the tools that the action's commands call, in any version ("*") unless a set-up action chooses one."""
        for name in tools:
            if name not in self.job.toolchains:
                self.job.tools.setdefault(name, dict.fromkeys(self.job.scope.jobs, "*"))

    def say(self, message: str) -> None:
        """Tell the user how the converted step behaves differently from the action."""
        self.job.conversion.change(self.at, f"{self.name}: {message}")


#: Converts an action. It returns the script that replaces the action, or sets keys of the task or the step.
ActionConverter = Callable[[ActionStep], str | None]
