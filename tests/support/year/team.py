"""A cluster that is set up as docs/start/team-cluster.md describes, and what its team does in the console."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import aiohttp
from yarl import URL

from pistage.agent.service import AgentService
from pistage.agent.session.credential import join_cluster
from pistage.config.services import AgentConfig, MasterConfig
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.service import Master
from pistage.master.tls.authority import ClusterAuthority
from tests.support.chaos.cluster import until
from tests.support.forges.servers import route_of
from tests.support.master.fakes import TOKEN, Api
from tests.support.master.passwords import PASSWORD
from tests.support.master.sso.fake_provider import CLIENT_ID, CLIENT_SECRET
from tests.support.ports import free_port
from tests.support.virtual_time import CLOCK
from tests.support.year.certificates import moved_now
from tests.support.year.provider import AgingGitHub, an_aging_github

_WAIT_S = 120
# The second task needs an artifact that an old run may have made, and a cache. Retention removes both.
_CI = """
name: ci
on: {push: main}
image: none
tasks:
  build:
    reuse: {paths: [src], for: forever}
    artifacts: {program: out}
    run: mkdir out; cp src/main.txt out/
  test:
    needs: build
    files: {in/: build.program}
    cache: {paths: [packages], key: packages}
    run: mkdir -p packages; touch packages/one; grep -r hello in
"""
_NIGHTLY = "name: Nightly\nschedule: '0 3 * * *'\nimage: none\nrun: cat src/main.txt\n"
FILES = {".pistage/ci.yaml": _CI, ".pistage/nightly.yaml": _NIGHTLY, "src/main.txt": "hello"}


class Team:
    """`began` is the time of the set-up. `watcher` has the cluster token, and only reads."""

    def __init__(self, github: AgingGitHub, watcher: Api, cluster_ca: bytes) -> None:
        self.github = github
        self.watcher = watcher
        self.began = moved_now()
        self._cluster_ca = cluster_ca

    @asynccontextmanager
    async def browser(self) -> AsyncIterator[Api]:
        """Yield a browser that trusts the CAs of the cluster and the provider, and is not logged in."""
        tls = ssl.create_default_context(cadata=self._cluster_ca)
        tls.load_verify_locations(cadata=self.github.authority.pem)
        connector = aiohttp.TCPConnector(ssl=tls)
        jar = aiohttp.CookieJar(unsafe=True)
        url = self.watcher.url
        async with aiohttp.ClientSession(connector=connector, cookie_jar=jar, headers={"Origin": url}) as session:
            yield Api(session, url)

    @asynccontextmanager
    async def console_of(self, name: str) -> AsyncIterator[Api]:
        """Log in: `admin` with a password, and everybody else at the provider."""
        async with self.browser() as browser:
            if name == "admin":
                await call(browser, "POST", "session", user=name, password=PASSWORD)
            else:
                assert await self.log_in(browser, name) == 200
            yield browser

    async def log_in(self, browser: Api, name: str) -> int:
        self.github.at_keyboard = name
        return (await browser.call("GET", "/api/v1/sso/login?next=/api/v1/session"))[0]

    async def connect_provider(self, console: Api, *, token_days: int, **more: Any) -> None:
        """Submit the form that adds the provider or replaces its tokens."""
        github = self.github
        server = {"kind": "github", "url": github.url, "authority": github.authority.pem}
        await call(console, "PUT", "forges/git", **server, **github.issue_tokens(token_days), **more)

    async def add_repository(self, name: str, path: str) -> None:
        """Create a repository with the files `FILES`, which the user `name` adds."""
        await self.github.add_repository(path)
        await self.github.push(path, FILES, by=name)
        async with self.console_of(name) as console:
            status, added = await console.call("PUT", route_of(path), json={"forge": "git", "path": path})
        assert status == 201, added

    async def move_to(self, moment: datetime) -> None:
        """Move the clock, and let the master notice. Nobody logs in meanwhile."""
        await until(self._is_idle, _WAIT_S)
        for left_s in (120, 60, 0):  # the master's slowest reactions take two of its rounds
            CLOCK.jump(max(0.0, (moment - moved_now()).total_seconds() - left_s))
            await asyncio.sleep(0.1)
            await until(self._is_idle, _WAIT_S)

    async def push(self, path: str, by: str) -> tuple[str, str]:
        """Push a commit, and return the state and description of its finished check."""
        commit = await self.github.push(path, {"notes.txt": moved_now().isoformat()}, by=by)

        async def finished() -> tuple[str, str] | None:
            check = (await self.github.statuses(path, commit)).get("Pistage/ci")
            return (check["state"], check["description"]) if check and check["state"] != "pending" else None

        return await until(finished, _WAIT_S)

    async def next_night(self, path: str) -> tuple[str, str | None]:
        """Move to the next time of the repository's schedule, and return the state and reason of its run."""
        due = moved_now().replace(hour=3, minute=0, second=0, microsecond=0)
        due += timedelta(days=due < moved_now())
        await self.move_to(due)

        async def finished() -> tuple[str, str | None] | None:
            query = URL.build(query={"name": f"{path}/Nightly", "limit": 1})
            for run in (await call(self.watcher, "GET", f"runs{query}"))["items"]:
                if run["finished_at"] and datetime.fromisoformat(run["created_at"]) >= due:
                    return run["state"], run["reason"]
            return None

        return await until(finished, _WAIT_S)

    async def _is_idle(self) -> bool:
        try:
            return not (await call(self.watcher, "GET", "runs?state=pending,queued,running"))["items"]
        except aiohttp.ClientConnectorCertificateError:  # the jump has skipped the time of the renewal
            return False


