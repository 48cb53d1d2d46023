"""Turns submissions into plans. A submission is a pipeline file or the name of an action, plus parameters.

`parse_submission` reads a `Submission` from a request. `Planner` passes it to `build_plan` or `lint_pipeline`, together
with a `Catalogue` that looks up the project's registered actions and the predefined ones. That work runs in a worker
thread; see `job_queue`. During an upgrade, a plan contains only what all masters can store; see `older_masters`.

Three fields of `Submission` say why a run is untrusted:

- `is_untrusted`: the request asks for it, or uploads a working tree.
- `commit.git.is_untrusted`: the commit is untrusted.
- `has_untrusted_trigger`: only the event is untrusted, and a member wrote the pipeline.

The first two can also make the pipeline's text untrusted, which `has_text_of_stranger` reports.
"""

from __future__ import annotations

import hashlib
import logging
import re
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol

from pistage.api_types.common import Finding as FindingAnswer
from pistage.api_types.requests.runs import (
    RemoteSubmissionBody,
    RemoteTreeBody,
    SubmissionBody,
    UploadedTreeBody,
    WorkingTreeBody,
)
from pistage.core import codec, limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.definition import (
    Actions,
    ActionText,
    Catalogue,
    Finding,
    Lint,
    PlanningResult,
    build_plan,
    checked_pipeline_name,
    form_schema,
    inputs_schema,
    lint_pipeline,
    suggest_action,
)
from pistage.core.definition.document.names import with_plain_spaces
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.definition.repository.remote_files import CalledCommit, ResolvedRef
from pistage.core.plans.git import GitEvent, GitFacts, RemoteTree, SimulatedEvent
from pistage.core.plans.languages import DEFAULTS, Language
from pistage.core.plans.plan import Mount, Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.plans.transforms import (
    with_fresh_layers,
    with_fresh_results,
    with_hold,
    with_mounts,
    without_caches,
)
from pistage.core.repositories.commits import DIRECTORY, Commit, check_file_limits
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.core.values.text import NoTextError, decode_text
from pistage.core.values.yaml.reader import YamlText
from pistage.errors import Code, PistageError
from pistage.importers.diagnostics import check_import
from pistage.master.planning.batches import Batch, parse_batch, plan_batch
from pistage.master.planning.job_queue import OpenState, PlanningJob, PlanningOutcome, PlanningQueue
from pistage.master.planning.older_masters import MasterSupport
from pistage.master.planning.runner_role import hold_needs_editor, needs_editor, refuse_unless_for_runner
from pistage.master.planning.stored_warnings import stored_errors, with_warnings
from pistage.master.state.database import connect_reader
from pistage.master.state.queries import action_queries, secret_queries
from pistage.master.web.bodies import problem_of, unreadable
from pistage.predefined import predefined_actions
from pistage.validation import InvalidValueError
from pistage.value import Frozen, field, replace
from pistage.wire import now_ms

log = logging.getLogger(__name__)

_NAMES_MAX = 1_000  # action names to search for a "did you mean" suggestion
_REQUEST = '{"action": name, "with": {…}} or {"definition": text}'
# The start of a body that is meant as a request rather than as a pipeline file, such as `{"action":` or `{definition:`.
_REQUEST_START = r"""\s*\{\s*["']?(?:action|definition)["']?\s*:"""
_UNATTENDED = "pistage"  # recorded as the owner of secret values that come from a trigger
_SLICE_S = 0.005  # after this, a thread returns its results and the remaining jobs are requeued


class SecretKeeper(Protocol):
    """Stores the secret values that are submitted with runs, under names derived from the values."""

    def name(self, value: str) -> str:
        """Derive an identifier from a secret value. It forms the last part of the name under which the value is
        stored.
        """

    async def keep(self, project: str, values: Mapping[str, str], owner: str) -> None:
        """Store secret values that are submitted with a run in `project`. `values` maps storage names to values."""

    async def take_passwords(self, text: str, project: str, owner: str) -> str:
        """Store the registry passwords found in a pipeline file, and return its text without them."""


