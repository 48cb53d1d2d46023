"""Loads the actions and files that a pipeline file calls (`Library`), and detects a file's format (`dialect_of`).

A step's `dep` inserts the steps of the called pipeline, and a task's `call` runs its tasks. Each name is looked up and
parsed once. A `Pin` records which version was used: the hash of an action, or the commit of another repository's file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import sha256

from pistage.core import limits
from pistage.core.definition.document.findings import DocumentReport, LintReport, StopError
from pistage.core.definition.document.foreign_hints import hint_for_action
from pistage.core.definition.document.tasks_key import tasks_key_of
from pistage.core.definition.document.unknown_keys import UNSUPPORTED_KEYS, explain_unknown_key, misspelt_run
from pistage.core.definition.keys.levels import DEFINITION, HOMES, LEAF
from pistage.core.definition.other_tools.documents import note_resource
from pistage.core.definition.other_tools.interpolation import check_expressions
from pistage.core.definition.readers.builds import looks_like_build, names_tags
from pistage.core.definition.repository.files import dep_for, name_by_file, names_a_file, path_of, run_name
from pistage.core.definition.repository.remote_files import (
    CalledCommit,
    CalledCommits,
    RemoteFile,
    WithheldCommit,
    is_commit_id,
)
from pistage.core.definition.source.loading import TreeReader, read_document
from pistage.core.definition.source.parsing import Definition, parse_pistages, unparsed_json
from pistage.core.plans.languages import DEFAULTS, Language
from pistage.core.plans.plan import Pin
from pistage.core.plans.secrets import SecretRule
from pistage.core.repositories.commits import DIRECTORY, ENDINGS, Commit
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import MapNode, ScalarNode, shortened
from pistage.errors import closest_match
from pistage.value import Frozen, Mutable, field


class ActionText(Frozen):
    """The source and version of a registered or predefined action. The version of a predefined action is 0."""

    name: str
    text: str
    version: int
    sha256: str = ""  # hash of `text`; computed if empty
    is_predefined: bool = False
    is_accepted: bool = False  # an admin registered or accepted this version


Actions = Callable[[str], ActionText | None]


class Catalogue(Frozen, kw_only=False):
    """An action lookup that can also list action names, so that a misspelled name gets a suggestion."""

    look_up: Actions
    names: Callable[[], Iterable[str]]
    advice: str = ""  # hint for an unknown name
    knows_acceptance: bool = True  # false if no result ever has `is_accepted`
    commits: CalledCommits | None = None  # only a master can read other repositories
    # Returns the access rules of the secret with a given name, which decide whether a task gets an optional secret.
    # It is None for an untrusted run.
    secret_rules: Callable[[str], list[SecretRule]] | None = None

    def __call__(self, name: str) -> ActionText | None:
        return self.look_up(name)


def suggest_action(actions: Actions | None, name: str) -> str | None:
    """Return the existing action name that is closest to the misspelled `name`, or None.

    A suggestion is possible only if `actions` is a `Catalogue`, since other action lookups cannot list their names.
    """
    return closest_match(name, actions.names()) if isinstance(actions, Catalogue) else None


_COMPARED_MAX = 10  # maximum number of missing actions that get a suggestion; each is compared with all names
# Top-level keys that reveal the format of a file.
_YAML_KEYS = ("uses", "run", "script")  # the YAML syntax, whose dialect is "pistages"
_JSON_KEYS = ("pipelineTasks", "pipeline")  # pipeline JSON, whose dialect is "pipeline"
_SINGLE_STEP_KEYS = ("command", "entrypoint", "dep", "settings")  # the YAML syntax, for a file that is a single step
# If a file uses another tool's key in place of one of these, the error points to that key.
_GROUP_KEYS = frozenset({"tasks", "uses", "steps"})  # they hold tasks or steps
_WORK_KEYS = _GROUP_KEYS | {"run", "dep"}  # they define something to run


def dialect_of(root: MapNode, report: DocumentReport) -> str | None:
    """Detect the format of a pipeline file from its top-level keys.

    Return `pistages` for the usual YAML syntax, `pipeline` for pipeline JSON, or None after reporting an error.
    """
    if tasks_key_of(root) == "tasks":  # false if another key, such as `uses` or `run`, also defines what to run
        return "pistages"
    if root.entries.keys() >= {"tasks", "uses"}:
        # A "slip" is an error in a new file. In a stored file or an action, it is a warning, and `uses` wins.
        message = "'tasks' cannot be combined with 'uses', its older name"
        report.slip(root.keys["tasks"], "two-dialects", message, "move all tasks under 'tasks', and remove 'uses'")
    keys = [key for key in (*_YAML_KEYS, *_JSON_KEYS) if key in root.entries]
    present = [key for key in keys if root.get(key) is not None]  # `get` returns None for a null value
    if not present:  # if all of these keys are null, the first one still decides the format
        present = keys[:1]
    if len(present) > 1:
        first, second = present[:2]
        hint = "keep one of them"
        if first == "uses" and second in _YAML_KEYS:
            hint = f"remove one of them, or move '{second}' into a task"
        message = f"a pipeline file cannot have both '{first}' and '{second}'"
        report.error(root.keys[second], "two-dialects", message, hint)
        return None
    if present:
        return "pistages" if present[0] in _YAML_KEYS else "pipeline"
    has_image_step = looks_like_build(root.get("build")) or names_tags(root.get("publish"))
    if has_image_step or any(root.get(key) is not None for key in _SINGLE_STEP_KEYS):
        return "pistages"
    _note_no_dialect(root, report)
    return None


def _note_no_dialect(root: MapNode, report: DocumentReport) -> None:
    """Report that the file defines nothing to run, pointing to a misspelled key or another tool's key if present."""
    for key in root.keys:
        if key.lower() in {"tasks", *_YAML_KEYS}:
            hint = f"did you mean '{key.lower()}'?"
            report.error(root.keys[key], "no-dialect", f"'{key}' is not recognized in a pipeline file", hint)
            return
    if note_resource(root, report):  # it has reported a Docker Compose file or a Kubernetes resource
        return
    # Explain each key that a single-step file (`LEAF`) cannot have. `DEFINITION` is the top level of a pipeline file,
    # and `HOMES` gives the levels at which each key is valid.
    explanations = {key: explain_unknown_key(key, DEFINITION, homes=HOMES) for key in root.keys if key not in LEAF.keys}
    # Look for another tool's key that is meant to hold the work. `called` is Pistage's name for it: "tasks" for `jobs`.
    suspects = [key for key, one in explanations.items() if key in UNSUPPORTED_KEYS or one.called in _WORK_KEYS]
    if suspects:
        # Report only one key, preferably one that holds tasks or steps.
        culprit = next((key for key in suspects if explanations[key].called in _GROUP_KEYS), suspects[0])
        explanation = explanations[culprit]
        code = explanation.code if culprit in UNSUPPORTED_KEYS else "no-dialect"
        report.error(root.keys[culprit], code, explanation.message, explanation.hint)
        return
    if typo := misspelt_run(root.keys):
        report.error(
            root.keys[typo], "no-dialect", f"'{typo}' is not recognized in a pipeline file", "did you mean 'run'?"
        )
        return
    report.error(
        root,
        "no-dialect",
        "a pipeline file needs 'run' or 'tasks', or 'pipelineTasks' (pipeline JSON)",
        "write 'run: …' with a command, or 'tasks:' with the steps of each task",
    )