@asynccontextmanager
async def a_team(directory: Path, *, token_days: int, authority_days: int) -> AsyncIterator[Team]:
    """Start a master with TLS and a real agent, and connect a provider whose organization can log in."""
    cluster_ca = ClusterAuthority(make_key_file(directory / "key")).certificate
    trusts = ssl.create_default_context(cadata=cluster_ca)
    url = f"https://127.0.0.1:{free_port()}"
    addresses = {"listen": url.removeprefix("https://"), "advertise": url, "public_url": url}
    settings = MasterConfig(
        data_dir=directory / "master", tls="on", cluster_key_file=directory / "key", disk_free_min=0, **addresses
    )
    async with AsyncExitStack() as stack:
        stack.enter_context(CLOCK.flowing())  # steps and Git are real processes
        provider = an_aging_github(directory / "github", trusts=trusts, authority_days=authority_days)
        github = await stack.enter_async_context(provider)
        await stack.enter_async_context(Master(settings, token=TOKEN))
        connector = aiohttp.TCPConnector(ssl=trusts)
        session = aiohttp.ClientSession(connector=connector, headers={"Authorization": f"Bearer {TOKEN}"})
        installer = Api(await stack.enter_async_context(session), url)
        await stack.enter_async_context(_a_joined_agent(installer, directory / "agent"))
        team = Team(github, installer, cluster_ca)
        await _invite_administrator(team, installer)
        groups = {"shop": "editor", "shop:owners": "admin"}
        async with team.console_of("admin") as console:
            login = {"groups": groups, "client_id": CLIENT_ID, "client_secret": CLIENT_SECRET}
            await team.connect_provider(console, token_days=token_days, login=login)
        yield team


async def call(api: Api, method: str, path: str, /, **body: Any) -> Any:
    """Send a request to a path below /api/v1, and return the body of its successful response."""
    status, answer = await api.call(method, f"/api/v1/{path}", json=body or None)
    assert status < 300, (method, path, answer)
    return answer


@asynccontextmanager
async def _a_joined_agent(installer: Api, data_dir: Path) -> AsyncIterator[None]:
    line = (await call(installer, "POST", "agents/invitations", agents=1))["line"]
    on_host = {"runtime": "host", "allow_host_runtime": True, "ignore_images": True, "disk_free_min": 1}
    settings = AgentConfig.model_validate({"data_dir": data_dir, "join": line, "slots": 4} | on_host)
    settings, secret = await join_cluster(settings, None)
    agent = AgentService(settings, token=secret)
    async with asyncio.TaskGroup() as group:
        group.create_task(agent.run())
        try:
            yield
        finally:
            agent.request_stop()


async def _invite_administrator(team: Team, installer: Api) -> None:
    await call(installer, "PUT", "projects/default", is_strict=True)
    await call(installer, "PUT", "users/admin", is_operator=True)
    link = await call(installer, "POST", "users/admin/invitation")
    async with team.browser() as browser:
        await call(browser, "POST", "session", code=URL(link["url"]).fragment)
        await call(browser, "PUT", "session/password", password=PASSWORD)
