"""Plans the pipeline files of a Git commit. No client is waiting for errors, so an invalid file yields a failed run."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from pistage import wire
from pistage.core import limits
from pistage.core.commands import FileRun, FileSchedule, FollowSchedules, NoteRepository, versions
from pistage.core.definition import Finding, Lint, name_and_notify
from pistage.core.definition.document.misplaced_work import MISPLACED_EVENT
from pistage.core.definition.repository.events import skip_ci_marker
from pistage.core.definition.repository.files import name_by_file, run_name
from pistage.core.definition.source.event_matching import (
    has_schedule,
    has_trigger,
    may_have_lost_events,
    reason_for_no_run,
)
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import Plan
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.repositories.commits import Commit, StoredCommit
from pistage.core.repositories.statuses import context_of
from pistage.core.values.parameters import to_stored
from pistage.core.values.text import NoTextError, decode_text
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.planner import Planner, Submission
from pistage.master.planning.stored_warnings import errors_in
from pistage.master.state.queries import schedule_queries, statistics_queries, upgrade_queries
from pistage.value import replace

log = logging.getLogger(__name__)

#: Updates the stored state of the repository with this id, as far as its Git server is reachable.
Refresh = Callable[[str], Awaitable[None]]

_NAMELESS: Final = "file"  # fallback for a file whose own name cannot be displayed
# For schedule names; leaves space for a number if the name is taken.
_NAME_CHARS_MAX: Final = limits.NAME_CHARS_MAX - 10


async def plan_file(
    planner: Planner, commit: Commit, project: str, scheduled: ScheduledTime | None = None
) -> FileRun | str:
    """Plan the run that a Git event, such as a push, starts from the pipeline file `commit.git.file`.

    If the event starts no run, the reason is returned as a string. Only the event in `commit.git` is considered: a push
    does not match `on.pull_request`, even if the pushed branch has a pull request. `scheduled` is the logical date, if
    that is not the current time.

    An invalid file yields a run that fails. The only PistageError raised is `unavailable`.
    """
    reason = await asyncio.to_thread(reason_for_no_run, commit)
    submission = replace(submission_of(commit), scheduled=scheduled)
    if reason is None:  # the event starts a run
        other = _file_with_same_status(commit)
        if other:
            refusal = f"{commit.git.file}: {other} has the same status name, which could hide a failure; rename one"
            plan = await _refused_plan(commit.git, submission.text, refusal)
        else:
            plan = await plan_of(planner, submission, project)
    else:  # the event starts no run, except a failed run to report errors in the file's triggers
        errors = await _errors_of_triggers(planner, commit, project)
        if not errors:
            return reason
        plan = await _refused_plan(commit.git, submission.text, _refusal_of(errors, commit.git.file))
        plan = planner.with_errors(plan, errors)
    return FileRun(run_id=wire.new_id(), plan=plan, source=submission.text)


async def lint_file(planner: Planner, commit: Commit, project: str) -> Lint:
    """Lint the pipeline file `commit.git.file`, whether or not the commit's event would trigger it.

    Use `Finding.in_file` to get the location of each diagnostic.
    """
    return await planner.lint(submission_of(commit), project)


async def follow_default_branch(
    replica: Replica, planner: Planner, repository: StoredRepository, commit: Commit | None
) -> None:
    """Update a repository's list of pipelines and its schedules from the latest commit of its default branch.

    Scheduled runs use that commit. If a pipeline file has errors, its previous schedules are retained, and their runs
    fail unless the file is among the `exempt_files` of the stored commit. The call is idempotent.
    """
    await _note_pipelines(replica, repository.id, commit)
    async with replica.reader.single() as snapshot:
        scheduled_files = await schedule_queries.files_with_schedules(snapshot, repository.id)
        exempt_files = await upgrade_queries.still_exempt(snapshot, repository.project, repository.id, commit)
    command = FollowSchedules(since=wire.now_ms(), repository_id=repository.id, commit=None)
    if commit is not None:
        git = replace(commit.git, event=GitEvent.SCHEDULE, pull_request=None, sender="", file="")
        scheduled_commit = replace(commit, git=git)  # the commit as scheduled runs see it
        lints = await _lint_scheduled_files(planner, scheduled_commit, repository.project, scheduled_files)
        schedules = [one for file, lint in lints.items() for one in _schedules_in(repository.name, file, lint)]
        broken = [file for file, lint in lints.items() if lint is None or not lint.is_ok]
        stored_commit = StoredCommit.of(scheduled_commit)
        if replica.command_version >= versions.FAILURE_RULES_SINCE:
            stored_commit = replace(stored_commit, exempt_files=exempt_files)
        command = replace(command, commit=stored_commit, schedules=tuple(schedules), broken=tuple(broken))
    if scheduled_files or command.schedules:
        await replica.propose(command)


async def refusal_of_schedule(replica: Replica, schedule_id: str, refresh: Refresh | None) -> str:
    """Poll a schedule's repository, then return the reason why the schedule must not run, or "" if it may.

    It must not run if the Git server denies access or reports the repository as moved or unknown. A mere outage does
    not prevent the run, which then uses the latest known commit.
    """
    async with replica.reader.single() as snapshot:
        repository = await schedule_queries.repository_of(snapshot, schedule_id)
    if repository is not None and refresh is not None:
        await refresh(repository["id"])
        async with replica.reader.single() as snapshot:  # read the result of the poll
            repository = await schedule_queries.repository_of(snapshot, schedule_id)
    if repository is None or not repository["is_lost"]:
        return ""
    return f"the newest commit of {repository['name']} is not known: {repository['problem']}"[: limits.REASON_CHARS_MAX]


def scheduled_submission(commit: Commit, parameters: dict[str, Any]) -> Submission:
    """Return the planner's input for a schedule that is defined in a commit's pipeline file.

    `parameters` are the values from the schedule's `with` key. The file's owner wrote them, so they may name stored
    secrets (`names_secrets`). With `is_stored`, mistakes that were tolerated when it was stored remain warnings.
    """
    return replace(submission_of(commit), parameters=parameters, is_stored=True, names_secrets=True)


def submission_of(commit: Commit) -> Submission:
    """Build the request to plan a run from one pipeline file of a commit, `commit.git.file`.

    The request's `text` is the file content that is shown to users. It is empty if the file is binary or too large.
    """
    content = commit.files[commit.git.file]
    text = ""
    if len(content) <= limits.DOCUMENT_BYTES_MAX:
        with suppress(NoTextError):
            text = decode_text(content)
    return Submission(text=text, commit=commit)


async def plan_of(planner: Planner, submission: Submission, project: str) -> Plan:
    """Plan a commit's pipeline file. If it is invalid, return a plan that carries the rejection reason.

    Raises only PistageError `unavailable`.
    """
    assert submission.commit is not None, "a submission without a commit was taken for a file"
    made = await planner.plan_unattended(submission, project)  # returns an error instead of raising it
    if not isinstance(made, PistageError):
        planned, _ = made
        return planned.plan
    git = submission.commit.git
    errors = errors_in(made)
    plan = await _refused_plan(git, submission.text, _refusal_of(errors, git.file) if errors else f"{git.file}: {made}")
    # The error may quote a called file of a private repository. The commit status must then not show the reason.
    has_private_files = "has_private_files" in made.details
    return replace(planner.with_errors(plan, errors), has_private_files=has_private_files)


async def _lint_scheduled_files(
    planner: Planner, commit: Commit, project: str, scheduled_before: Container[str]
) -> dict[str, Lint | None]:
    """Lint each pipeline file that has a schedule in `commit`, or had one before. Return the results by path."""
    lints: dict[str, Lint | None] = {}
    for file in commit.pipelines:
        if file in scheduled_before or await asyncio.to_thread(has_schedule, commit.files[file]):
            of_file = replace(commit, git=replace(commit.git, file=file))
            lints[file] = await _lint_or_none(planner, of_file, project)
    return lints


async def _note_pipelines(replica: Replica, repository_id: str, commit: Commit | None) -> None:
    if replica.command_version < versions.PIPELINE_NAMES_SINCE:
        return
    names = () if commit is None else await asyncio.to_thread(_names_of_runs, commit)
    async with replica.reader.single() as snapshot:
        known = await statistics_queries.pipelines_of_repository(snapshot, repository_id)
    if names != known:
        await replica.propose(NoteRepository(repository_id=repository_id, pipelines=names))


def _names_of_runs(commit: Commit) -> tuple[str, ...]:
    """Return the sorted names of a commit's pipelines, without the files that can only be called."""
    names = set()
    for file in commit.pipelines:
        if has_trigger(commit.files[file]):
            written_name, _ = name_and_notify(commit.files[file])
            names.add(_run_name_of(replace(commit.git, file=file), written_name))
    return tuple(sorted(names))