class Submission(Frozen, kw_only=False):
    """A request to plan a run: the text of a pipeline file or the name of an action, with parameters and options."""

    text: str = ""
    action: str | None = None
    parameters: dict[str, Any] = field(default_factory=dict)
    start_node: str | None = None  # the task to start at; the tasks that it depends on are skipped
    mounts: tuple[Mount, ...] = ()  # in addition to the mounts in the pipeline file
    bytes_max: int = limits.DOCUMENT_BYTES_MAX
    # True if the submission was stored earlier, as that of a schedule is. Mistakes that were tolerated when it was
    # stored remain warnings.
    is_stored: bool = False
    names_secrets: bool = False  # the owner set the parameters, so they may reference stored secrets
    # The parameters will be stored, so they must reference secrets instead of containing them.
    keeps_parameters: bool = False
    is_untrusted: bool = False  # creates an untrusted run
    hold_s: int = 0  # how long a failed step is paused for debugging; 0 for no pause
    is_of_runner: bool = False  # submitted with the `runner` role; see `of_runner`
    # The commit whose file `commit.git.file` is planned. Clients can submit only commits with the event `local`.
    commit: Commit | None = None
    # Names of the parameters chosen by a webhook's sender, or by the user who starts a manual run.
    from_payload: tuple[str, ...] = ()
    scheduled: ScheduledTime | None = None  # the logical date, if not the current time; see `build_plan`
    only: tuple[str, ...] = ()  # if set, only these tasks or matrix jobs run, with their dependencies
    is_fresh: bool = False  # disables result reuse for its tasks
    upstream: dict[str, Any] | None = None  # for an `after` trigger: the earlier run, which templates read as `.after`
    has_untrusted_trigger: bool = False  # the run will be untrusted, although a member wrote its pipeline
    upload: RemoteTreeBody | None = None  # what the request of a remote run says about its tree
    may_deploy_tree: bool = False  # the user has confirmed the deployments of a local working tree
    is_payload_of_editor: bool = False  # an editor gave the values in `from_payload`

    def of_runner(self) -> Submission:
        """Return a copy of this request to start a run, with the restrictions of the `runner` role applied.

        If the request needs the `editor` role, PistageError `forbidden` is raised, either here or later during
        planning.
        """
        if self.action is None or self.mounts:
            raise needs_editor("a mount" if self.mounts else "a pipeline file")
        if self.only:
            raise needs_editor("running only some tasks")
        if self.hold_s:
            raise hold_needs_editor()
        return replace(self, is_of_runner=True, names_secrets=False)

    @property
    def is_for_one_run(self) -> bool:
        """Return whether the request uses options that only a directly started run can have.

        These options are: running as untrusted, pausing failed steps, running only some tasks, and not reusing results.
        They do not apply to runs that a trigger, such as a schedule, starts.
        """
        return self.is_untrusted or bool(self.hold_s or self.only or self.is_fresh)

    @property
    def has_text_of_stranger(self) -> bool:
        """Return whether an external contributor may have written the pipeline file.

        Such a file can use only predefined actions and actions that are registered for untrusted runs.
        """
        if self.is_untrusted and self.action is None:
            return True
        return self.commit is not None and self.commit.git.is_untrusted

    @property
    def size(self) -> int:
        """Return the length of the submitted text, as a measure of how expensive planning will be.

        For a commit, all its loaded files count. The text of called actions is not included.
        """
        return len(self.text) if self.commit is None else sum(map(len, self.commit.files.values()))

    @property
    def is_of_working_tree(self) -> bool:
        return self.commit is not None and self.commit.git.event is GitEvent.LOCAL

    @property
    def is_remote(self) -> bool:
        """Return whether the working tree is uploaded. `RemotePlanner` plans such a submission."""
        return self.commit is not None and self.commit.git.remote is not None

    @property
    def is_direct(self) -> bool:
        """Return whether a user submitted the file or action directly, rather than a trigger or a repository."""
        return not self.is_stored and (self.commit is None or self.is_of_working_tree)

    @property
    def has_stored_text(self) -> bool:
        """Return whether the pipeline text comes from storage, such as a registered action, rather than from this
        request.

        If so, errors in it are not the requester's fault.
        """
        return self.is_stored or self.action is not None


