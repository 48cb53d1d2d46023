"""Makes plans from submissions, on threads: a submission is a definition or the name of an action, with parameters."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import sqlite3
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

from pistage.api_types.common import Finding as FindingAnswer
from pistage.api_types.requests.runs import SubmissionBody, WorkingTreeBody
from pistage.core import limits
from pistage.core.definition import (
    Actions,
    ActionText,
    Catalogue,
    Finding,
    Lint,
    Planned,
    document_name,
    form_schema,
    inputs_schema,
    lint,
    make_plan,
    meant_action,
)
from pistage.core.definition.document.names import with_plain_spaces
from pistage.core.definition.planner.local_runs import with_only
from pistage.core.lru_cache import Recent
from pistage.core.notices import without_events
from pistage.core.plans.changes import (
    with_fresh_results,
    with_hold,
    with_mounts,
    without_caches,
    without_date,
    without_reuse,
)
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.languages import DEFAULTS, Language
from pistage.core.plans.plan import Mount, Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.repositories.commits import DIRECTORY, Commit, refuse_unless_few
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.core.values.text import NoTextError, decode_text
from pistage.core.values.yaml.reader import YamlText
from pistage.errors import Code, PistageError
from pistage.master.planning.batches import Batch, parse_batch, plan_batch
from pistage.master.planning.runner_role import hold_needs_editor, needs_editor, refuse_unless_for_runner
from pistage.master.planning.stored_warnings import with_warnings
from pistage.master.state.database import connect_reader
from pistage.master.state.queries import action_queries
from pistage.master.web.bodies import problem_of, unreadable
from pistage.predefined import predefined_actions
from pistage.validation import InvalidValueError
from pistage.value import Frozen, field, replace
from pistage.wire import now_ms

T = TypeVar("T")
log = logging.getLogger(__name__)

_THREADS = 2  # planning takes only CPU time, at most a fraction of a second for a document
_SMALL_BYTES = 16 * limits.KIB  # planning such a document takes milliseconds, unless its templates produce a lot
_JOBS_PER_THREAD_MAX = 32
_NAMES_MAX = 1_000  # of actions to compare with a misspelled name
_REQUEST = '{"action": name, "with": {…}} or {"definition": text}'
_REQUEST_START = r"""\s*\{\s*["']?(?:action|definition)["']?\s*:"""
_UNATTENDED = "pistage"  # the owner of secret values that a trigger gave
_SLICE_S = 0.005  # after that a thread returns its results, and the remaining jobs queue again


class SecretKeeper(Protocol):
    """Keeps the secret values that runs are given, by names that follow from them."""

    def name(self, value: str) -> str:
        """How the name of a value ends."""

    async def keep(self, project: str, values: Mapping[str, str], owner: str) -> None:
        """Keep these values by their names."""

    async def take_passwords(self, text: str, project: str, owner: str) -> str:
        """The text of a definition without the passwords of registries, which are kept."""


class Submission(Frozen, kw_only=False):
    """A definition's text or the name of an action, with its input."""

    text: str = ""
    action: str | None = None
    parameters: dict[str, Any] = field(default_factory=dict)
    start_node: str | None = None
    mounts: tuple[Mount, ...] = ()  # in addition to those of the definition
    bytes_max: int = limits.DOCUMENT_BYTES_MAX
    is_stored: bool = False  # it was accepted before, so its known mistakes stay warnings
    names_secrets: bool = False  # its parameters are the owner's, so they may name stored secrets
    keeps_parameters: bool = False  # they will be stored, so they must name secrets instead of having them
    is_untrusted: bool = False  # its run is that of a stranger
    hold_s: int = 0  # for how long a step that fails is held
    is_of_runner: bool = False  # see `of_runner`
    commit: Commit | None = None  # its file `commit.git.file` is planned; a submitter has only event `local`
    from_payload: tuple[str, ...] = ()  # the parameters that the sender of a webhook chooses, or who starts a file
    scheduled: ScheduledTime | None = None  # its logical date, if not the present; see `make_plan`
    only: tuple[str, ...] = ()  # see `with_only`
    is_fresh: bool = False  # its tasks reuse no result

    def of_runner(self) -> Submission:
        """The same, sent by a runner. PistageError `forbidden`, here or when it is planned, if it needs an editor."""
        if self.action is None or self.mounts:
            raise needs_editor("a mount" if self.mounts else "a definition")
        if self.only:
            raise needs_editor("running only some tasks")
        if self.hold_s:
            raise hold_needs_editor()
        return replace(self, is_of_runner=True, names_secrets=False)

    @property
    def is_for_one_run(self) -> bool:
        """Whether it asks for something that the runs of a trigger would not have."""
        return self.is_untrusted or bool(self.hold_s or self.only or self.is_fresh)

    @property
    def has_text_of_stranger(self) -> bool:
        """Whether a stranger may have written its definition, which then finds only actions that are open."""
        return (self.is_untrusted and self.action is None) or (self.commit is not None and self.commit.git.is_untrusted)

    @property
    def size(self) -> int:
        """How much text may have to be read for it, beside that of actions."""
        return len(self.text) if self.commit is None else sum(map(len, self.commit.files.values()))

    @property
    def is_of_working_tree(self) -> bool:
        return self.commit is not None and self.commit.git.event is GitEvent.LOCAL

    @property
    def is_direct(self) -> bool:
        """Whether a user submitted the file or action. Otherwise it comes from a trigger or a repository."""
        return not self.is_stored and (self.commit is None or self.is_of_working_tree)

    @property
    def has_stored_text(self) -> bool:
        """Whether the text was stored earlier, so that its mistakes are not the sender's."""
        return self.is_stored or self.action is not None


def parse_submission(body: bytes, content_type: str) -> Submission:
    """The submission in a body: a JSON object with `action` or `definition`, else a definition, still unchecked."""
    text = document_in(body)
    if content_type == "application/json" or text.lstrip()[:1] == "{":
        try:
            loaded = loads(text)
        except UnreadableError as error:
            if re.match(_REQUEST_START, text):
                raise unreadable(error, _REQUEST) from None
            loaded = None  # the reader of definitions reports where and why
        if isinstance(loaded, dict) and ("action" in loaded or "definition" in loaded):
            return _submission_from(loaded)
    if not text.strip():
        raise PistageError(Code.INVALID, "the body is empty", hint="send a pipeline in YAML or JSON")
    return Submission(text=text)


def document_in(body: bytes) -> str:
    """The text of the definition in a body. PistageError `invalid` with a finding if it is no text."""
    try:
        return decode_text(body)
    except NoTextError:
        document_name(body)
        raise


def _submission_from(loaded: dict[str, Any]) -> Submission:
    try:
        sent = SubmissionBody.model_validate(loaded)
    except InvalidValueError as error:
        raise PistageError(Code.INVALID, problem_of(error), hint=f"send {_REQUEST}") from None
    sent.refuse_unless_one()
    mounts = tuple(
        Mount(kind="bind", source=one.source, target=one.target, is_read_only=one.read_only) for one in sent.mounts
    )
    return Submission(
        sent.definition or "",
        sent.action,
        sent.parameters,
        sent.start_node,
        mounts,
        names_secrets=True,
        is_untrusted=sent.untrusted,
        hold_s=sent.hold_s,
        only=sent.only,
        is_fresh=sent.fresh,
        commit=None if sent.working_tree is None else _commit_of(sent.working_tree, sent.definition),
    )


def _commit_of(tree: WorkingTreeBody, definition: str | None) -> Commit:
    if definition is None or not tree.file.startswith(f"{DIRECTORY}/"):
        raise PistageError(Code.INVALID, f"a working_tree goes with a definition, whose file is in {DIRECTORY}/")
    files = {path: text.encode() for path, text in {**tree.files, tree.file: definition}.items()}
    refuse_unless_few({path: len(content) for path, content in files.items()})
    return Commit(git=GitFacts(repository="", event=GitEvent.LOCAL, **tree.model_dump(exclude={"files"})), files=files)


#: Given a project, a plan and the `paths` of its tasks, returns the plan in which those with stale patterns fail.
CheckPaths = Callable[[str, Plan, Mapping[str, tuple[str, ...]]], Awaitable[Plan]]


class Planner:
    """Makes plans from submissions and registered actions, on threads."""

    def __init__(
        self,
        state_path: Callable[[], Path],
        languages: Mapping[str, Language] = DEFAULTS,
        default_image: str = "",
        *,
        may_share: Callable[[], bool] = lambda: True,  # False while a master is too old for plans with shared parts
        given: SecretKeeper | None = None,  # keeps the secret values of runs
        knows_approvals: Callable[[], bool] = lambda: True,  # False while a master would ignore them
        knows_fingerprints: Callable[[], bool] = lambda: True,  # the same
        knows_captions: Callable[[], bool] = lambda: True,  # the same
        takes_working_trees: bool = False,  # its cluster is that of one person's machine
        knows_warnings: Callable[[], bool] = lambda: True,  # False while a master would ignore them
        is_strict: Callable[[str], bool] = lambda _: False,  # of a project
    ) -> None:
        self._is_strict, self._knows_warnings = is_strict, knows_warnings
        self._takes_working_trees, self._knows_captions = takes_working_trees, knows_captions
        self._given, self._knows_approvals, self._knows_fingerprints = given, knows_approvals, knows_fingerprints
        self._languages, self._default_image, self._may_share = languages, default_image, may_share
        self._state_path = state_path  # changes when a snapshot is installed
        self._waiting: deque[_Job] = deque()
        self._running = 0
        self._trees: Recent[YamlText] = Recent(limits.RECENT_PLANS_BYTES_MAX)
        self._check_paths: CheckPaths | None = None

    def check_paths_with(self, check: CheckPaths) -> None:
        """Set the check for stale patterns. It needs the repositories' mirrors, which are set up after the planner."""
        self._check_paths = check

    async def plan(self, submission: Submission, project: str) -> tuple[Planned, str]:
        """The plan, and the text that it was made from. PistageError `invalid` with every finding."""
        if submission.is_of_working_tree and not self._takes_working_trees:
            message = "this cluster takes no working_tree: it runs only commits that it has fetched itself"
            raise PistageError(Code.FORBIDDEN, message, hint="`pistage run` in the tree runs it on that machine")

        make, is_stranger = (
            partial(self._make_plan, submission, self._is_strict(project)),
            submission.has_text_of_stranger,
        )
        return await self._with_actions(project, make, size=submission.size, is_for_stranger=is_stranger)

    def _make_plan(self, submission: Submission, is_strict: bool, actions: Actions) -> tuple[Planned, str]:
        text = _text_of(submission, actions)
        if submission.is_of_runner:
            text = _text_for_runner(submission.action, actions, [submission.parameters], [submission.start_node])
        planned = make_plan(
            _document_of(submission, text),
            commit=submission.commit,
            foreign=submission.parameters if submission.is_of_runner else submission.from_payload,
            has_fingerprints=self._knows_fingerprints(),
            has_caption=self._knows_captions(),
            parse=self._tree_of,
            actions=actions,
            parameters=submission.parameters,
            start_node=submission.start_node,
            languages=self._languages,
            default_image=self._default_image,
            may_share=self._may_share(),
            knows_approvals=self._knows_approvals(),
            bytes_max=submission.bytes_max,
            is_stored=submission.has_stored_text,
            is_unattended=submission.is_stored,
            names_secrets=submission.names_secrets,
            keeps_parameters=submission.keeps_parameters,
            scheduled=submission.scheduled,
            now_ms=now_ms(),
            rejects_unknown_keys=is_strict,
            secret_suffix=None if self._given is None else self._given.name,
        )
        if not self._knows_fingerprints() and any(task.deploys for task in planned.plan.tasks):  # of one version
            raise PistageError(Code.INVALID, "not every master knows `deploys` yet", hint="upgrade the others first")
        plan = with_hold(with_mounts(with_only(planned.plan, submission.only), submission.mounts), submission.hold_s)
        plan = with_fresh_results(plan) if submission.is_fresh else plan
        if submission.mounts and (own := actions(plan.name)) is not None and own.text == text:
            plan = without_caches(plan)  # what is mounted must not get into the caches of the registered action
        if submission.is_stored and not self._knows_captions():  # else its trigger would wait until the upgrade ends
            plan = replace(plan, notify=without_events(plan.notify))
        return replace(planned, plan=self._for_masters(plan, keeps_date=bool(submission.scheduled))), text

    def _for_masters(self, plan: Plan, *, keeps_date: bool = False) -> Plan:
        """Logical dates and reuse came with the version of fingerprints."""
        return plan if self._knows_fingerprints() else without_reuse(plan if keeps_date else without_date(plan))

    def _tree_of(self, text: str) -> YamlText:
        """A tree follows from its text alone, so nothing can make it stale. Planning never changes one."""
        if (tree := self._trees.get(text)) is None:
            self._trees.keep(text, tree := read_tree(text), len(text))
        return tree

    async def plan_run(self, submission: Submission, project: str, owner: str) -> tuple[Planned, str]:
        """The same for a run that the leader is about to make: the masters keep its secret values."""
        planned, text = await self.plan(submission, project)
        await self._keep(planned.secrets, project, owner)
        is_backfill = submission.scheduled is not None and submission.scheduled.is_backfill
        if planned.paths and self._check_paths is not None and not is_backfill:
            planned = replace(planned, plan=await self._check_paths(project, planned.plan, planned.paths))
        if self._takes_working_trees and submission.is_direct and self._knows_warnings():
            planned = replace(planned, plan=replace(planned.plan, must_run_steps=True))
        return self._with_warnings(planned), text

    def _with_warnings(self, planned: Planned) -> Planned:
        return with_warnings(planned) if planned.findings and self._knows_warnings() else planned

    async def plan_unattended(
        self, submission: Submission, project: str, owner: str = _UNATTENDED
    ) -> tuple[Planned, str] | PistageError:
        """Plan something stored, for a trigger. Returns the error if there is no plan, even for a bug in Pistage.

        An exception would stop the leader, and then each of its successors. Raises only PistageError `unavailable`, if
        a later try may succeed.
        """
        try:
            return await self.plan_run(replace(submission, is_stored=True), project, owner)
        except PistageError as refusal:
            if refusal.code is Code.UNAVAILABLE:  # its secret values could not be kept now
                raise
            return refusal
        except sqlite3.Error as error:
            raise PistageError(Code.UNAVAILABLE, f"the actions cannot be read now: {error}") from None
        except Exception as bug:
            log.exception("no plan can be made")
            return PistageError(Code.INTERNAL, f"its plan cannot be made: {type(bug).__name__}")

    async def _keep(self, values: Mapping[str, str], project: str, owner: str) -> None:
        if self._given is not None:
            await self._given.keep(project, values, owner)

    async def plan_batch(
        self, body: bytes, project: str, owner: str = _UNATTENDED, *, is_of_runner: bool = False
    ) -> Batch:
        """The plans of a batch. PistageError names the first wrong run, or the limit."""

        batch = await self._with_actions(project, lambda _: parse_batch(body), size=len(body))
        if is_of_runner and batch.action is None:
            raise needs_editor("a definition")
        if self._given is not None:
            batch = replace(batch, text=await self._given.take_passwords(batch.text, project, owner))
        is_strict = self._is_strict(project)

        def work(actions: Actions) -> Batch:
            text = _text_of(Submission(batch.text, batch.action), actions)
            if is_of_runner:
                given, start_nodes = [run.parameters for run in batch.runs], [run.start_node for run in batch.runs]
                text = _text_for_runner(batch.action, actions, given, start_nodes)
            plan = partial(
                make_plan,
                text,
                actions=actions,
                languages=self._languages,
                default_image=self._default_image,
                is_stored=batch.action is not None,
                rejects_unknown_keys=is_strict,
                parse=self._tree_of,
                may_share=self._may_share(),
                has_caption=self._knows_captions(),
                now_ms=now_ms(),
                names_secrets=not is_of_runner,
                foreign={name for run in batch.runs for name in run.parameters} if is_of_runner else (),
                knows_approvals=self._knows_approvals(),
                secret_suffix=None if self._given is None else self._given.name,
            )
            return plan_batch(text, batch.runs, lambda **given: self._with_warnings(plan(**given)))

        made = await self._with_actions(project, work, size=limits.REQUEST_BODY_BYTES_MAX)
        await self._keep(made.secrets, project, owner)
        return replace(made, plans=tuple(map(self._for_masters, made.plans)))

    async def lint(self, submission: Submission, project: str) -> Lint:
        """The findings about a definition, as far as they do not depend on the values of its parameters."""
        is_strict = self._is_strict(project)

        def work(actions: Actions) -> Lint:
            return lint(
                _document_of(submission, _text_of(submission, actions)),
                commit=submission.commit,
                actions=actions,
                languages=self._languages,
                is_stored=submission.has_stored_text,
                rejects_unknown_keys=is_strict,
                given=submission.parameters,
                foreign=submission.from_payload,
                knows_approvals=self._knows_approvals(),
            )

        return await self._with_actions(project, work, size=submission.size)

    async def find_action(self, name: str, project: str) -> ActionText:
        """The newest version of a registered action, else the predefined one. PistageError `not_found`."""
        return await self._with_actions(project, lambda actions: _action_named(name, actions))

    async def inputs_schema(self, name: str, project: str) -> dict[str, object]:
        """The JSON Schema of an action's inputs. PistageError `not_found`."""
        return await self._with_actions(project, lambda actions: inputs_schema(_action_named(name, actions).text))

    async def form_schema(self, submission: Submission, project: str) -> dict[str, object]:
        """The JSON Schema of the parameters that a submission may be given. PistageError if its definition has none."""
        return await self._with_actions(
            project, lambda actions: form_schema(_text_of(submission, actions)), size=len(submission.text)
        )

    async def _with_actions(
        self, project: str, work: Callable[[Actions], T], *, size: int = 0, is_for_stranger: bool = False
    ) -> T:
        answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.append(_Job(project, work, answer, size <= _SMALL_BYTES, is_for_stranger))
        self._begin()
        return await answer

    def _begin(self) -> None:
        """Start threads for waiting jobs. Small ones share a thread hop, and then often a write of the Raft log."""
        while self._waiting and self._running < _THREADS:
            jobs = [self._waiting.popleft()]
            while jobs[0].is_small and self._waiting and self._waiting[0].is_small and len(jobs) < _JOBS_PER_THREAD_MAX:
                jobs.append(self._waiting.popleft())
            self._running += 1
            working = asyncio.get_running_loop().run_in_executor(None, self._run_jobs, jobs)
            working.add_done_callback(partial(self._done, jobs))

    def _run_jobs(self, jobs: Sequence[_Job]) -> list[_Result]:
        """The results of the first jobs, at least one, until the time slice ends. Never raises."""
        until, results = time.monotonic() + _SLICE_S, []
        with ExitStack() as stack:

            @cache
            def opened() -> sqlite3.Connection:  # most documents name no action
                return stack.enter_context(closing(connect_reader(self._state_path())))

            for job in jobs:
                results.append(job.result(opened))
                if time.monotonic() > until:
                    break
        return results

    def _done(self, jobs: Sequence[_Job], working: asyncio.Future[list[_Result]]) -> None:
        self._running -= 1
        results = working.result()
        for job, result in zip(jobs, results, strict=False):
            job.settle(result)
        self._waiting.extendleft(reversed(jobs[len(results) :]))
        self._begin()


class _Result(Frozen, kw_only=False):
    value: Any
    error: Exception | None = None


class _Job(Frozen, kw_only=False):
    project: str
    work: Callable[[Actions], Any]
    answer: asyncio.Future[Any]
    is_small: bool
    is_for_stranger: bool

    def result(self, opened: Callable[[], sqlite3.Connection]) -> _Result:
        if self.answer.done():  # the client hung up
            return _Result(None)
        try:
            catalogue = _open_catalogue if self.is_for_stranger else _catalogue
            return _Result(self.work(catalogue(opened, self.project)))
        except Exception as error:
            return _Result(None, error)

    def settle(self, result: _Result) -> None:
        if self.answer.done():
            return
        if result.error is not None:
            self.answer.set_exception(result.error)
        else:
            self.answer.set_result(result.value)


def _catalogue(opened: Callable[[], sqlite3.Connection], project: str) -> Actions:
    def names() -> Iterator[str]:
        yield from predefined_actions()
        yield from action_queries.names(opened(), project, _NAMES_MAX)

    return Catalogue(lambda name: action_queries.newest(opened(), project, name) or predefined_action(name), names)


def _open_catalogue(opened: Callable[[], sqlite3.Connection], project: str) -> Actions:
    """To a stranger, an action that is not open does not exist."""
    whole, names = _catalogue(opened, project), cache(lambda: action_queries.open_names(opened(), project))
    return Catalogue(
        lambda name: whole(name) if name in names() else predefined_action(name),
        lambda: [*predefined_actions(), *names()[:_NAMES_MAX]],
        advice="an untrusted run finds only actions of `pistage action put FILE --untrusted`",
    )


def predefined_action(name: str) -> ActionText | None:
    """The predefined action of that name, None if there is none."""
    text = predefined_actions().get(name)
    if text is None:
        return None
    sha256 = hashlib.sha256(text.encode()).hexdigest()
    return ActionText(name=name, text=text, version=0, sha256=sha256, is_predefined=True)


def _action_named(name: str, actions: Actions) -> ActionText:
    if (found := actions(with_plain_spaces(name))) is None:
        near = meant_action(actions, name)
        hint = f"did you mean {near!r}?" if near else "pistage action ls lists them"
        raise PistageError(Code.NOT_FOUND, f"no action {name!r}", hint=hint)
    return found


def _text_of(submission: Submission, actions: Actions) -> str:
    return submission.text if submission.action is None else _action_named(submission.action, actions).text


def _document_of(submission: Submission, text: str) -> str | bytes:
    return text if submission.commit is None else submission.commit.files[submission.commit.git.file]


def _text_for_runner(
    name: str | None, actions: Actions, parameters: Sequence[Mapping[str, Any]], start_nodes: Sequence[str | None]
) -> str:
    action = _action_named(name or "", actions)
    refuse_unless_for_runner(action, parameters, start_nodes)
    return action.text


def finding_view(finding: Finding) -> FindingAnswer:
    """A finding in JSON."""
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
