"""Plans the files of a commit. Nobody waits for an error, so a broken file becomes a run that has failed."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

from pistage import wire
from pistage.core import limits
from pistage.core.commands import FileRun
from pistage.core.definition import Finding, Lint, name_and_notify
from pistage.core.definition.repository.files import name_by_file, run_name
from pistage.core.definition.source.starts import reason_for_no_run
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.core.values.text import NoTextError, decode_text
from pistage.errors import PistageError
from pistage.master.planning.planner import Planner, Submission


async def plan_file(planner: Planner, commit: Commit, project: str) -> FileRun | str:
    """The run that an event makes of `commit.git.file`, or why it makes none. Raises only PistageError `unavailable`.

    Only the event in `commit.git` is asked for: a push does not fit `on.pull_request`, even if it has a pull request.
    """
    reason = await asyncio.to_thread(reason_for_no_run, commit)
    if reason is not None:
        return reason
    submission = submission_of(commit)
    return FileRun(run_id=wire.new_id(), plan=await plan_of(planner, submission, project), source=submission.text)


async def lint_file(planner: Planner, commit: Commit, project: str) -> Lint:
    """The findings about `commit.git.file` for any event. `Finding.in_file` names the place of each."""
    return await planner.lint(submission_of(commit), project)


def submission_of(commit: Commit) -> Submission:
    """The submission of `commit.git.file`. Its `text`, which people are shown, is empty if the file is no text."""
    content, text = commit.files[commit.git.file], ""
    if len(content) <= limits.DOCUMENT_BYTES_MAX:
        with suppress(NoTextError):
            text = decode_text(content)
    return Submission(text=text, commit=commit)


async def plan_of(planner: Planner, submission: Submission, project: str) -> Plan:
    """The plan of a commit's file, or one with a refusal. Raises only PistageError `unavailable`."""
    assert submission.commit is not None, "a submission without a commit was taken for a file"
    made = await planner.plan_unattended(submission, project)
    if not isinstance(made, PistageError):
        return made[0].plan
    git = submission.commit.git
    own, notify = await asyncio.to_thread(name_and_notify, submission.text)
    plan = Plan(name=run_name(git, own or name_by_file(git.file) or "file"), dialect="pistages", tasks=(), git=git)
    return replace(plan, notify=notify).refused(_refusal_of(made, git.file)[: limits.REASON_CHARS_MAX])


def _refusal_of(error: PistageError, file: str) -> str:
    found = error.details.get("findings")
    errors = [Finding(**one) for one in found if one["severity"] == "error"] if isinstance(found, list) else []
    if not errors:
        return f"{file}: {error}"
    more = f" (and {len(errors) - 1} more)" if errors[1:] else ""
    return errors[0].in_file(file) + more
