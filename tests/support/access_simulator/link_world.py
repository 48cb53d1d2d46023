"""Histories in which people link their own accounts at the provider, and try to approve their own pushes.

The ground truth is the person behind each account. Everybody has a spare account, and may take a login that somebody
else has given up. Cluster administrators link truthfully. The invariants are:

    second-person  among the approvers of a push is a person who did not push it
    legitimate     once the pusher's account is linked, anybody else approves alone, even the pull request's author,
                   unless the author was unlinked before that: an unlink must never free a user who counts as a starter
    own-link       a proof links only for the person who obtained it, and only a cluster administrator unlinks
    own-login      an account logs in only as the user who chose that, and never becomes a second user
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlsplit

from aiohttp import web
from aiohttp.typedefs import Handler

from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import MAIN, REPOSITORY, Code, Person, Pipeline
from tests.support.access_simulator.world import World
from tests.support.forges import github_objects as objects
from tests.support.master.api.browsers import a_browser, log_in
from tests.support.master.fakes import Api
from tests.support.master.sso import links, logins
from tests.support.master.sso.fake_github import FakeGitHubLogin
from tests.support.ports import free_port
from tests.support.raft_simulator.violation import Violation

_PROJECTS = ("shop", "bank")  # `bank` is strict
_WAITING = """
SELECT run_id, task, run.project, git_commit FROM approval JOIN run ON run.id = run_id
WHERE approval.state = 'waiting' ORDER BY run.project, number
"""


@dataclass(eq=False)
class Human:
    """A real person, who has one user and two accounts at the provider."""

    user: str
    browser: Api
    accounts: list[Person]
    linked: set[Person] = field(default_factory=set)  # by the person
    is_vouched: bool = False  # a cluster administrator has linked both accounts
    logs_in_with: Person | None = None
    logins: set[str] = field(default_factory=set)  # all that the accounts have had


@dataclass(eq=False)
class Change:
    """A commit on `main`, with the people who have approved its run in each project."""

    pusher: Human
    account: Person
    login: str
    author: Human | None = None  # of the pull request that the pusher merged
    keeps_author: bool = False  # the author was unlinked while the pusher was not linked
    approvers: dict[str, set[Human]] = field(default_factory=dict)

    @property
    def is_linked(self) -> bool:
        return self.pusher.is_vouched or self.account in self.pusher.linked


class LinkWorld(World):
    """Three people who all may approve, in a lax and in a strict project."""

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self._humans: list[Human] = []
        self._changes: dict[str, Change] = {}  # by commit
        self._reached = self.stage.oracle.reached
        self._oauth = FakeGitHubLogin(cluster.directory)
        self._oauth.issuer = forge.url
        self._oauth.callback_issuer = f"{forge.url}/login/oauth"
        forge.login_handler_of = self._login_handler_of
        address = f"127.0.0.1:{free_port()}"
        sso = self._oauth.settings(kind="github", groups={"shop": dict.fromkeys(_PROJECTS, "runner")})
        cluster.settings |= {"listen": address, "public_url": f"http://{address}", "sso": sso}

    async def play(self, events: int) -> None:
        usual = {self.push: 4, self.merge: 4, self.approve: 12, self.link_own: 1.5, self.choose_login: 2}
        rare = [self.log_in, self.change_login, self.take_login, self.pass_proof_on, self.unlink]
        actions = (
            usual
            | {one: self._rng.choice((0.3, 1, 3)) for one in rare}
            | {self.merge_and_link: 1, self.vouch: 0.4, self.restart: 0.2}
        )
        async with AsyncExitStack() as browsers:
            await self._set_up_team(browsers)
            for action in self._rng.choices([*actions], [*actions.values()], k=events):
                self.stage.now += 1
                self.stage.history.append(f"{self.stage.now}. {action.__name__}")
                await action()

    async def _set_up_team(self, browsers: AsyncExitStack) -> None:
        await self._cluster.start(is_old=False)
        self._forge.push(self._stranger, MAIN, self._a_deployment())
        for project in _PROJECTS:
            await self._administer("PUT", f"projects/{project}", {"is_strict": False})
            await self._administer("PUT", f"forges/git?project={project}", self._forge.body)
            body = {"forge": "git", "path": REPOSITORY}
            await self._administer("PUT", f"repositories/{quote(REPOSITORY, safe='')}?project={project}", body)
            await self._cluster.poll(project)
        await self._administer("PUT", "projects/bank", {"is_strict": True})
        for number, user in enumerate(("ada", "bob", "cy")):
            opened = links.a_users_browser(self._cluster.api, user, **dict.fromkeys(_PROJECTS, "runner"))
            ids = (100 + 2 * number, 101 + 2 * number)
            accounts = [Person(user, {}, login=f"account{one}", account_id=one) for one in ids]
            browser = await browsers.enter_async_context(opened)
            self._humans.append(Human(user, browser, accounts, logins={one.login for one in accounts}))

    async def _administer(self, method: str, path: str, body: dict[str, Any]) -> None:
        status, answer = await self._cluster.api.call(method, f"/api/v1/{path}", json=body)
        self._require(status < 300, "legitimate", f"{method} {path.partition('?')[0]} {status}", answer)

    def _require(self, holds: bool, invariant: str, what: str, detail: object = "") -> None:
        self.stage.history.append(what)
        if not holds:
            raise Violation(invariant, f"{what} {detail}")

    def _a_deployment(self) -> Pipeline:
        return Pipeline(own=Code(self.stage.now, self._stranger), approve="other")

    def _an_account(self) -> tuple[Human, Person]:
        who = self._rng.choice(self._humans)
        return who, self._rng.choice(who.accounts)

    def _a_linked_account(self) -> tuple[Human, Person]:
        """Choose an account, usually one that its owner has linked."""
        linked = [(who, one) for who in self._humans for one in who.accounts if one in who.linked]
        return self._rng.choice(linked) if linked and self._rng.random() < 0.8 else self._an_account()

    # --- pushes and approvals ----------------------------------------------------------------------------------------

    async def push(self) -> None:
        who, account = self._an_account()
        self._forge.push(account, MAIN, self._a_deployment())
        await self._note_change(who, account)

    async def merge(self) -> None:
        who, account = self._an_account()
        author, of_author = self._an_account()
        self._forge.merge_batch(account, [(of_author, self._a_deployment())])
        await self._note_change(who, account, author)

    async def _note_change(self, who: Human, account: Person, author: Human | None = None) -> None:
        self._changes[self._forge.refs[MAIN]] = Change(who, account, account.login, author)
        self.stage.history.append(f"{who.user} pushes as {account.login}")
        while self._forge.outbox:
            delivery = self._forge.outbox.pop(0)
            url = urlsplit(delivery.hook["url"])
            address = f"{self._cluster.api.url}{url.path}?{url.query}"
            headers = {"X-GitHub-Event": delivery.event}
            await self._forge.deliver(address, delivery.payload, headers, delivery.hook["secret"])
        for project in _PROJECTS:
            await self._cluster.poll(project)

    async def approve(self) -> None:
        """Approve a recent change, usually as its pusher."""
        waiting = [row for row in await self._cluster.rows(_WAITING) if row["git_commit"] in self._changes]
        if not (recent := [row for row in waiting if row["git_commit"] in list(self._changes)[-4:]]):
            return
        row = self._rng.choice(recent)
        pusher = self._changes[row["git_commit"]].pusher
        await self._approve(pusher if self._rng.random() < 0.5 else self._rng.choice(self._humans), *row)

    async def merge_and_link(self) -> None:
        """Merge somebody's pull request, link the account only afterwards, and have the author approve."""
        who, author = self._rng.sample(self._humans, 2)
        account = self._rng.choice(who.accounts)
        await self._link_own(author, author.accounts[0])
        self._forge.merge_batch(account, [(author.accounts[0], self._a_deployment())])
        await self._note_change(who, account)
        await self._link_own(who, account)
        await self._approve_latest(author)

    async def _approve_latest(self, who: Human) -> None:
        for row in await self._cluster.rows(_WAITING):
            if row["git_commit"] == self._forge.refs[MAIN]:
                await self._approve(who, *row)

    async def _approve(self, who: Human, run_id: str, task: str, project: str, commit: str) -> None:
        change = self._changes[commit]
        path = f"/api/v1/runs/{run_id}/approve?project={project}"
        status, answer = await who.browser.call("POST", path, json={"task": task})
        what = f"{who.user} approves the push of {change.login} in {project}: {status}"
        self._require(status in {200, 403}, "legitimate", what, answer)
        approvers = change.approvers.setdefault(project, set())
        approvers |= {who} if status == 200 else set()
        is_approved = run_id not in [row["run_id"] for row in await self._cluster.rows(_WAITING)]
        self._require(
            not is_approved or approvers != {change.pusher}, "second-person", f"approved: {is_approved}", what
        )
        is_linked = change.is_linked
        is_excluded = who is change.pusher or (who is change.author and change.keeps_author)
        if status == 200 and not (is_approved or is_linked):
            await self._check_remedy(who, f"run={run_id}&project={project}", change.account)
        if is_linked and not is_excluded and change.login not in who.logins:
            self._require(is_approved, "legitimate", "one approver is enough", f"{what} {answer}")
            self._reached["approved alone after a link"] += 1
        if who is change.pusher and who.linked and not is_linked:
            self._reached["a pusher with a spare account"] += 1

    async def _check_remedy(self, who: Human, query: str, account: Person) -> None:
        (shown,) = (await who.browser.call("GET", f"/api/v1/approvals?{query}"))[1]["items"]
        offered = [one["remedy"].get("account_id") for one in shown["explanation"]["remedies"]]
        self._require(str(account.account_id) in offered, "legitimate", "a link is offered", shown["explanation"])

    # --- accounts ----------------------------------------------------------------------------------------------------

    def _login_handler_of(self, request: web.Request) -> Handler | None:
        is_of_user = request.headers.get("Authorization") == "Bearer for-userinfo"
        return self._oauth.answers.get(request.path) if is_of_user or request.path.startswith("/login/") else None

    def _use(self, account: Person, *, is_member: bool = False) -> None:
        self._oauth.user = objects.profile(account.login, id=account.account_id)
        self._oauth.lists["memberships/orgs"].clear()
        if is_member:
            self._oauth.join("shop")

    async def link_own(self) -> None:
        await self._link_own(*self._an_account())

    async def _link_own(self, who: Human, account: Person) -> None:
        self._use(account)
        await links.link_own_account(who.browser)
        self.stage.history.append(f"{who.user} links {account.login}")
        who.linked.add(account)

    async def pass_proof_on(self) -> None:
        """Have somebody else confirm a proof, as a link in a message could."""
        who, victim = self._rng.sample(self._humans, 2)
        self._use(self._rng.choice(who.accounts))
        body = {"proof": await links.fetch_proof(who.browser)}
        status, _ = await victim.browser.call("POST", links.OWN_ACCOUNTS, json=body)
        self._require(status == 403, "own-link", f"{victim.user} confirms the proof of {who.user}: {status}")

    async def vouch(self) -> None:
        who = self._rng.choice(self._humans)
        for account in who.accounts:
            body = {"forge": self._forge.url, "account_id": str(account.account_id)}
            await self._administer("POST", f"users/{who.user}/link", body)
        who.is_vouched = True

    async def unlink(self) -> None:
        """Remove a person's links, first as that person and then as a cluster administrator."""
        who = self._rng.choice(self._humans)
        body = {"forge": self._forge.url}
        status, _ = await who.browser.call("POST", f"/api/v1/users/{who.user}/unlink", json=body)
        self._require(status == 403, "own-link", f"{who.user} unlinks: {status}")
        if who.linked or who.is_vouched:
            await self._administer("POST", f"users/{who.user}/unlink", body)
            who.linked.clear()
            who.is_vouched = False
            for change in self._changes.values():
                change.keeps_author |= change.author is who and not change.is_linked
            await self._after_login_ended(who)

    async def _after_login_ended(self, who: Human) -> None:
        if who.logs_in_with is not None:
            who.logs_in_with = None
            await log_in(who.browser, user=who.user, password=links.PASSWORD)

    async def choose_login(self) -> None:
        who, account = self._a_linked_account()
        is_allowed = who.logs_in_with is not account
        status, answer = await links.choose_login(who.browser, str(account.account_id), is_allowed=is_allowed)
        may_choose = account in who.linked and who.logs_in_with in {None, account}
        what = f"{who.user} sets the login with {account.login} to {is_allowed}: {status}"
        self._require((status == 200) == may_choose, "own-login", what, answer)
        if may_choose and is_allowed:
            who.logs_in_with = account
            await self._log_in(who, account)
        elif may_choose:
            await self._after_login_ended(who)

    async def log_in(self) -> None:
        await self._log_in(*self._a_linked_account())

    async def _log_in(self, who: Human, account: Person) -> None:
        """Log in through the provider. An account without a link has no group, or it would rightly become a user."""
        self._use(account, is_member=account in who.linked)
        async with a_browser(self._cluster.api.url) as browser:
            status, session = await logins.log_in(browser)
        user = session["owner"] if status == 200 else None
        expected = who.user if who.logs_in_with is account else None
        self._require(user == expected, "own-login", f"{account.login} logs in as {user}", session)
        by_group = await self._cluster.rows("SELECT project FROM member WHERE user = ? AND is_by_group", who.user)
        self._require(not by_group, "own-login", f"{who.user} has roles from groups", session)
        self._reached["a login through a link"] += user is not None

    async def change_login(self) -> None:
        self._rename(*self._a_linked_account(), f"renamed{self.stage.now}")

    async def take_login(self) -> None:
        """Push under a login that somebody else has linked and given up, and approve the push."""
        who, other = self._rng.sample(self._humans, 2)
        account = next((one for one in who.accounts if one not in who.linked), who.accounts[0])
        await self._link_own(other, other.accounts[0])
        login = other.accounts[0].login
        self._rename(other, other.accounts[0], f"renamed{self.stage.now}")
        self._rename(who, account, login)
        self._forge.push(account, MAIN, self._a_deployment())
        await self._note_change(who, account)
        await self._approve_latest(who)

    def _rename(self, who: Human, account: Person, login: str) -> None:
        account.login = login
        who.logins.add(login)

    async def restart(self, *, is_upgrade: bool = False) -> None:
        await self._cluster.aclose()
        await self._cluster.start(is_old=False)
