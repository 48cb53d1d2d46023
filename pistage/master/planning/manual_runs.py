"""Manual runs of a repository: selects the pipeline file in a commit, and validates the inputs that the user gives."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

from pistage.core.commands import versions
from pistage.core.definition import declared_inputs, name_and_notify
from pistage.core.definition.repository.files import name_by_file, run_name
from pistage.core.definition.source.event_matching import has_schedule, reason_for_no_run
from pistage.core.definition.templates.secret_values import FROM_SECRET
from pistage.core.plans.git import GitEvent
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.ref_rules import ref_text
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import submission_of
from pistage.master.planning.planner import Submission
from pistage.master.state.queries import actor_queries
from pistage.value import replace


def manual_submission(commit: Commit, pipeline: str, given: Mapping[str, Any]) -> Submission:
    """Build the request to plan a manual run of one pipeline file in a commit.

    `pipeline` selects the file by its path, its `name` key, or its file name without the extension. `given` holds the
    user's inputs. This parses files, so call it in a thread.
    """
    git = replace(commit.git, file=_file_named(commit, pipeline))
    commit = replace(commit, git=git)
    reason = reason_for_no_run(commit)
    if reason:
        hint = "add on: {manual: true} to the file, and push it"
        if has_schedule(commit.files[git.file]):
            schedule_name = run_name(git, name_by_file(git.file) or "")
            hint += f"; or run its schedule: pistage schedule run {shlex.quote(schedule_name)}"
        raise PistageError(Code.CONFLICT, f"{git.file} at {_place_of(commit)} cannot be started: {reason}", hint=hint)
    return with_inputs(replace(submission_of(commit), is_untrusted=git.is_untrusted), given)


def with_inputs(submission: Submission, given: Mapping[str, Any]) -> Submission:
    """Add user-supplied inputs to the submission of a commit's pipeline file.

    The user may lack push access, so only declared inputs are accepted, and their values are treated as plain data.
    """
    inputs = declared_inputs(submission.text) if given else None
    declared = () if inputs is None else inputs.entries
    for name, value in given.items():
        if name not in declared:
            hint = f"its inputs: {', '.join(declared)}" if declared else "declare it under 'inputs' in the file"
            raise PistageError(Code.INVALID, f"the pipeline has no input {name[:100]!r}", hint=hint)
        items = value if isinstance(value, list) else [value]
        if any(isinstance(item, Mapping) for item in items):  # a mapping could refer to a stored secret
            hint = f"give the value itself: only the file may name a stored secret with {FROM_SECRET}"
            raise PistageError(Code.INVALID, f"the input {name!r} cannot be a mapping", hint=hint)
    # `from_payload` names the parameters that the planner must treat as plain data.
    return replace(submission, parameters={**submission.parameters, **given}, from_payload=tuple(given))


async def with_actor(replica: Replica, submission: Submission, project: str, user: str) -> Submission:
    """Make `user`, who starts a run of a repository's commit, the run's actor instead of the commit's pusher."""
    commit = submission.commit
    if commit is None or submission.is_of_working_tree:
        return submission
    if commit.git.event is GitEvent.SCHEDULE and replica.command_version < versions.ENVIRONMENT_RULES_SINCE:
        return submission  # older masters would record the actor as the pusher of the run's deployments
    async with replica.reader.snapshot() as snapshot:
        sender = await actor_queries.login_of(snapshot, project, commit.git.repository, user)
    return replace(submission, commit=replace(commit, git=replace(commit.git, sender=sender)))


def pipeline_names(commit: Commit) -> dict[str, str]:
    """Return the name of each pipeline in a commit, without the repository prefix, by file path."""
    names = {}
    for file in commit.pipelines:
        written_name, _ = name_and_notify(commit.files[file])
        names[file] = written_name or name_by_file(file) or file
    return names


def _file_named(commit: Commit, pipeline: str) -> str:
    if pipeline in commit.pipelines:
        return pipeline
    names = pipeline_names(commit)
    found = [file for file, name in names.items() if name == pipeline]
    if not found:
        found = [file for file in names if name_by_file(file) == pipeline]
    if len(found) > 1:
        hint = f"name its file instead: {' or '.join(found)}"
        raise PistageError(Code.CONFLICT, f"{len(found)} pipelines are called {pipeline!r}", hint=hint)
    if not found:
        message = f"{commit.git.repository} has no pipeline {pipeline[:200]!r} at {_place_of(commit)}"
        raise PistageError(Code.NOT_FOUND, message, hint=f"it has {', '.join(names.values()) or 'none'}")
    return found[0]


def _place_of(commit: Commit) -> str:
    return f"{ref_text(commit.git.ref)} ({commit.git.commit[:7]})"
