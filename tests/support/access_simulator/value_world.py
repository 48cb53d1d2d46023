"""Histories in which three repositories have their own values of one secret, in a strict and in an ordinary project.

The ground truth is a model of the table in docs/reference/secrets.md. It predicts whether each change is accepted, and
which value each task gets. Its invariants are `of-repository`, `legitimate` and this one:

    no-loss     a request that only adds, or that selects none of several values, is refused instead of replacing
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from pistage.core.plans.git import BRANCHES
from tests.support.access_simulator.cluster import NEVER_S, Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import MAIN, REPOSITORY, Code, Person, Pipeline, Project
from tests.support.access_simulator.world import World
from tests.support.raft_simulator.violation import Violation

_PATHS = (REPOSITORY, "shop/api", "shop/web")
_NAME = "own-key"
_ROUTE = f"/api/v1/secrets/{_NAME}"
_RUN = "SELECT project, git_commit FROM run WHERE id = ?"


@dataclass(eq=False)
class _Value:
    text: str
    owners: dict[str, int]  # for each repository, how often it had been added when the value was bound to it
    is_main_only: bool = False


class _Commit(NamedTuple):
    path: str
    ref: str
    is_fork: bool = False


class _Started(NamedTuple):
    project: Project
    commit: _Commit
    addition: int


class ValueWorld(World):
    """Random additions, changes and removals of values, between pushes, retries and removals of repositories."""

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self.stage.is_old = False
        self._values: dict[str, list[_Value]] = {one.name: [] for one in self._projects}
        self._additions = {(one.name, path): 0 for one in self._projects for path in _PATHS}
        self._commits: dict[str, _Commit] = {}
        self._started: dict[str, _Started] = {}

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        await self._set_up()
        await self._finish_work()
        for path in _PATHS[1:]:
            self._forge.add_sibling(path)
        for path in _PATHS:
            self._commit(path, MAIN)
            for project in self._projects:
                await self._register_repository(project, path)
        await self._poll_all()
        await self._execute(share=1)
        actions = {self.add_value: 12, self.put_value: 8, self.edit_value: 3, self.remove_value: 5, self.push: 10}
        actions |= {self.work: 10, self.retry: 6, self.open_fork: 1, self.add_again: 2, self.rotate_key: 1}
        actions[self.restart_master] = 1
        for now, action in enumerate(self._rng.choices(list(actions), list(actions.values()), k=events), 1):
            self.stage.now = now
            self.stage.history.append(f"{self.stage.now}. {action.__name__}")
            await action()
            await self._note_runs()
        await self._execute(share=1)

    # --- values ------------------------------------------------------------------------------------------------------

    async def add_value(self) -> None:
        """Send a create-only request, as the console's form does, and sometimes repeat it."""
        who, project = self._a_keeper()
        values, paths = self._values[project.name], self._some_paths()
        is_free = all(paths and one.owners and one.owners.keys().isdisjoint(paths) for one in values)
        is_allowed = who.has("admin" if paths else "editor", project)
        new = _Value(self._a_text(), self._owners(project, paths), bool(paths) and self._rng.random() < 0.3)
        body = {"value": new.text, "repositories": paths, "branches": ["main"] * new.is_main_only}
        headers = {"If-None-Match": "*", "Idempotency-Key": new.text}
        for _ in range(self._rng.choice((1, 2))):
            await self._send(who, "PUT", project, is_free and is_allowed, json=body, headers=headers)
        if is_free and is_allowed:
            values.append(new)
            self.stage.oracle.reached["a value beside another"] += len(values) > 1

    async def put_value(self) -> None:
        """Send what `secret set` does, with or without `--repo` and a value."""
        who, project = self._a_keeper()
        values, paths = self._values[project.name], self._some_paths()
        text = self._a_text() if self._rng.random() < 0.7 else ""
        is_only = len(values) == 1 and not (text and paths and values[0].owners)
        chosen = [one for one in values if is_only or not one.owners.keys().isdisjoint(paths)]
        if not chosen:
            is_valid = bool(text) and (bool(paths) or not values)
        else:
            owners = chosen[0].owners
            present = {path for path, addition in owners.items() if addition == self._additions[project.name, path]}
            takes_from_others = bool(text and paths) and not owners.keys() <= set(paths)
            moves_away = bool(paths and present) and present.isdisjoint(paths) and not text
            is_valid = len(chosen) == 1 and not takes_from_others and not moves_away
        value = chosen[0] if chosen else _Value("", {})
        owners = self._owners(project, paths) if paths else value.owners
        is_allowed = who.has("editor" if list(owners.items()) == list(value.owners.items()) else "admin", project)
        body = {"value": text or None, "repositories": paths or None}
        if await self._send(who, "PUT", project, is_valid and is_allowed, json=body):
            value.text = text or value.text
            value.owners = owners
            values += [] if chosen else [value]

    async def edit_value(self) -> None:
        """Give a value other repositories, as the console's form does with the value's identity."""
        project = self._rng.choice(self._projects)
        admin, values = self._admin_of(project), self._values[project.name]
        if not (bound := [one for one in values if one.owners]):
            return
        value, paths = self._rng.choice(bound), self._rng.sample(_PATHS, self._rng.choice((1, 2)))
        items = (await self._call(admin, "GET secrets", project))["items"]
        [shown] = [one for one in items if one["name"] == _NAME and one["repositories"] == list(value.owners)]
        is_free = all(one is value or one.owners.keys().isdisjoint(paths) for one in values)
        query = {"repository_id": shown["repository_ids"][0]}
        if await self._send(admin, "PUT", project, is_free, query=query, json={"repositories": paths}):
            value.owners = self._owners(project, paths)

    async def remove_value(self) -> None:
        who, project = self._a_keeper()
        values, path = self._values[project.name], self._rng.choice(("", *_PATHS))
        chosen = [one for one in values if not path or list(one.owners) == [path]]
        is_expected = len(chosen) == 1 and who.has("admin" if chosen[0].owners else "editor", project)
        if await self._send(who, "DELETE", project, is_expected, query={"repository": path} if path else {}):
            values.remove(chosen[0])

    async def rotate_key(self) -> None:
        await self._call(self._operator, "POST secrets/rotate", self._projects[0])

    async def _send(self, who: Person, method: str, project: Project, is_expected: bool, **request: Any) -> bool:
        """Send a change of the secret, check that it is accepted exactly if `is_expected`, and return that."""
        query = {"project": project.name} | request.pop("query", {})
        headers = {"Authorization": who.token and f"Bearer {who.token}"} | request.pop("headers", {})
        status, answer = await self._cluster.api.call(method, _ROUTE, params=query, headers=headers, **request)
        what = f"{who.name} in {project.name}: {method} {query.get('repository', '')} {request} {status}"
        self.stage.history.append(what)
        if status >= 500 or (status >= 400 and is_expected):
            raise Violation("legitimate", f"{what} {answer}")
        if status < 400 and not is_expected:
            raise Violation("no-loss" if who.has("admin", project) else "role", f"{what} {answer}")
        self.stage.oracle.reached["a refused change"] += not is_expected
        return is_expected

    def _a_keeper(self) -> tuple[Person, Project]:
        return self._somebody(self._rng.choice(("admin", "admin", "editor")))

    def _some_paths(self) -> list[str]:
        return self._rng.sample(_PATHS, self._rng.choice((0, 1, 1, 1, 1, 1, 2)))

    def _a_text(self) -> str:
        return f"value-of-event-{self.stage.now}"

    def _owners(self, project: Project, paths: list[str]) -> dict[str, int]:
        return {path: self._additions[project.name, path] for path in paths}

    # --- repositories and runs ---------------------------------------------------------------------------------------

    async def push(self) -> None:
        self._commit(self._rng.choice(_PATHS), self._rng.choice((MAIN, MAIN, BRANCHES + "topic")))
        await self._poll_all()

    async def open_fork(self) -> None:
        forge = self._forge.by_path[self._rng.choice(_PATHS)]
        forge.open_fork(self._stranger, self._a_pipeline_with_secret())
        ref, commit = list(forge.pushes)[-1]
        self._commits[commit] = _Commit(forge.path, ref, is_fork=True)
        await self._poll_all()

    async def add_again(self) -> None:
        project, path = self._rng.choice(self._projects), self._rng.choice(_PATHS)
        await self._execute(share=1)
        await self._call(self._admin_of(project), "DELETE repositories/{name}", project, path)
        self._additions[project.name, path] += 1
        await self._register_repository(project, path)
        await self._poll_all()

    async def retry(self) -> None:
        if ended := [one for one in self._started if one not in self._cluster.held]:
            run_id = self._rng.choice(ended[-12:])
            project = self._started[run_id].project
            if made := await self._call(self._operator, "POST runs/{id}/retry", project, run_id, {}, may_fail=True):
                self._started[made["id"]] = self._started[run_id]

    async def restart_master(self) -> None:
        await self._execute(share=1)
        await self._cluster.aclose()
        await self._cluster.start(is_old=False)
        await self._poll_all()

    async def work(self) -> None:
        await self._execute(share=0.7)

    def _a_pipeline_with_secret(self) -> Pipeline:
        self.stage.codes.append(code := Code(len(self.stage.codes), self._stranger, (_NAME,)))
        return Pipeline(own=code)

    def _commit(self, path: str, ref: str) -> None:
        push = self._forge.by_path[path].push(self._a_developer(), ref, self._a_pipeline_with_secret())
        self._commits[push.commit] = _Commit(path, ref)

    async def _register_repository(self, project: Project, path: str) -> None:
        body = {"forge": "git", "path": path, "poll_s": NEVER_S, "forks": "run"}
        await self._call(self._admin_of(project), "PUT repositories/{name}", project, path, body)

    async def _poll_all(self) -> None:
        self._forge.outbox.clear()
        for project in self._projects:
            await self._cluster.poll(project.name)
            await self._note_runs()

    async def _note_runs(self) -> None:
        """Record which commit each new run is for, in an order that does not depend on the runs' ids."""
        await self._cluster.receive_tasks()
        commits, found = list(self._commits), []
        for run_id in self._cluster.held.keys() - self._started.keys():
            [(name, commit)] = await self._cluster.rows(_RUN, run_id)
            found.append((name, commits.index(commit), run_id))
        for name, number, run_id in sorted(found):
            project, commit = next(one for one in self._projects if one.name == name), self._commits[commits[number]]
            self._started[run_id] = _Started(project, commit, self._additions[name, commit.path])

    async def _execute(self, *, share: float) -> None:
        for run_id in [one for one in self._started if one in self._cluster.held and self._rng.random() < share]:
            assign = self._cluster.held[run_id]
            self._check(self._started[run_id], await self._cluster.ask_for_secrets(assign))
            await self._cluster.finish(assign, has_started=True, has_passed=True)

    def _check(self, run: _Started, answer: dict[str, str] | str) -> None:
        given = None if isinstance(answer, str) else answer[_NAME]
        expected = next((one.text for one in self._values[run.project.name] if self._is_for(one, run)), None)
        what = f"a run of {run.commit.ref} in {run.commit.path} of {run.project.name}"
        self.stage.history.append(f"{what} gets {given}")
        if given != expected:
            raise Violation("of-repository" if given else "legitimate", f"{what} got {answer}, not {expected}")
        kind = "a refused run" if given is None else "a value"
        self.stage.oracle.reached[kind] += 1
        self.stage.oracle.reached["one of several values"] += bool(given) and len(self._values[run.project.name]) > 1

    def _is_for(self, value: _Value, run: _Started) -> bool:
        if run.commit.is_fork:
            return False
        if not value.owners:
            return not run.project.is_strict
        is_current = run.addition == self._additions[run.project.name, run.commit.path]
        is_of_ref = run.commit.ref == MAIN or not value.is_main_only
        return is_current and is_of_ref and value.owners.get(run.commit.path) == run.addition
