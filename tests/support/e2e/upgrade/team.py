"""A team that works on a cluster during its upgrade from an earlier release."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from pistage.client import Client
from pistage.master.secrets.cluster_key import make_key_file
from tests.support import program
from tests.support.e2e.masters import Asking, Masters, asking
from tests.support.e2e.processes import TOKEN, until
from tests.support.e2e.state_comparison import differences, read_tables
from tests.support.forges.github import FakeGitHub
from tests.support.forges.servers import a_forge

REPOSITORY = "shop/prices"
#: The agent that is upgraded after the masters, and the one that is upgraded before them. Each name is also the value
#: of the agent's label `pool`.
MAIN_AGENT, EARLY_AGENT = "main", "early"
_PATIENCE_S = 120
_DIGEST_BYTES = 32  # a snapshot is a SQLite file followed by its SHA-256


class UpgradedTeam:
    """Three masters, two agents, a Git provider and the clients of several users.

    Deployments append a line to a file in `target` that is named after their environment. Every wait for a run ends by
    comparing the state digests of the masters.
    """

    def __init__(self, ask: Asking, forge: FakeGitHub, released: Path, stack: AsyncExitStack) -> None:
        self.ask, self.masters, self.forge, self._stack = ask, ask.masters, forge, stack
        self.old, self.new = (str(released),), program.PISTAGE
        self.target, self.key = self.masters.directory / "target", self.masters.directory / "cluster.key"
        self.clients: dict[str, Client] = {}
        self.tokens = {"root": TOKEN}
        self.target.mkdir()
        make_key_file(self.key)

    async def start(self) -> None:
        """Start all servers with the earlier release, connect the Git provider, and add two users."""
        for name in self.masters.founders:
            self.serve(name, self.old)
        for name in (MAIN_AGENT, EARLY_AGENT):
            self.start_agent(name, self.old)
        await self.log_in("root", TOKEN)
        await self.agree()
        await self.root.put_forge("git", self.forge.body)
        for user, role in (("ops", "runner"), ("lead", "admin")):
            await self.root.add_user(user, password=f"the-password-of-{user}")
            await self.root.put_member(user, role)
            await self.log_in(user, (await self.root.create_token(user=user, project="default"))["token"])

    async def add_repository(self, path: str, files: dict[str, str]) -> None:
        await self.forge.add_repository(path)
        await self.forge.push(path, files)
        await self.root.put_repository(path, {"forge": "git", "path": path})

    def start_agent(self, name: str, command: tuple[str, ...]) -> None:
        self.masters.program = command
        how = ("--runtime", "host", "--allow-host-runtime", "--ignore-images", "--slots", "8", "--cpus", "8")
        how += ("--name", name, "--labels", f"pool={name}")
        self.masters._start(name, "serve", "--role", "agent", "--masters", ",".join(self.masters.urls.values()), *how)

    def serve(self, name: str, command: tuple[str, ...], peers: str | None = None) -> None:
        self.masters.program = command
        flags = ("--cluster-key-file", str(self.key), "--issuer", "https://ci.example.org", "--election-timeout", "3s")
        self.masters.serve(name, *flags, peers=peers)

    async def log_in(self, user: str, token: str) -> None:
        client = Client(list(self.masters.urls.values()), token, first_patience_s=_PATIENCE_S, patience_s=_PATIENCE_S)
        self.clients[user], self.tokens[user] = await self._stack.enter_async_context(client), token

    @property
    def root(self) -> Client:
        return self.clients["root"]

    async def agree(self) -> dict[str, Any]:
        """Wait until all masters have applied the same log, assert that their states are equal, and return a view."""
        names = [name for name in self.masters.running if name in self.masters.urls]

        async def compared() -> dict[str, Any] | None:
            assert not [name for name, process in self.masters.running.items() if process.poll() is not None]
            views = [view for name in names if (view := await self.ask.cluster(name)) and view["leader"]]
            if len(views) < len(names) or len({(view["leader"], view["applied_index"]) for view in views}) > 1:
                return None
            assert len({view["digest"] for view in views}) == 1, views
            return views[0]

        return dict(await until(compared, _PATIENCE_S))

    async def compare_tables(self) -> None:
        """Wait until the masters have equal tables."""
        found: list[str] = []

        async def are_equal() -> bool:
            first, *others = [await self._fetch_tables(name) for name in self.masters.founders]
            found[:] = [line for other in others for line in differences(first, other)]
            return not found

        try:
            await until(are_equal, _PATIENCE_S)
        except TimeoutError as error:
            error.add_note("\n".join(found))
            raise

    async def _fetch_tables(self, name: str) -> dict[str, Any]:
        async with self.ask.session.get(f"{self.masters.urls[name]}/api/v1/cluster/snapshot?stale=1") as response:
            response.raise_for_status()
            (path := self.masters.directory / "snapshot.db").write_bytes((await response.read())[:-_DIGEST_BYTES])
        return read_tables(path)

    async def upgrade(self, name: str) -> None:
        """Restart a master with this version."""
        await asyncio.to_thread(self.masters.stop, name)
        self.serve(name, self.new)
        await self.agree()

    async def upgrade_agent(self, name: str) -> None:
        """Restart an agent with this version."""
        await asyncio.to_thread(self.masters.stop, name)
        self.start_agent(name, self.new)

    async def remove_agent(self, name: str) -> None:
        await asyncio.to_thread(self.masters.stop, name)
        [agent] = [one for one in (await self.root.fetch_agents())["items"] if one["name"] == name]
        await self.root.remove_agent(agent["id"], is_forced=True)

    async def restore(self, backups: str) -> None:
        """Replace the masters with one of this version, restored from the directory `backups` and not yet confirmed."""
        for name in self.masters.running.keys() & self.masters.founders:
            self.masters.kill(name)
        url, flags = self.masters.urls["m1"], (backups, "--replace", "--cluster-key-file", str(self.key))
        code, output = await self.masters.offline("restore", "m1", *flags, peers=url)
        assert code == 0, output
        self.serve("m1", self.new, peers=url)
        await self.root.fetch_runs()

    async def elect(self, name: str) -> None:
        if await self.ask.leader() != name:
            await self.root.transfer_leadership(self.masters.urls[name])
        assert await self.ask.leader() == name

    async def call(self, command: tuple[str, ...], line: str, user: str = "root", stdin: str = "") -> tuple[int, str]:
        """Run a command line of the old or the new version, and return its exit code and output."""
        environ = self.masters.environ | {"PISTAGE_TOKEN": self.tokens[user]}
        code, out, err = await program.call(
            shlex.split(line), environ, directory=self.masters.directory, stdin=stdin.encode(), program=command
        )
        return code, (out + err).decode()

    async def old_cli(self, line: str, user: str = "root", stdin: str = "") -> str:
        code, output = await self.call(self.old, line, user, stdin)
        assert code == 0, output
        return output

    async def new_cli(self, line: str) -> str:
        code, output = await self.call(self.new, line)
        assert code == 0, output
        return output

    async def assert_needs_upgrade(self, line: str) -> None:
        code, output = await self.call(self.new, line)
        assert (code != 0, "upgrade" in output) == (True, True), output

    async def push(self, pipeline: str, version: str, branch: str = "main", *, repository: str = REPOSITORY) -> str:
        """Push a pipeline and the file `version`, and return the id of the run."""
        files = {".pistage/ci.yaml": pipeline.replace("TARGET", str(self.target)), "version": version}
        return await self.run_of(await self.forge.push(repository, files, branch))

    async def run_of(self, commit: str) -> str:
        """Wait until a commit has a run, and return its id."""

        async def runs() -> list[Any]:
            return list((await self.root.fetch_runs(git={"commit": commit}))["items"])

        return str((await until(runs, _PATIENCE_S))[0]["id"])

    async def wait(self, run_id: str, claim: Callable[[Any], object]) -> Any:
        """Wait until `claim` holds for a run, and return the run. Fail if the run finishes first."""
        seen = []

        async def holds() -> bool:
            seen[:] = [run := await self.root.fetch_run(run_id)]
            assert claim(run) or not run["finished_at"], _summary(run)
            return bool(claim(run))

        try:
            await until(holds, _PATIENCE_S)
        except TimeoutError as error:
            error.add_note(str([_summary(run) for run in seen]))
            raise
        await self.agree()
        return seen[0]

    async def ends(self, run_id: str, state: str = "succeeded", reason: str = "") -> None:
        run = await self.wait(run_id, lambda run: run["finished_at"])
        assert (run["state"], reason in str(_summary(run))) == (state, True), _summary(run)

    async def waits_for(self, run_id: str, reason: str) -> None:
        await self.wait(run_id, lambda run: any(reason in task["reason"] for task in run["tasks"]))

    async def approve(self, run_id: str, user: str = "ops") -> None:
        await self.waits_for(run_id, "approv")
        await self.clients[user].approve_task(run_id, "ship")

    def deployed(self, environment: str) -> list[str]:
        path = self.target / environment
        return path.read_text().splitlines() if path.exists() else []


@asynccontextmanager
async def an_upgraded_team(directory: Path, released: Path) -> AsyncIterator[UpgradedTeam]:
    """Yield a team whose cluster runs an earlier release, whose command is `released`."""
    masters = Masters(directory)
    async with AsyncExitStack() as stack:
        forge = await stack.enter_async_context(a_forge(FakeGitHub, directory / "forge"))
        stack.callback(masters.stop_all)
        team = UpgradedTeam(await stack.enter_async_context(asking(masters)), forge, released, stack)
        try:
            await team.start()
            yield team
        finally:
            for hold in team.target.glob("hold-*"):  # steps on the host would outlive a killed agent
                hold.unlink()


def _summary(run: Any) -> list[object]:
    return [run["state"], run["reason"], *((task["name"], task["state"], task["reason"]) for task in run["tasks"])]
