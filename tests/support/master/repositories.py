"""Creates repositories and commit runs on an in-process master by proposing Raft commands."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.core.definition import build_plan
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.repositories.commits import Commit
from pistage.core.repositories.settings import Repository
from pistage.errors import PistageError
from pistage.master.planning.planner import predefined_action
from pistage.master.state.queries.repositories import repository_queries
from tests.support.master.fakes import Api
from tests.support.master.users import propose

NAME = "shop/prices"
#: A URL at which no server can listen.
NOWHERE = "http://127.0.0.1:0/shop/prices.git"


def a_push(branch: str = "main", commit: str = "a" * 40, **given: Any) -> GitFacts:
    known = {"repository": NAME, "default_branch": "main", "file": ".pistage/ci.yaml", "message": "Round prices"}
    return GitFacts(**{"event": GitEvent.PUSH, "branch": branch, "commit": commit, "author": "Ada"} | known | given)


def a_pull_request(
    number: int = 1, commit: str = "b" * 40, *, is_fork: bool = False, branch: str = "topic"
) -> GitFacts:
    about = PullRequest(number=number, branch=branch, base="main", is_fork=is_fork, title="A topic", author="bob")
    return a_push("", commit, event=GitEvent.PULL_REQUEST, pull_request=about)


async def a_repository(
    api: Api, name: str = NAME, *, project: str = "default", url: str = NOWHERE, **given: Any
) -> str:
    """Add a repository without refs, and return its id."""
    settings = Repository(url=url, **given)
    put = c.PutRepository(id=wire.new_id(), project=project, owner="cluster", name=name, repository=settings)
    made = await api.master.context.replica.propose(put)
    begin = c.BeginHeads(repository_id=made.value["id"], fence=made.index, default_branch="main", heads=())
    with suppress(PistageError):  # the leader's own first poll may have been faster
        await propose(api, begin)
    return str(made.value["id"])


async def a_run_of(
    api: Api, git: GitFacts, text: str, *, project: str = "default", is_file: bool = False, uses: tuple[str, ...] = ()
) -> str:
    """Move a ref as the leader does, start a run of this pipeline and return the run's id.

    With `is_file`, the pipeline is planned as a file of the commit, so its tasks have checkouts. `uses` names the
    registered actions that it calls.
    """
    commit = Commit(git=git, files={git.file: text.encode()}) if is_file else None
    planner = api.master.context.planner
    registered = {name: await planner.find_action(name, project) for name in uses}
    plan = build_plan(text, actions=lambda name: registered.get(name) or predefined_action(name), commit=commit).plan
    run = c.FileRun(
        run_id=wire.new_id(),
        plan=replace(plan, name=plan.name if is_file else f"{git.repository}/{plan.name}", git=git),
        source=text,
    )
    async with api.master.context.replica.reader.snapshot() as snapshot:
        repository = await repository_queries.named(snapshot, project, git.repository)
        head = await snapshot.row(
            "SELECT commit_id FROM head WHERE repository_id = ? AND ref = ?", (repository.id, git.ref)
        )
    about = git.pull_request if git.event is GitEvent.PULL_REQUEST else None
    move = c.HeadMove(ref=git.ref, before=head[0] if head else "", after=git.commit, pull_request=about, runs=(run,))
    await propose(api, c.MoveHeads(repository_id=repository.id, fence=repository.fence, cause="a test", moves=(move,)))
    return run.run_id
