"""The API route that lists a repository's pipelines at a ref, and the resolution of refs for manual runs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial

from aiohttp import web

from pistage.api_types.repository_states import RepositoryPipeline, RepositoryPipelines
from pistage.api_types.requests.runs import RefBody
from pistage.core.commands import versions
from pistage.core.definition import form_schema
from pistage.core.definition.repository.files import run_name
from pistage.core.definition.source.event_matching import reason_for_no_run
from pistage.core.definition.source.registry_passwords import with_masked_passwords
from pistage.core.plans.git import BRANCHES, TAGS
from pistage.core.repositories.commits import Commit
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.views.git import git_context_view
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import submission_of
from pistage.master.planning.manual_runs import pipeline_names
from pistage.master.repositories.manual_commits import read_manual_commit
from pistage.master.repositories.watcher import Watcher
from pistage.master.state.queries.repositories import repository_queries
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.validation import InvalidValueError
from pistage.value import replace


class RepositoryPipelineHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/repositories/{name}/pipelines, which lists the pipeline files of a commit."""

    watcher: Watcher

    @Route(
        "GET",
        "/api/v1/repositories/{name}/pipelines",
        Permission.VIEWER,
        By.LEADER_READ,
        query="branch tag commit",
        answers={200: RepositoryPipelines},
    )
    @summary("""List the pipelines at the head of the default branch, of ?branch= or of ?tag=, or at an earlier
    &commit= of the branch. Each has its pipeline file, the JSON Schema of its inputs, and whether it `is_manual`. The
    response may be up to 10 seconds old.""")
    async def every(self, request: web.Request) -> web.Response:
        ref_query = {key: request.query[key] for key in ("branch", "tag", "commit") if request.query.get(key)}
        try:
            sent = RefBody.model_validate(ref_query)
        except InvalidValueError as error:
            raise PistageError(Code.USAGE, bodies.problem_of(error)) from None
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        _, commit = await fetch_commit(self.replica, self.watcher, project, name, sent, is_viewer=True)
        items = await asyncio.to_thread(list, _pipelines_of(commit))
        shown: RepositoryPipelines = {
            "git": git_context_view(commit.git),
            "is_untrusted": commit.git.is_untrusted,
            "items": items,
        }
        return http.answer(shown)


async def fetch_commit(
    replica: Replica, watcher: Watcher, project: str, name: str, at: RefBody, *, is_viewer: bool = False
) -> tuple[str, Commit]:
    """Find the commit for a manual run of the repository `name`, and return (repository id, commit).

    `at` specifies the branch, tag or commit that the user asked for. Call this only on the leader.

    Set `is_viewer` if the commit is only displayed. A recent poll of the repository is then reused, if there is one.
    """
    if at.branch and at.tag:
        raise PistageError(Code.INVALID, "expected a branch or a tag, got both")
    if replica.command_version < versions.MANUAL_RUNS_SINCE:
        raise PistageError(Code.CONFLICT, "manual runs need version 0.4.0 on every master", hint="finish the upgrade")
    async with replica.reader.single() as snapshot:
        repository = await repository_queries.named(snapshot, project, name)
    if repository is None:
        raise PistageError(Code.NOT_FOUND, f"no repository {name[:200]!r}", hint="see pistage repo ls")
    if at.tag:
        ref = TAGS + at.tag
    elif at.branch:
        ref = BRANCHES + at.branch
    else:
        ref = ""  # the default branch
    read = partial(read_manual_commit, replica, repository.id, ref, at.commit.lower())
    return repository.id, await watcher.read_now(repository.id, read, is_viewer=is_viewer)


def _pipelines_of(commit: Commit) -> Iterator[RepositoryPipeline]:
    """Describe each pipeline file of a commit from `fetch_commit`.

    Such a commit has the event `manual`, so a file allows manual runs if that event would trigger it.
    """
    for file, name in pipeline_names(commit).items():
        of_file = replace(commit, git=replace(commit.git, file=file))
        try:
            schema = form_schema(commit.files[file])  # the JSON Schema of the pipeline's inputs
            problem = ""
        except PistageError as refusal:
            schema = {}
            problem = refusal.message
        # Only declared inputs can be passed in `with`, so other pipelines get an empty schema.
        declares_inputs = schema.get("additionalProperties") is False
        yield {
            "name": run_name(commit.git, name),
            "file": file,
            "is_manual": reason_for_no_run(of_file) is None,
            "definition": with_masked_passwords(submission_of(of_file).text),
            "schema": schema if declares_inputs else {},
            "problem": problem,
        }