def _run_name_of(git: GitFacts, written_name: str | None) -> str:
    return run_name(git, written_name or name_by_file(git.file) or _NAMELESS)


async def _refused_plan(git: GitFacts, text: str, refusal: str) -> Plan:
    """Return a plan without tasks, whose run fails with `refusal` and still sends the file's notifications."""
    written_name, notify = await asyncio.to_thread(name_and_notify, text)
    plan = Plan(name=_run_name_of(git, written_name), dialect="pistages", tasks=(), notify=notify, git=git)
    return plan.refused(refusal[: limits.REASON_CHARS_MAX])


def _file_with_same_status(commit: Commit) -> str | None:
    """Return another pipeline file of the commit that has the same commit status name as this one, or None.

    Names are compared case-insensitively, because some Git providers do so.
    """
    others = (file for file in commit.pipelines if file != commit.git.file)
    own = context_of(commit.git).casefold()
    return next((file for file in others if context_of(replace(commit.git, file=file)).casefold() == own), None)


async def _errors_of_triggers(planner: Planner, commit: Commit, project: str) -> Sequence[Finding]:
    """Return the errors in a pipeline file's triggers, such as a misplaced event or an invalid schedule.

    Such errors can prevent the file from ever starting a run, so no failed run would otherwise report them.
    """
    if not skip_ci_marker(commit.git) and await asyncio.to_thread(may_have_lost_events, commit.files[commit.git.file]):
        found = await _lint_or_none(planner, commit, project)
        if found is not None and any(one.code == MISPLACED_EVENT for one in found.errors):
            return found.errors
    return await _errors_of_schedules(planner, commit, project)


