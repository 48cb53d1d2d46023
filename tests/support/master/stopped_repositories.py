"""A repository that has stopped because its owner was removed."""

from pistage import wire
from pistage.core import commands as c
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.settings import Repository
from pistage.value import replace
from tests.support.core.plans import a_plan
from tests.support.master.fakes import Api
from tests.support.master.repositories import NOWHERE
from tests.support.master.users import a_user, propose


async def a_stopped_repository(api: Api, name: str) -> str:
    """Let ada add a repository and be removed, and return the ID of the run that a later push gets."""
    await a_user(api, "ada", default="admin")
    settings = Repository(url=f"{NOWHERE}/{name}")
    await propose(api, c.PutRepository(id=name, project="default", owner="ada", name=name, repository=settings))
    await propose(api, c.RemoveUser(name="ada"))
    async with api.master.context.replica.reader.single() as snapshot:
        fence = await snapshot.value("SELECT fence FROM repository WHERE id = ?", (name,))
    await propose(api, c.BeginHeads(repository_id=name, fence=fence, default_branch="main", heads=()))
    git = GitFacts(repository=name, event=GitEvent.PUSH, commit="a" * 40, branch="main", file=".pistage/ci.yaml")
    run = c.FileRun(run_id=wire.new_id(), plan=replace(a_plan(), git=git), source="")
    move = c.HeadMove(ref="refs/heads/main", before="", after=git.commit, runs=(run,))
    await propose(api, c.MoveHeads(repository_id=name, fence=fence, cause="a push", moves=(move,)))
    return run.run_id