def parse_submission(body: bytes, content_type: str) -> Submission:
    """Parse a request body into a submission, without validating the pipeline.

    The body is either a JSON object with `action` or `definition`, or the pipeline file itself.
    """
    text = document_in(body)
    if content_type == "application/json" or text.lstrip()[:1] == "{":
        try:
            loaded = loads(text, depth_max=limits.REQUEST_DEPTH_MAX)
        except UnreadableError as error:
            if re.match(_REQUEST_START, text):
                raise unreadable(error, _REQUEST) from None
            loaded = None  # the pipeline file parser reports the location and cause
        if isinstance(loaded, dict) and ("action" in loaded or "definition" in loaded):
            return _submission_from(loaded)
    if not text.strip():
        raise PistageError(Code.INVALID, "the body is empty", hint="send a pipeline in YAML or JSON")
    return Submission(text=text)


def document_in(body: bytes) -> str:
    """Decode a request body as a pipeline file. Raises PistageError `invalid` with a diagnostic if it is not text."""
    try:
        return decode_text(body)
    except NoTextError:
        checked_pipeline_name(body)  # called only because it raises the error with a diagnostic
        raise


def _submission_from(loaded: dict[str, Any]) -> Submission:
    tree = loaded.get("working_tree")
    is_remote = isinstance(tree, dict) and "remote" in tree
    if is_remote and "mounts" in loaded:
        message = "a remote run cannot have --mount, because the agents do not have the paths of your machine"
        raise PistageError(Code.INVALID, message, hint="put the files into the working tree, or omit --remote")
    try:
        sent = RemoteSubmissionBody.model_validate(loaded) if is_remote else SubmissionBody.model_validate(loaded)
    except InvalidValueError as error:
        raise PistageError(Code.INVALID, problem_of(error), hint=f"send {_REQUEST}") from None
    sent.refuse_unless_one()
    binds = sent.mounts if isinstance(sent, SubmissionBody) else ()
    mounts = tuple(
        Mount(kind="bind", source=one.source, target=one.target, is_read_only=one.read_only) for one in binds
    )
    return Submission(
        text=sent.definition or "",
        action=sent.action,
        parameters=sent.parameters,
        start_node=sent.start_node,
        mounts=mounts,
        names_secrets=True,
        is_untrusted=sent.untrusted or is_remote,
        hold_s=sent.hold_s,
        only=sent.only,
        is_fresh=sent.fresh,
        may_deploy_tree=isinstance(sent, SubmissionBody) and sent.deploy,
        upload=sent.working_tree.remote if isinstance(sent, RemoteSubmissionBody) else None,
        commit=None if sent.working_tree is None else _commit_of(sent.working_tree, sent.definition),
    )


def _commit_of(tree: WorkingTreeBody | UploadedTreeBody, definition: str | None) -> Commit:
    if definition is None or not tree.file.startswith(f"{DIRECTORY}/"):
        raise PistageError(Code.INVALID, f"working_tree requires a pipeline file in {DIRECTORY}/")
    files = {path: text.encode() for path, text in {**tree.files, tree.file: definition}.items()}
    check_file_limits({path: len(content) for path, content in files.items()})
    # A run of a working tree can show its templates another event than `local`, such as a push.
    simulated = codec.from_json_or_none(SimulatedEvent, tree.simulated)
    if simulated is None and tree.simulated:
        raise PistageError(
            Code.INVALID, "working_tree.simulated is not an event", hint='send {"event": "push"} as text'
        )
    facts = tree.model_dump(exclude={"files", "simulated", "remote"})
    git = GitFacts(repository="", event=GitEvent.LOCAL, simulated=simulated, **facts)
    if isinstance(tree, UploadedTreeBody):  # `RemotePlanner` adds the repository's id and the user
        remote = RemoteTree(repository=tree.remote.repository, repository_id="", user="", bundle=tree.remote.bundle)
        git = replace(git, remote=remote, tree="")  # `tree` is the working tree's name on the user's own machine
    return Commit(git=git, files=files)


