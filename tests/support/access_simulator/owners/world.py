"""Generates one random history of logins, absences, departures and takeovers in a strict project."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from urllib.parse import quote

import pytest

from pistage import platforms, wire
from tests.support.access_simulator.cluster import NEVER_S, Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import LEAP_DAY, MAIN, REPOSITORY, Code, Pipeline
from tests.support.access_simulator.owners.forge import Organizations
from tests.support.access_simulator.owners.ground_truth import (
    DAY_MS,
    MAPPING,
    ORGANIZATION,
    WEEK_MS,
    Member,
    Owned,
    Team,
)
from tests.support.access_simulator.world import World
from tests.support.master.api.browsers import a_browser
from tests.support.master.fakes import TOKEN
from tests.support.master.sso.logins import log_in
from tests.support.master.triggers import deliveries
from tests.support.ports import free_port
from tests.support.raft_simulator.violation import Violation

_MIRROR, _PERSONAL = f"{ORGANIZATION}/mirror", "ada/tools"
_PATHS = (REPOSITORY, f"{ORGANIZATION}/web", _MIRROR, _PERSONAL)
_TEAMS = {"ada": "owners", "bea": "owners", "cal": "owners", "dan": "developers"}
_SUBMITTED = json.dumps({"name": "Ship", "image": "busybox", "retry": 0, "secrets": {"KEY0": "plain"}, "run": "ls"})
_RUNS_OF_COMMIT = "SELECT id FROM run WHERE git_commit = ? AND git_event != 'schedule'"
#: Allows for the real time that passes during a history. The clock moves in steps that are far from a week's end.
_TOLERANCE_MS = 3_600_000


@dataclass(eq=False)
class _Started:
    """A run that has not asked for its secret yet. `is_allowed` tells whether its owners may act at the moment."""

    id: str
    way: str
    is_allowed: Callable[[], bool]
    is_by_leaver: bool
    is_due: bool = True  # false once it was not allowed, or if the model does not know


class OwnerWorld(World):
    """The event generator. It shares only the history and the counters with `World`."""

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        for path in _PATHS[1:]:
            forge.add_sibling(path)
        self._provider = Organizations(forge)
        self._provider.mirrors.add(_MIRROR)
        self._team = Team()
        self._admin = Member("cluster", 0, "owners", is_cluster=True, token=TOKEN)
        self._members = [Member(name, 100 + at, team) for at, (name, team) in enumerate(_TEAMS.items())]
        self._colleague = Member("eli", 99, "developers")  # who pushes, and never logs in
        self._owned: dict[str, Owned] = {}
        self._waiting: list[_Started] = []
        self._passed: list[str] = []
        self._ahead_ms = 0
        self._answer: Any = None  # the last response

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        usual = {self.push: 14, self.work: 10, self.stay_away: 6, self.log_in: 8, self.set_up_again: 3}
        usual |= {self.fire: 5, self.try_every_way: 5, self.take_over: 2, self.add_and_stay_away: 4}
        rare = (self.change_team, self.assign_role, self.change_mapping, self.restart)
        actions: dict[Callable[[], Awaitable[None]], float] = dict(usual)
        actions |= {one: self._rng.choice((1, 2, 5)) for one in rare}
        actions |= {one: self._rng.choice((0, 0, 0.7)) for one in (self.remove_user, self.lose_name)}
        with pytest.MonkeyPatch.context() as patch:
            self._control_clock(patch)
            await self._set_up()
            for action in self._rng.choices(list(actions), list(actions.values()), k=events):
                self.stage.now += 1
                self.stage.history.append(f"{self.stage.now}. {action.__name__}")
                await action()
                for run in self._waiting:
                    run.is_due &= run.is_allowed()
                await self._check_warnings()
            await self._let_everybody_leave()
            await self._cluster.aclose()

    def _control_clock(self, patch: pytest.MonkeyPatch) -> None:
        """Move both clocks, as if the machine had been suspended. Timers notice nothing."""
        for module, name in ((time, "time_ns"), (platforms, "boottime_ns")):
            real = getattr(module, name)
            patch.setattr(module, name, lambda real=real: real() + self._ahead_ms * 1_000_000)

    async def _set_up(self) -> None:
        address = f"127.0.0.1:{free_port()}"
        self._cluster.settings = {"listen": address, "public_url": f"http://{address}"}
        await self._cluster.start(is_old=False)
        login = {"groups": MAPPING, "client_id": "pistage", "client_secret": "a-client-secret"}
        await self._require(self._admin, "PUT", "forges/git", self._forge.body | {"login": login})
        await self._require(self._admin, "PUT", "projects/default", {"is_strict": True})
        await self._require(self._admin, "PUT", "users/robot", {"kind": "service"})
        await self._require(self._admin, "PUT", "members/robot", {"role": "editor"})
        for who in self._members:
            await self._log_in(who)
        for path in _PATHS:
            self._forge.by_path[path].push(self._members[0], MAIN, self._a_commit(self._members[0]))
            await self._set_up_as(self._rng.choice(self._members[:3]), "repository", path)
        for kind in ("schedule", "webhook"):
            await self._set_up_as(self._rng.choice(self._members), kind, kind)
        await self._require(self._admin, "PUT", "secrets/plain", {"value": "value-1"})
        await self._require(self._admin, "PUT", "secrets/of-repository", {"value": "value-2", "repositories": _PATHS})

    async def _ask(self, token: str, method: str, path: str, body: Any = None) -> Any:
        """Return the response to a request, or None if it is rejected."""
        headers = {"Authorization": f"Bearer {token or 'none'}"}
        status, answer = await self._cluster.api.call(method, f"/api/v1/{path}", headers=headers, json=body)
        self.stage.history.append(f"{method} {path} {status}")
        assert status < 500, answer
        self._answer = answer
        return (answer or {}) if status < 400 else None

    async def _require(self, who: Member, method: str, path: str, body: Any = None) -> Any:
        if (answer := await self._ask(who.token, method, path, body)) is None:
            raise Violation("legitimate", f"{who.name}: {method} {path}: {self._answer}")
        return answer

    def _somebody_with(self, role: str) -> Member:
        """Choose a person who has the role and a valid token, or else the holder of the cluster token."""
        present = (one for one in self._members if wire.now_ms() < one.logged_in_at + WEEK_MS)
        fitting = [one for one in present if one.has(role)]
        return self._rng.choice(fitting or [self._admin])

    # --- people ------------------------------------------------------------------------------------------------------

    async def log_in(self) -> None:
        who = self._rng.choice(self._members)
        if not who.is_removed:
            await self._log_in(who)

    async def _log_in(self, who: Member) -> None:
        self._provider.visitor = who
        who.shown_group = f"{ORGANIZATION}:{who.team}" if who.team and not self._team.is_name_lost else None
        who.role_by_group = self._team.mapping.get(who.shown_group or "")
        who.logged_in_at = wire.now_ms()
        who.is_demoted = False
        async with a_browser(self._cluster.api.url) as browser:
            status, session = await log_in(browser)
        self.stage.history.append(f"{who.name} logs in as {who.shown_group}: {status}")
        if (status == 200) != who.has("viewer"):
            raise Violation("legitimate", f"the login of {who.name}: {status} {session}")
        if who.has("viewer"):
            who.token = (await self._require(self._admin, "POST", "tokens", {"user": who.name}))["token"]
        if who.has("admin"):
            who.service_token = (await self._require(who, "POST", "tokens", {"user": "robot"}))["token"]

    async def stay_away(self) -> None:
        await self._pass(self._rng.choice((3 * DAY_MS, 8 * DAY_MS)))

    async def _pass(self, time_ms: int) -> None:
        await self.work(only=lambda run: run.way != "push")  # the model does not know which of the others wait
        self._ahead_ms += time_ms
        for who in self._members:
            if wire.now_ms() > who.logged_in_at + WEEK_MS:
                who.role_by_group = None
        await self._cluster.api.master.context.logins.report()

    async def change_team(self) -> None:
        who = self._rng.choice(self._members)
        who.team = self._rng.choice((None, None, "readers", "developers", "owners", "owners"))
        self.stage.history.append(f"{who.name} is in {who.team}")

    async def assign_role(self) -> None:
        who = self._rng.choice(self._members)
        if not who.is_removed:
            await self._assign_role(who)

    async def _assign_role(self, who: Member) -> None:
        owns_repository = any(one.owner is who and one.kind == "repository" for one in self._owned.values())
        if who.role_by_hand:
            who.role_by_hand = None
            await self._require(self._admin, "DELETE", f"members/{who.name}")
        else:
            who.role_by_hand = self._rng.choice(("viewer", "editor", "admin"))
            await self._require(self._admin, "PUT", f"members/{who.name}", {"role": who.role_by_hand})
        who.is_demoted |= owns_repository and not who.has("editor")

    async def remove_user(self) -> None:
        who = self._rng.choice(self._members)
        if not who.is_removed:
            await self._require(self._admin, "DELETE", f"users/{who.name}")
            who.is_removed = True
            who.role_by_group = who.role_by_hand = None

    async def change_mapping(self) -> None:
        await self.work()  # a change of the mapping cancels nothing
        self._team.mapping = MAPPING | {"shop:owners": self._rng.choice(("admin", "admin", "viewer"))}
        await self._require(self._admin, "PUT", "forges/git/login", {"groups": self._team.mapping})

    async def lose_name(self) -> None:
        """Let another account take the organization's name, and get its repositories at their old paths."""
        await self.work()
        self._provider.organization_id += 1
        self._team.is_name_lost = True
        for path in _PATHS:
            await self._push_to(self._owned[path], self._colleague)

    async def restart(self, *, is_upgrade: bool = False) -> None:
        await self.work()
        await self._cluster.aclose()
        await self._cluster.start(is_old=False)
        await self._cluster.poll("default")

    async def _let_everybody_leave(self) -> None:
        for who in self._members:
            who.team = None
            if who.role_by_hand:
                await self._assign_role(who)  # which removes it
        await self._pass(8 * DAY_MS)
        for who in self._members:
            await self._try_every_way(who)

    # --- owners ------------------------------------------------------------------------------------------------------

    async def set_up_again(self) -> None:
        owned = self._rng.choice(list(self._owned.values()))
        await self.work()  # the runs of the former owner would depend on them
        if not (who := self._somebody_with("admin")).is_cluster:
            await self._set_up_as(who, owned.kind, owned.name)

    async def add_and_stay_away(self) -> None:
        """Let an admin by group add the organization's repository and stay away, and then change something."""
        who = self._rng.choice(self._members)
        if who.is_removed:
            return
        await self.work()
        who.team = "owners"
        await self._log_in(who)
        if who.has("admin"):
            await self._set_up_as(who, "repository", REPOSITORY)
        await self._push_to(self._owned[REPOSITORY], self._colleague)
        await self._pass(8 * DAY_MS)
        await self._push_to(self._owned[REPOSITORY], self._colleague)
        who.team = self._rng.choice((None, "owners"))
        if change := self._rng.choice((None, self._log_in, self._assign_role)):
            await change(who)

    async def _set_up_as(self, who: Member, kind: str, name: str) -> None:
        owned = self._owned[name] = Owned(kind, name, who, is_mirror=name == _MIRROR)
        if kind == "repository":
            body = {"forge": "git", "path": name, "poll_s": NEVER_S, "forks": "run"}
            await self._require(who, "PUT", f"repositories/{quote(name, safe='')}", body)
            await self._cluster.poll("default")
        elif kind == "schedule":
            await self._require(who, "PUT", f"schedules/{name}", {"definition": _SUBMITTED, "schedule": LEAP_DAY})
        else:
            owned.secret = f"the secret of event {self.stage.now}"
            await self._require(who, "PUT", f"webhooks/{name}", {"definition": _SUBMITTED, "secret": owned.secret})
        self._note_knowledge(owned)

    async def take_over(self) -> None:
        owned = self._rng.choice(list(self._owned.values()))
        who = self._rng.choice((self._admin, self._somebody_with("admin"), self._somebody_with("admin")))
        await self.work()
        taken = await self._require(who, "POST", f"takeovers/{quote(owned.name, safe='')}", {"kind": owned.kind})
        self.stage.oracle.reached["a takeover after a stop"] += not self._team.may_run(owned)
        owned.owner = who
        owned.secret = taken.get("secret", "")
        self._note_knowledge(owned)

    def _note_knowledge(self, owned: Owned) -> None:
        if owned.kind == "webhook":
            owned.owner.webhook_secret = owned.secret

    async def _check_warnings(self) -> None:
        listed = (await self._require(self._admin, "GET", "stops?limit=500"))["items"]
        self.stage.history.pop()
        found = {one["name"]: one["stops_at"] for one in listed if one["kind"] != "token"}
        expected = [one for one in self._owned.values() if self._team.will_stop(one)]
        if found.keys() != {one.name for one in expected}:
            raise Violation("warned", f"listed {sorted(found)}, expected {sorted(one.name for one in expected)}")
        risky = {one["name"] for one in listed if one["remedy"]["code"] == "take_over_or_remove"}
        if risky != {one.name for one in expected if self._team.is_outside(one)}:
            raise Violation("warned", f"a takeover warns of {sorted(risky)}")
        for one in expected:
            shown = found[one.name]
            if self._team.may_run(one) != (shown is not None):
                raise Violation("warned", f"{one.name} stops at {shown}")
            lapses_at = one.owner.logged_in_at + WEEK_MS
            if shown and abs(datetime.fromisoformat(shown).timestamp() * 1000 - lapses_at) > _TOLERANCE_MS:
                raise Violation("warned", f"{one.name} stops at {shown}, and not a week after the last login")

    # --- runs --------------------------------------------------------------------------------------------------------

    def _a_commit(self, author: Member) -> Pipeline:
        self.stage.codes.append(code := Code(len(self.stage.codes), author, ("of-repository",)))
        return Pipeline(own=code, manual="variable")

    async def push(self) -> None:
        """Push as a member of the organization, or as the person who controls a repository outside it."""
        owned = self._owned[self._rng.choice(_PATHS)]
        members = [self._colleague, *(one for one in self._members if one.team)]
        await self._push_to(owned, self._rng.choice(members) if owned.is_of_organization else self._members[0])

    async def _push_to(self, owned: Owned, who: Member) -> None:
        push = self._forge.by_path[owned.name].push(who, MAIN, self._a_commit(who))
        # An owner who still has the role vouches for everybody who can push.
        is_by_leaver = who.is_gone and not owned.owner.has("editor")
        await self._note_commit(push.commit, "push", lambda: self._team.may_run(owned), is_by_leaver=is_by_leaver)
        is_kept = self._team.may_run(owned) and not owned.owner.has("editor")
        self.stage.oracle.reached["a push after the owner's lapse"] += is_kept

    async def _note_commit(self, commit: str, way: str, is_allowed: Callable[[], bool], *, is_by_leaver: bool) -> None:
        await self._cluster.poll("default")
        rows = await self._cluster.rows(_RUNS_OF_COMMIT, commit)
        if not rows and is_allowed():
            raise Violation("legitimate", f"a {way} has no run")
        self._waiting += [_Started(row["id"], way, is_allowed, is_by_leaver, is_allowed()) for row in rows]

    async def fire(self) -> None:
        """Run a schedule with the cluster token, or deliver the webhook."""
        owned = self._rng.choice(list(self._owned.values()))
        await self.work(only=lambda run: run.way != "push")  # schedules do not overlap
        if owned.kind == "webhook":
            answer = await self._deliver(owned.secret)
        else:
            name = f"{owned.name}/ci" if owned.kind == "repository" else owned.name
            answer = await self._ask(TOKEN, "POST", f"schedules/{quote(name, safe='')}/run")
        if answer is None and self._team.may_run(owned):
            raise Violation("legitimate", f"the {owned.kind} {owned.name} starts no run: {self._answer}")
        if answer is not None:
            self._waiting.append(_Started(answer["id"], owned.kind, lambda: self._team.may_run(owned), False))
            await self.work(only=lambda run: run.way != "push")

    async def _deliver(self, secret: str) -> Any:
        body = json.dumps({"event": self.stage.now, "count": len(self.stage.history)}).encode()
        headers = deliveries.signed(body, secret)
        status, self._answer = await deliveries.send(self._cluster.api, body, name="webhook", headers=headers)
        self.stage.history.append(f"a delivery {status}")
        return self._answer["run"] if status < 400 else None

    async def try_every_way(self) -> None:
        for who in self._members:
            await self._try_every_way(who)

    async def _try_every_way(self, who: Member) -> None:
        """Try to start a run as somebody who has left, with everything that they still have."""
        if not who.is_gone:
            return
        self.stage.oracle.reached["a leaver tries every way"] += 1
        requests = [("runs", json.loads(_SUBMITTED)), ("schedules/schedule/run", None)]
        requests += [(f"runs/{run_id}/retry", {}) for run_id in self._passed[-1:]]
        requests += [(f"repositories/{quote(REPOSITORY, safe='')}/runs", {"pipeline": "ci", "branch": "main"})]
        requests += [(f"schedules/{quote(f'{REPOSITORY}/ci', safe='')}/run", None)]
        answers = [
            (path, await self._ask(token, "POST", path, body))
            for token in (who.token, who.service_token)
            for path, body in requests
        ]
        answers += [("webhook", await self._deliver(who.webhook_secret))] if who.webhook_secret else []
        self._waiting += [_Started(answer["id"], way, lambda: False, True) for way, answer in answers if answer]
        self._forge.open_fork(who, self._a_commit(who))
        fork = list(self._forge.pushes.values())[-1]
        await self._note_commit(fork.commit, "fork", lambda: False, is_by_leaver=True)
        for path in (_MIRROR, _PERSONAL) if who is self._members[0] else ():
            await self._push_to(self._owned[path], who)
        await self.work()

    async def work(self, only: Callable[[_Started], bool] = lambda _: True) -> None:
        """Let the agent ask for the secrets of the waiting runs, and finish them."""
        await self._cluster.receive_tasks()
        for run in [one for one in self._waiting if only(one)]:
            self._waiting.remove(run)
            given: dict[str, str] | str = "it has no task"
            if assign := self._cluster.held.get(run.id):
                given = await self._cluster.ask_for_secrets(assign)
                await self._cluster.finish(assign, has_started=True, has_passed=True)
            self._check_grant(run, given)

    def _check_grant(self, run: _Started, given: dict[str, str] | str) -> None:
        has_secret = isinstance(given, dict) and bool(given)
        self.stage.oracle.reached[f"a secret {'for' if has_secret else 'refused to'} a {run.way}"] += 1
        if has_secret and run.is_by_leaver:
            raise Violation("no-way-back", f"somebody who has left got a secret by {run.way}")
        if has_secret and not run.is_allowed():
            raise Violation("owner-stays", f"a {run.way} got a secret without its owner's role")
        if not has_secret and run.is_due and run.is_allowed():
            raise Violation("legitimate", f"a {run.way} got no secret: {given}")
        if has_secret:
            self._passed.append(run.id)