class Library(Mutable, kw_only=False):
    """Loads and caches the actions (reusable pipelines) that a pipeline calls, while that pipeline is planned.

    A missing action is an error if `is_strict` is set. Otherwise, as in `lint`, it is a warning.

    The "root" is the file that is being planned. A `dep` or `call` can name a registered action, a file of the root's
    repository, or a "remote" file of another repository.
    """

    actions: Actions | None
    lint_report: LintReport
    is_strict: bool
    root_name: str = ""
    languages: Mapping[str, Language] = field(default_factory=lambda: DEFAULTS)
    default_image: str = ""  # for steps that get no other image
    is_of_repository: bool = False  # the root file belongs to a repository; lint can know this without a `commit`
    commit: Commit | None = None
    root_text: str | bytes = ""
    pins: dict[str, Pin] = field(default_factory=dict)
    has_private_files: bool = False  # a remote file was loaded from a private repository
    missing: dict[str, None] = field(default_factory=dict)  # the names that were not found, as an ordered set
    withheld: set[str] = field(default_factory=set)  # those of them that a remote run may not read
    _definitions: dict[str, Definition | None] = field(default_factory=dict)  # None: it is missing or invalid
    _scheduled_names: set[str] | None = None  # None until `is_scheduled` computes it
    # For each called name, the file of another repository that it means, or None for an action or a local file.
    _remotes: dict[str, RemoteFile | None] = field(default_factory=dict)
    _is_root_accepted: bool | None = None  # None until `is_root_accepted` computes it
    parse: TreeReader = read_tree  # turns a file's text into a tree of nodes

    def is_root_accepted(self) -> bool:
        """Return whether the root file is the latest version of a registered action, and an admin accepted it."""
        if isinstance(self.actions, Catalogue) and not self.actions.knows_acceptance:
            # This catalogue has no accepted actions. Skip the lookup, which may print warnings for an unknown name.
            return False
        if self._is_root_accepted is None:
            own = self._action_named_like_root()
            self._is_root_accepted = own is not None and own.is_accepted and own.text == self.root_text
        return self._is_root_accepted

    def _action_named_like_root(self) -> ActionText | None:
        if self.actions is None or self.is_of_repository:
            return None
        try:
            return self.actions(self.root_name)
        except LookupError:  # the caller's lookup may know only the actions that the file calls
            return None

    def is_file(self, dep: str) -> bool:
        """Return whether a step's `dep` key calls a file of a repository, rather than a registered action.

        The distinction matters for secrets. A registered action is pinned by its hash, and a file is not, so a file
        gets no secrets that are restricted to actions.
        """
        return self._remotes.get(dep) is not None or (self.is_of_repository and names_a_file(dep))

    def definition_of(
        self, dep: ScalarNode, report: DocumentReport, chain: tuple[str, ...], remote: RemoteFile | None = None
    ) -> Definition | None:
        """Return the pipeline that a step's `dep` names, if it can become steps, or None after reporting a diagnostic.

        `chain` lists the calling actions, outermost first. `remote` is set if `dep` means a file of another repository.
        `report` takes the diagnostics of the calling file, while `lint_report` collects those of all files.
        """
        found = self.pipeline_of(dep, report, chain, remote)
        name = shortened(dep.text)
        if found is None:
            return None
        if not found.groups:  # the groups are its tasks; pipeline JSON is not parsed here, so it has none
            problem = "is pipeline JSON; 'dep' must name an action with 'run' or 'tasks'"
        elif any(group.call for group in found.groups):
            problem = "has a task with 'call', so it cannot become steps"
        else:
            return found
        report.error(dep, "dep-on-pipeline", f"'{name}' {problem}", f"write a task with call: {name}")
        return None

    def pipeline_of(
        self, dep: ScalarNode, report: DocumentReport, chain: tuple[str, ...], remote: RemoteFile | None = None
    ) -> Definition | None:
        """Return the pipeline that `call` names. Unlike `definition_of`, this accepts any pipeline."""
        name = dep.text
        # The first use of a name decides whether it means a remote file, and which. All later uses must agree.
        if self._remotes.setdefault(name, remote) != remote:
            report.error(dep, "repeated-name", f"'{shortened(name)}' names an action and a file", "rename the action")
            return None
        # An action must not call a file of its caller, which would then run with the action's secrets.
        if remote is None and self.is_file(name) and report.is_of_action:
            message = f"a registered action cannot use the file '{shortened(name)}' of its caller"
            report.error(dep, "file-in-action", message, "register that file as an action too")
            return None
        if name in chain:
            cycle_start = chain.index(name)
            self._refuse_cycle(dep, report, (*chain[cycle_start:], name))
            return None
        if len(chain) >= limits.DEP_DEPTH_MAX:
            report.error(
                dep,
                "dep-too-deep",
                f"actions depend on each other more than {limits.DEP_DEPTH_MAX} deep: {_chained((*chain, name))}",
                "make the chain shorter",
            )
            return None
        if name not in self._definitions:
            self._definitions[name] = (
                self._load_remote(dep, report, remote) if remote else self._load(dep, report, chain)
            )
        elif name in self.missing and remote is None:
            self._note_missing(dep, report, chain)  # the lookup is cached, but each use gets its own diagnostic
        return self._definitions[name]

    def full_name(self, name: str, chain: tuple[str, ...] = ()) -> str:
        """Prefix `name`, the name of a pipeline, with the repository that its file comes from, if any.

        The pipeline is the last one that `chain` calls, or the root if `chain` is empty.
        """
        if chain and (remote := self._remotes.get(chain[-1])):
            return f"{remote.repository}/{name}"[: limits.NAME_CHARS_MAX].rstrip()
        if self.commit is None:
            return name
        is_action = bool(chain) and not self.is_file(chain[-1])
        return name if is_action else run_name(self.commit.git, name)

    def has_root_schedule(self) -> bool:
        """Return whether the root file has a schedule. The planner asks this when it checks a task's `wait`."""
        document = read_document(self.root_text, LintReport(), parse=self.parse)
        return document is not None and document.root.get("schedule") is not None

    def is_scheduled(self, name: str) -> bool:
        """Return whether a pipeline file of the commit has this `name` and a schedule."""
        if self.commit is None:
            return False
        if self._scheduled_names is None:
            self._scheduled_names = set()
            for path in self.commit.pipelines:
                with suppress(StopError):
                    document = read_document(self.commit.files[path], LintReport(), parse=self.parse)
                    if not document or not document.root.get("schedule"):
                        continue
                    own = document.root.get("name")
                    if isinstance(own, ScalarNode):
                        self._scheduled_names.add(own.text)
        return name in self._scheduled_names

    def _load(self, dep: ScalarNode, report: DocumentReport, chain: tuple[str, ...]) -> Definition | None:
        name = dep.text
        if self.is_file(name):
            return self._load_file(dep, report)
        found = self.actions(name) if self.actions is not None else None
        if found is None:
            self.missing[name] = None
            self._note_missing(dep, report, chain)
            return None
        self.pins[name] = Pin(
            name=found.name,
            version=found.version,
            sha256=found.sha256 or sha256(found.text.encode()).hexdigest(),
            is_predefined=found.is_predefined,
        )
        return self._parse(found.name, found.text)

    def _load_file(self, dep: ScalarNode, report: DocumentReport) -> Definition | None:
        path = path_of(dep.text)
        if self.commit is None or path not in self.commit.files:
            self.missing[dep.text] = None
            self._note_missing_file(dep, report)
            return None
        self.lint_report.files.add(path)
        return self._parse(path, self.commit.files[path], file=path)

    def _load_remote(self, dep: ScalarNode, report: DocumentReport, remote: RemoteFile) -> Definition | None:
        """Load a file of another repository, or return None after reporting why that is not possible."""
        commits = self.actions.commits if isinstance(self.actions, Catalogue) else None
        # `found` is the commit, or a string that says why it is refused, or None if this process is not a master.
        found = commits(remote.repository, remote.ref) if commits else None
        place = f"{remote.repository}@{remote.ref}"
        if isinstance(found, CalledCommit) and remote.path in found.files:
            is_fixed = is_commit_id(remote.ref)
            self.pins[dep.text] = Pin(name=dep.text, version=0, sha256="", commit=found.id, is_fixed=is_fixed)
            self.has_private_files |= found.is_private
            name = f"{remote.path} of {place}"
            self.lint_report.files.add(name)
            return self._parse(name, found.files[remote.path], file=remote.path, remote=remote)
        self.missing[dep.text] = None
        if isinstance(found, WithheldCommit):
            self.withheld.add(dep.text)
        elif found is None:
            message = f"'{remote.name}' is not read: only a server reads other repositories, when it plans a run"
            hint = "to check that file, run pistage lint in its repository"
            if self.is_strict:
                report.error(dep, "unknown-file", message, hint)
            else:
                report.warn(dep, "unknown-file", message, hint)
        else:
            reason = found if isinstance(found, str) else f"it has no pipeline file '{shortened(remote.path)}'"
            report.error(dep, "unknown-file", f"{place} cannot be called: {reason}")
        return None

    def _parse(
        self, name: str, text: str | bytes, *, file: str = "", remote: RemoteFile | None = None
    ) -> Definition | None:
        document = read_document(text, self.lint_report, action=name, parse=self.parse)
        if document is None:
            return None
        report = self.lint_report.for_document(name)
        if file:  # a file of a repository, not a registered action
            check_expressions(document.root, report)  # warns of `${{ … }}`, as written for GitHub Actions
        dialect = dialect_of(document.root, report)
        if dialect == "pipeline":
            return unparsed_json(name, document.root, report)
        if dialect != "pistages":
            return None
        return parse_pistages(document.root, report, default_name=name_by_file(file), file=file, remote=remote)

    def _note_missing_file(self, dep: ScalarNode, report: DocumentReport) -> None:
        path = path_of(dep.text)
        if self.commit is None:
            message = f"the file '{shortened(dep.text)}' is not checked"
            report.warn(dep, "unknown-file", message, f"pistage lint finds it for a file in {DIRECTORY}/")
            return
        near = closest_match(dep.text, map(dep_for, self.commit.files)) if len(self.missing) <= _COMPARED_MAX else None
        hint = f"'dep' names a {' or '.join(ENDINGS)} file below {DIRECTORY}/, relative to the calling file"
        message = f"there is no file '{shortened(path)}'"
        report.error(dep, "unknown-file", message, f"did you mean '{shortened(path_of(near))}'?" if near else hint)

    def _note_missing(self, dep: ScalarNode, report: DocumentReport, chain: tuple[str, ...]) -> None:
        name = dep.text
        if self.is_file(name):
            self._note_missing_file(dep, report)
            return
        if name == self.root_name and not self.is_of_repository:  # the root calls itself, before it is registered
            self._refuse_cycle(dep, report, (name, *chain, name))
            return
        if names_a_file(name) and self.is_strict:
            message = (
                f"'{shortened(name)}' is a file, which only a pipeline in the {DIRECTORY}/ of a repository can call"
            )
            hint = f"move both files to {DIRECTORY}/ in a Git repository, or register it with pistage action put FILE"
            report.error(dep, "unknown-action", message, hint)
            return
        via = f" (needed by {_chained(chain)})" if chain else ""
        advice = self._advice_for_missing(name)
        if self.is_strict:
            hint = advice or "register it with pistage action put FILE, or correct the name"
            report.error(dep, "unknown-action", f"there is no action '{shortened(name)}'{via}", hint)
        else:
            hint = advice or "register it before the run"
            report.warn(dep, "unknown-action", f"the action '{shortened(name)}' was not found{via}", hint)

    def _advice_for_missing(self, name: str) -> str:
        """Return the most specific hint for an action that was not found, or "" if there is none."""
        near = suggest_action(self.actions, name) if len(self.missing) <= _COMPARED_MAX else None
        if near:
            return f"did you mean '{shortened(near, 40)}'?"
        if self.is_of_repository and name.endswith(ENDINGS):
            return f"for a file write dep: ./{shortened(name.removeprefix(f'{DIRECTORY}/'))}"
        return hint_for_action(name) or (self.actions.advice if isinstance(self.actions, Catalogue) else "")

    def _refuse_cycle(self, dep: ScalarNode, report: DocumentReport, chain: tuple[str, ...]) -> None:
        report.error(
            dep, "dep-cycle", f"actions have a circular dependency: {_chained(chain)}", "remove one of the dependencies"
        )


def _chained(names: tuple[str, ...]) -> str:
    return " -> ".join(shortened(name, 40) for name in names)