#: Takes a project, a plan and its tasks' `paths`, and returns a plan in which tasks with stale patterns fail.
CheckPaths = Callable[[str, Plan, Mapping[str, tuple[str, ...]]], Awaitable[Plan]]
#: Takes a project and a submission, and returns the function that fetches a called ref; see `CallResolver`. That
#: function takes a repository and a ref, and returns the commit, or a message that says why it cannot be called.
ResolveCalls = Callable[[str, Submission], Callable[[str, str], Awaitable[ResolvedRef]]]


class Planner:
    """Plans and lints submissions in worker threads, resolving registered actions from the state."""

    def __init__(
        self,
        state_path: Callable[[], Path],
        languages: Mapping[str, Language] = DEFAULTS,
        default_image: str = "",
        *,
        may_share: Callable[[], bool] = lambda: True,
        given: SecretKeeper | None = None,
        knows_approvals: Callable[[], bool] = lambda: True,
        knows_fingerprints: Callable[[], bool] = lambda: True,
        knows_captions: Callable[[], bool] = lambda: True,
        takes_working_trees: bool = False,
        knows_warnings: Callable[[], bool] = lambda: True,
        stores_layers: Callable[[], bool] = lambda: True,
        knows_parameters: Callable[[], bool] = lambda: True,
        knows_computed_lists: Callable[[], bool] = lambda: True,
        stores_errors: Callable[[], bool] = lambda: True,
        knows_rules: Callable[[], bool] = lambda: True,
    ) -> None:
        self._state_path = state_path  # changes when a snapshot is installed
        self._languages = languages
        self._default_image = default_image
        self._secret_keeper = given
        self._takes_working_trees = takes_working_trees  # true only in a single user's local cluster
        self._supports = MasterSupport(
            shared_parts=may_share,
            approvals=knows_approvals,
            fingerprints=knows_fingerprints,
            captions=knows_captions,
            warnings=knows_warnings,
            image_layers=stores_layers,
            parameters=knows_parameters,
            computed_lists=knows_computed_lists,
            errors=stores_errors,
            rules=knows_rules,
        )
        self._queue = PlanningQueue(self._run_jobs)
        self._yaml_cache: BoundedCache[YamlText] = BoundedCache(limits.RECENT_PLANS_BYTES_MAX)
        self._check_paths: CheckPaths | None = None
        self._check_run: Callable[[Plan], None] | None = None
        self._resolve_calls: ResolveCalls | None = None

    def resolve_calls_with(self, resolve: ResolveCalls) -> None:
        """Install the reader of the files of other repositories. Like `check_paths_with`, it needs the Git clones."""
        self._resolve_calls = resolve

    def check_runs_with(self, check: Callable[[Plan], None]) -> None:
        """Install a function that may refuse the plan of a run which a user starts, by raising PistageError."""
        self._check_run = check

    def check_paths_with(self, check: CheckPaths) -> None:
        """Install the function that checks planned runs for stale path patterns, which used to match files but no
        longer do.

        It cannot be passed to the constructor, because it needs the local Git clones, which are set up after the
        planner.
        """
        self._check_paths = check

    async def plan(self, submission: Submission, project: str) -> tuple[PlanningResult, str]:
        """Plan a submission, and return the result with the text of its pipeline file.

        Raises PistageError `invalid` with all diagnostics.
        """
        is_local_tree = submission.is_of_working_tree and not submission.is_remote
        if is_local_tree and not self._takes_working_trees:
            message = "this cluster does not accept working_tree with a directory, which only your machine has"
            hint = "`pistage run` in the tree runs it on that machine, and `pistage run --remote` uploads it"
            raise PistageError(Code.FORBIDDEN, message, hint=hint)

        make = partial(self._build_plan, submission)
        return await self._with_calls(project, submission, make, size=submission.size)

    async def plan_run(self, submission: Submission, project: str, owner: str) -> tuple[PlanningResult, str]:
        """Plan a run that the leader is about to create.

        Unlike the method `plan`, this has a side effect: it stores the secret values that were submitted with the run.
        """
        planned, text = await self.plan(submission, project)
        if self._check_run is not None and submission.is_direct:
            self._check_run(planned.plan)
        await self._store_secrets(planned.secrets, project, owner)
        is_backfill = submission.scheduled is not None and submission.scheduled.is_backfill
        ignores_paths = is_backfill or submission.is_remote
        if planned.paths and self._check_paths is not None and not ignores_paths:
            planned = replace(planned, plan=await self._check_paths(project, planned.plan, planned.paths))
        return self.with_warnings(planned), text

    def with_errors(self, plan: Plan, errors: Sequence[Finding]) -> Plan:
        """Add an invalid file's errors to `plan`, the plan of the run that reports them, if all masters store them."""
        return replace(plan, errors=stored_errors(errors)) if self._supports.errors() else plan

    def with_warnings(self, planned: PlanningResult) -> PlanningResult:
        """Copy the diagnostics into the plan, if every master can store them."""
        # This calls the imported function of the same name.
        return with_warnings(planned) if planned.findings and self._supports.warnings() else planned

    async def plan_unattended(
        self, submission: Submission, project: str, owner: str = _UNATTENDED
    ) -> tuple[PlanningResult, str] | PistageError:
        """Plan a run that a trigger, such as a schedule, starts from a stored pipeline.

        Errors, even internal bugs, are returned instead of raised, because an exception would crash the leader and then
        each new leader in turn. The only one raised is PistageError `unavailable`, when a later retry may succeed.
        """
        try:
            return await self.plan_run(replace(submission, is_stored=True), project, owner)
        except PistageError as refusal:
            if refusal.code is Code.UNAVAILABLE:  # the secret values could not be stored at the moment
                raise
            return refusal
        except sqlite3.Error as error:
            raise PistageError(Code.UNAVAILABLE, f"the actions cannot be read now: {error}") from None
        except Exception as bug:
            log.exception("planning failed unexpectedly")
            return PistageError(Code.INTERNAL, f"planning failed with an internal error: {type(bug).__name__}")

    async def plan_batch(
        self, body: bytes, project: str, owner: str = _UNATTENDED, *, is_of_runner: bool = False
    ) -> Batch:
        """Plan all runs of a request that submits many runs of one pipeline at once.

        Raises PistageError if a run is invalid or a limit is exceeded. The error names the first invalid run, or the
        limit.
        """
        # Parsing needs no actions, but must run in a worker thread too.
        batch = await self._with_actions(project, lambda _: parse_batch(body), size=len(body))
        if is_of_runner and batch.action is None:
            raise needs_editor("a pipeline file")
        if self._secret_keeper is not None:
            batch = replace(batch, text=await self._secret_keeper.take_passwords(batch.text, project, owner))

        def work(actions: Actions) -> Batch:
            text = _text_of(Submission(batch.text, batch.action), actions)
            if is_of_runner:
                parameters = [run.parameters for run in batch.runs]
                start_nodes = [run.start_node for run in batch.runs]
                text = _text_for_runner(batch.action, actions, parameters, start_nodes)
            plan_one_run = partial(
                build_plan,
                text,
                actions=actions,
                languages=self._languages,
                default_image=self._default_image,
                is_stored=batch.action is not None,
                check_import=check_import,
                parse=self._parse_yaml,
                may_share=self._supports.shared_parts(),
                has_parameters=self._supports.parameters(),
                marks_computed_lists=self._supports.computed_lists(),
                has_caption=self._supports.captions(),
                now_ms=now_ms(),
                names_secrets=not is_of_runner,
                foreign={name for run in batch.runs for name in run.parameters} if is_of_runner else (),
                knows_approvals=self._supports.approvals(),
                may_refuse_tasks=self._supports.warnings(),
                secret_suffix=None if self._secret_keeper is None else self._secret_keeper.name,
            )
            return plan_batch(text, batch.runs, lambda **of_run: self.with_warnings(plan_one_run(**of_run)))

        # A batch has no commit and no options, hence the empty submission. The large size gives it a thread of its own.
        made = await self._with_calls(project, Submission(), work, size=limits.REQUEST_BODY_BYTES_MAX)
        for plan in made.plans:
            self._supports.refuse_unsupported_keys(plan)
        await self._store_secrets(made.secrets, project, owner)
        plans = map(self._supports.without_unsupported_rules, made.plans)
        return replace(made, plans=tuple(map(self._supports.without_unsupported_reuse_and_date, plans)))

    async def lint(self, submission: Submission, project: str) -> Lint:
        """Return the diagnostics for a pipeline file that do not depend on parameter values."""

        def work(actions: Actions) -> Lint:
            return lint_pipeline(
                _document_of(submission, _text_of(submission, actions)),
                commit=submission.commit,
                actions=actions,
                languages=self._languages,
                is_stored=submission.has_stored_text,
                check_import=check_import,
                given=submission.parameters,
                foreign=submission.from_payload,
                knows_approvals=self._supports.approvals(),
            )

        return await self._with_actions(project, work, size=submission.size)

    async def find_action(self, name: str, project: str) -> ActionText:
        """Return the latest version of a registered action, or else the predefined action with that name.

        Raises PistageError `not_found` if neither exists.
        """
        return await self._with_actions(project, lambda actions: _action_named(name, actions))

    async def inputs_schema(self, name: str, project: str) -> dict[str, object]:
        """Return the JSON Schema of an action's inputs. Raises PistageError `not_found` for an unknown action."""
        return await self._with_actions(project, lambda actions: inputs_schema(_action_named(name, actions).text))

    async def form_schema(self, submission: Submission, project: str) -> dict[str, object]:
        """Return the JSON Schema of the parameters that a submitted pipeline file or action accepts, for building an
        input form.

        Raises PistageError if no schema can be derived from the pipeline file.
        """
        return await self._with_actions(
            project, lambda actions: form_schema(_text_of(submission, actions)), size=len(submission.text)
        )

    async def _with_calls[T](
        self, project: str, submission: Submission, work: Callable[[Actions], T], *, size: int
    ) -> T:
        """Run the planning function `work` in a thread, and fetch the files of other repositories that it needs.

        A pipeline can call a file at a branch or tag of another repository. A thread must not wait for Git, so `work`
        is interrupted with `_UnresolvedRefError` when it needs such a ref. The ref is then fetched, and `work` starts
        again.

        An error that may quote a private file has the detail `has_private_files`.
        """
        fetch = self._resolve_calls(project, submission) if self._resolve_calls else None
        # By (repository, ref): the commit, or a message that says why it cannot be called.
        fetched: dict[tuple[str, str], ResolvedRef] = {}

        def commit_of(repository: str, ref: str) -> ResolvedRef:
            if (repository, ref) in fetched:
                return fetched[repository, ref]
            if len(fetched) >= limits.CALLED_REFS_MAX:
                return f"a run can call at most {limits.CALLED_REFS_MAX} different refs"
            raise _UnresolvedRefError(repository, ref)

        def with_commits(actions: Catalogue) -> T:
            if submission.is_untrusted or submission.has_untrusted_trigger:
                # Without the secrets' access rules, the planner leaves every optional secret empty.
                actions = replace(actions, secret_rules=None)
            return work(replace(actions, commits=commit_of) if fetch else actions)

        # An editor submits a remote run, and may read every action. `for_remote_run` skips those that are closed to it.
        is_stranger = submission.has_text_of_stranger and not submission.is_remote
        while True:
            try:
                return await self._with_actions(project, with_commits, size=size, is_for_stranger=is_stranger)
            except _UnresolvedRefError as wanted:
                assert fetch is not None, "a ref was requested without a resolver"
                repository, ref = wanted.args
                fetched[repository, ref] = await fetch(repository, ref)
            except PistageError as refusal:
                if any(isinstance(one, CalledCommit) and one.is_private for one in fetched.values()):
                    refusal.details = {**refusal.details, "has_private_files": True}
                raise

    def _build_plan(self, submission: Submission, actions: Actions) -> tuple[PlanningResult, str]:
        text = _text_of(submission, actions)
        if submission.is_of_runner:
            text = _text_for_runner(submission.action, actions, [submission.parameters], [submission.start_node])
        # Planning does not trust the values that come from the `runner` role or from a webhook's payload.
        untrusted_parameters = submission.parameters if submission.is_of_runner else submission.from_payload
        planned = build_plan(
            _document_of(submission, text),
            commit=submission.commit,
            foreign=untrusted_parameters,
            is_foreign_of_editor=submission.is_payload_of_editor,
            has_fingerprints=self._supports.fingerprints(),
            has_caption=self._supports.captions(),
            parse=self._parse_yaml,
            actions=actions,
            parameters=submission.parameters,
            start_node=submission.start_node,
            languages=self._languages,
            default_image=self._default_image,
            may_share=self._supports.shared_parts(),
            knows_approvals=self._supports.approvals(),
            may_refuse_tasks=self._supports.warnings(),
            bytes_max=submission.bytes_max,
            # The names differ: `build_plan` says `is_stored` for the text alone, as for a registered action. It says
            # `is_unattended` if the parameters were stored too, as for a schedule. That is `Submission.is_stored`.
            is_stored=submission.has_stored_text,
            is_unattended=submission.is_stored,
            names_secrets=submission.names_secrets,
            keeps_parameters=submission.keeps_parameters,
            scheduled=submission.scheduled,
            upstream=submission.upstream,
            has_parameters=self._supports.parameters(),
            marks_computed_lists=self._supports.computed_lists(),
            now_ms=now_ms(),
            check_import=check_import,
            secret_suffix=None if self._secret_keeper is None else self._secret_keeper.name,
        )
        self._supports.refuse_unsupported_keys(planned.plan)
        plan = self._with_run_options(self._supports.without_unsupported_rules(planned.plan), submission)
        if submission.mounts and _is_text_of_action(text, plan.name, actions):
            plan = without_caches(plan)  # mounted files must not end up in the caches of the registered action
        if submission.is_stored:
            plan = self._supports.without_unsupported_events(plan)
        plan = self._supports.without_unsupported_reuse_and_date(plan, keeps_date=bool(submission.scheduled))
        return replace(planned, plan=plan), text

    def _with_run_options(self, plan: Plan, submission: Submission) -> Plan:
        """Apply the submission's `only`, `mounts`, `hold_s` and `is_fresh` to a plan."""
        plan = with_only(plan, submission.only)
        plan = with_mounts(plan, submission.mounts)
        plan = with_hold(plan, submission.hold_s)
        if submission.is_fresh:
            plan = with_fresh_results(plan)
            # `schedule run` also sets `is_fresh`, but keeps the cached image layers.
            if submission.scheduled is None and self._supports.image_layers():
                plan = with_fresh_layers(plan)
        return plan

    def _parse_yaml(self, text: str) -> YamlText:
        """Parse YAML text into a tree, and cache the result.

        A cached tree cannot become outdated, because it depends only on the text and is never modified.
        """
        tree = self._yaml_cache.get(text)
        if tree is None:
            tree = read_tree(text)
            self._yaml_cache.keep(text, tree, len(text))
        return tree

    async def _store_secrets(self, values: Mapping[str, str], project: str, owner: str) -> None:
        if self._secret_keeper is not None:
            await self._secret_keeper.keep(project, values, owner)

    async def _with_actions[T](
        self, project: str, work: Callable[[Catalogue], T], *, size: int = 0, is_for_stranger: bool = False
    ) -> T:
        """Queue `work` for a worker thread, which calls it with the project's actions, and return its result.

        `size` is the length of the text to be planned. `is_for_stranger` limits the actions to those that an untrusted
        pipeline file may use.
        """
        catalogue = _untrusted_catalogue if is_for_stranger else _catalogue
        return await self._queue.submit(lambda open_state: work(catalogue(open_state, project)), size=size)

    def _run_jobs(self, jobs: Sequence[PlanningJob]) -> list[PlanningOutcome]:
        """Run planning jobs in order in a worker thread, and return their results. Never raises.

        This stops early when the time slice expires, but always runs at least one job.
        """
        until = time.monotonic() + _SLICE_S
        results = []
        with ExitStack() as stack:

            @cache
            def open_state() -> sqlite3.Connection:  # opened lazily: most pipeline files use no action
                return stack.enter_context(closing(connect_reader(self._state_path())))

            for job in jobs:
                results.append(job.run(open_state))
                if time.monotonic() > until:
                    break
        return results