async def _errors_of_schedules(planner: Planner, commit: Commit, project: str) -> Sequence[Finding]:
    """Return the errors in a pipeline file that has a `schedule` and was just pushed to the default branch.

    They must be reported on the push, because the broken schedule might never start a run that would show them.
    """
    git = commit.git
    if git.event is not GitEvent.PUSH or git.branch != git.default_branch or skip_ci_marker(git):
        return ()
    if not await asyncio.to_thread(has_schedule, commit.files[git.file]):
        return ()
    found = await _lint_or_none(planner, commit, project)
    return () if found is None else found.errors


async def _lint_or_none(planner: Planner, commit: Commit, project: str) -> Lint | None:
    """Lint a commit's pipeline file. Return None on an internal error, which must not stop polling the repository.

    The key `todo` marks work that `pistage import` has left to the user. Its findings are left out, because they do not
    keep the file from running.
    """
    try:
        found = await lint_file(planner, commit, project)
        return replace(found, findings=tuple(one for one in found.findings if one.code != "todo"))
    except sqlite3.Error as error:
        raise PistageError(Code.UNAVAILABLE, f"the actions cannot be read now: {error}") from None
    except Exception:
        log.exception("repository=%s a file cannot be checked", commit.git.repository)
        return None


def _schedules_in(repository: str, file: str, found: Lint | None) -> Iterator[FileSchedule]:
    """Yield the cron schedules that a repository's pipeline file defines.

    `found` is the result of linting the file. Schedule names are based on the file name, so that two files with the
    same `name` key do not collide.
    """
    if found is None:
        return
    for name, schedule in found.schedules.items():
        # A schedule that has the pipeline's own name gets the key "", so its full name is just REPOSITORY/FILE.
        key = "" if name == found.name else name
        parts = (repository, name_by_file(file) or _NAMELESS, key)
        whole = "/".join(part for part in parts if part)
        # Set the fields `parameters` and `written`, which together keep the exact spelling of a number such as 3.10.
        stored = replace(schedule, **to_stored(schedule.parameters, is_exact=True))
        yield FileSchedule(id=wire.new_id(), name=whole[:_NAME_CHARS_MAX].rstrip(), file=file, key=key, schedule=stored)


def _refusal_of(errors: Sequence[Finding], file: str) -> str:
    return errors[0].in_file(file) + (f" (and {len(errors) - 1} more)" if len(errors) > 1 else "")