class _UnresolvedRefError(Exception):
    """Interrupts planning. The arguments are the repository and the ref to fetch."""


def _catalogue(open_state: OpenState, project: str) -> Catalogue:
    """Return a project's actions. Calling the result with a name looks up that action."""

    def names() -> Iterator[str]:
        yield from predefined_actions()
        yield from action_queries.names(open_state(), project, _NAMES_MAX)

    return Catalogue(
        lambda name: action_queries.newest(open_state(), project, name) or predefined_action(name),
        names,
        secret_rules=lambda name: secret_queries.read_rules(open_state(), project, name),
    )


def _untrusted_catalogue(open_state: OpenState, project: str) -> Catalogue:
    """Return the actions that an untrusted pipeline file may use: predefined ones, and those registered with
    `--untrusted`.

    Other actions appear not to exist.
    """
    find_any = _catalogue(open_state, project)
    allowed_names = cache(lambda: action_queries.open_names(open_state(), project))
    return Catalogue(
        lambda name: find_any(name) if name in allowed_names() else predefined_action(name),
        lambda: [*predefined_actions(), *allowed_names()[:_NAMES_MAX]],
        advice="an untrusted run can use only actions added with `pistage action put FILE --untrusted`",
    )


def predefined_action(name: str) -> ActionText | None:
    """Return the predefined action with this name, or None."""
    text = predefined_actions().get(name)
    if text is None:
        return None
    sha256 = hashlib.sha256(text.encode()).hexdigest()
    return ActionText(name=name, text=text, version=0, sha256=sha256, is_predefined=True)


def _action_named(name: str, actions: Actions) -> ActionText:
    found = actions(with_plain_spaces(name))
    if found is None:
        near = suggest_action(actions, name)
        hint = f"did you mean {near!r}?" if near else "pistage action ls lists them"
        raise PistageError(Code.NOT_FOUND, f"no action {name!r}", hint=hint)
    return found


def _is_text_of_action(text: str, name: str, actions: Actions) -> bool:
    """Return whether `text` is that of the action `name`, be it submitted by that name or as an identical file."""
    action = actions(name)
    return action is not None and action.text == text


def _text_of(submission: Submission, actions: Actions) -> str:
    return submission.text if submission.action is None else _action_named(submission.action, actions).text


def _document_of(submission: Submission, text: str) -> str | bytes:
    """Return what to parse: the undecoded file from the submission's commit or, without a commit, `text`."""
    return text if submission.commit is None else submission.commit.files[submission.commit.git.file]


def _text_for_runner(
    name: str | None, actions: Actions, parameters: Sequence[Mapping[str, Any]], start_nodes: Sequence[str | None]
) -> str:
    """Return the text of the action `name`, after checking that the `runner` role may start it with these values."""
    action = _action_named(name or "", actions)  # the callers have already rejected a request without an action
    refuse_unless_for_runner(action, parameters, start_nodes)
    return action.text


def finding_view(finding: Finding) -> FindingAnswer:
    """Convert a diagnostic to its JSON representation."""
    return {
        "severity": finding.severity,
        "code": finding.code,
        "message": finding.message,
        "hint": finding.hint,
        "path": finding.path,
        "line": finding.line,
        "column": finding.column,
        "action": finding.action,
    }
