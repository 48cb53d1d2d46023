"""Generates one history of remote runs, pushes, forks and changes of users and repositories."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from pistage.core.plans.git import BRANCHES
from tests.support.access_simulator.cluster import NEVER_S, Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import MAIN, REPOSITORY, Person, Project
from tests.support.access_simulator.remote.executor import RemoteExecutor
from tests.support.access_simulator.remote.ground_truth import OPEN, PATHS, SECRETS, Scope, Started, Tree
from tests.support.access_simulator.world import World
from tests.support.master.fake_receiver import FakeReceiver, a_receiver
from tests.support.master.uploaded_trees import TreeBundle, bundle_of, submission_of
from tests.support.raft_simulator.violation import Violation

#: The roles of each user in `shop` and `bank`. Few editors, so that each has several runs of a repository.
_USERS = {
    "ada": {"shop": "admin", "bank": "viewer"},
    "bea": {"shop": "runner", "bank": "admin"},
    "eddy": {"shop": "editor", "bank": "editor"},
    "finn": {"shop": "visitor", "bank": "editor"},
}
_EVENTS = (
    {"event": "push", "branch": "main"},
    {"event": "tag", "tag": "v1"},
    {"event": "pull_request", "pull_request": {"number": 1, "branch": "main", "base": "main"}},
)
_BELOW_RUN = ("", "/events", "/logs", "/summaries", "/tests", "/problems", "/artifacts")
_OF_COMMIT = "SELECT id, name, git_ref FROM run WHERE project = ? AND git_commit = ? AND git_ref NOT NULL"
_WAITS = {
    "name": "Waits",
    "schedule": {"cron": "0 0 29 2 *"},
    "tasks": {"inputs": {"wait": {"runs": [f"{REPOSITORY}/CI"], "timeout": "20h"}}},
}


class RemoteWorld(World):
    """Project `shop` is public, and `bank` is strict for odd seeds. Both have both repositories."""

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self.stage.is_old = False
        self._executor = RemoteExecutor(cluster, self.stage)
        self._reached = self.stage.oracle.reached
        self._additions = {(project.name, path): 0 for project in self._projects for path in PATHS}
        self._mains: dict[str, Tree] = {}  # by path
        self._uploads: list[tuple[str, Tree]] = []  # each with the path of its repository
        self._sent: dict[tuple[str, Person], set[str]] = defaultdict(set)  # digests, by project and user
        self._followed: set[tuple[str, str]] = set()
        self._waiting_run = ""
        self._seen_by_visitor = b""

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        actions = {self.run_remotely: 30, self.work: 16, self.push: 10, self.retry: 8, self.open_fork: 2}
        actions |= {self.probe_blocks: 5, self.look_as_visitor: 3, self.look_as_member: 2, self.add_again: 1}
        actions |= {self.replace_user: 2, self.restart_master: 0.5}
        async with a_receiver() as receiver:
            await self._set_up_projects(receiver)
            for now, action in enumerate(self._rng.choices(list(actions), list(actions.values()), k=events), 1):
                self.stage.now = now
                self.stage.history.append(f"{now}. {action.__name__}")
                await action()
            await self._executor.finish(self._executor.held)
            await self._check_outside(receiver)

    async def _check_outside(self, receiver: FakeReceiver) -> None:
        """Check what the provider, the notification channel and the waiting run have learned."""
        await self._executor.check_effects()
        await self.look_as_visitor()
        statuses = [kept.statuses for forge in self._forge.by_path.values() for kept in forge.repositories.values()]
        self._refuse_mention("remote-effect", "a commit status", json.dumps(statuses))
        self._refuse_mention("remote-effect", "a notification", str([one.body for one in receiver.got]))
        waiting = await self._call(self._operator, "GET runs/{id}", self._projects[0], self._waiting_run)
        if waiting["finished_at"]:
            raise Violation("remote-effect", f"the run that waits for a scheduled time is {waiting['state']}")

    # --- set-up ------------------------------------------------------------------------------------------------------

    async def _set_up_projects(self, receiver: FakeReceiver) -> None:
        shop, bank = self._projects
        self._cluster.settings["notice_allow"] = ("127.0.0.0/8",)
        await self._cluster.start(is_old=False)
        for project in self._projects:
            body = {"is_public": project is shop, "is_strict": project is bank and self.seed % 2 == 1}
            await self._configure(project, f"projects/{project.name}", body)
            await self._configure(project, "forges/git", self._forge.body)
        for name, roles in _USERS.items():
            await self._add_member(Person(name, roles))
        self._forge.add_sibling(PATHS[1])
        for path in PATHS:
            self._mains[path] = Tree()
            self._forge.by_path[path].push(self._stranger, MAIN, Tree())
        for project in self._projects:
            await self._set_up_project(project, receiver)
        await self._request(self._operator, "POST", shop, "runs", json=_WAITS)
        _, run = await self._request(self._operator, "POST", shop, "schedules/Waits/run", json={"at": "2024-02-29"})
        self._waiting_run = run["id"]
        await self._watch_as_visitor()

    async def _set_up_project(self, project: Project, receiver: FakeReceiver) -> None:
        chat = {"url": receiver.url, "on": ["always"], "allows_untrusted": True}
        await self._configure(project, "notices/chat", chat)
        for name in (OPEN, "closed"):
            login = {"username": "ci", "password": f"value-{project.name}-login-{name}", "untrusted": name == OPEN}
            await self._configure(project, f"registries/{name}.test", login)
            action = {"name": name, "run": f"echo action-{name}"}
            await self._configure(project, f"actions/{name}?untrusted={int(name == OPEN)}", action)
        for path in PATHS:
            await self._register_repository(project, path)
            await self._follow(project, f"{path}/CI")
        await self._set_secrets(project, SECRETS)

    async def _register_repository(self, project: Project, path: str) -> None:
        body = {"forge": "git", "path": path, "poll_s": NEVER_S, "forks": "run"}
        await self._call(self._admin_of(project), "PUT repositories/{name}", project, path, body)
        await self._cluster.poll(project.name)
        self._additions[project.name, path] += 1

    async def _set_secrets(self, project: Project, names: Iterable[str]) -> None:
        for name in names:
            await self._configure(project, f"secrets/{name}", SECRETS[name] | {"value": f"value-{project.name}-{name}"})

    async def _follow(self, project: Project, name: str) -> None:
        """Register a pipeline that needs no agent, and runs after each run with this name."""
        if (project.name, name) not in self._followed:
            self._followed.add((project.name, name))
            follower = {"name": f"Follows {len(self._followed)}", "after": {"pipeline": name, "state": "ended"}}
            body = follower | {"tasks": {"pause": {"wait": "0s"}}}
            await self._request(self._admin_of(project), "POST", project, "runs", json=body)

    async def _add_member(self, who: Person) -> None:
        await self._configure(self._projects[0], f"users/{who.name}", {"kind": "local"})
        for project in (one for one in self._projects if who.has("viewer", one)):
            await self._configure(project, f"members/{who.name}", {"role": who.roles[project.name]})
        _, made = await self._cluster.api.call("POST", "/api/v1/tokens", json={"user": who.name, "all_projects": True})
        who.token = made["token"]
        self._people.append(who)

    # --- remote runs -------------------------------------------------------------------------------------------------

    async def run_remotely(self) -> None:
        """Upload a tree and run it. It is often that of main, or has one of its commits and a simulated event."""
        rng = self._rng
        (who, project), path = self._an_editor(), rng.choice((*PATHS, REPOSITORY))
        scope = Scope(project, path, self._additions[project.name, path], user=who)
        tree = self._mains[path] if rng.random() < 0.35 else self._a_tree(is_remote=True)
        await self._executor.finish(run for run in self._executor.held if run.scope == scope)
        bundle = bundle_of(tree.texts())
        await self._upload(who, project, bundle)
        facts = {"branch": rng.choice(("main", "main", "topic")), "commit": self._forge.by_path[path].refs[MAIN]}
        if rng.random() < 0.4:
            facts["simulated"] = json.dumps(rng.choice(_EVENTS))
        body = submission_of(tree.texts(), path, bundle.name, **facts) | {"fresh": rng.random() < 0.15}
        async with self._executor.without_effect():
            may_fail = tree.action == "closed"
            if run := await self._call(who, "POST runs with a definition", project, body=body, may_fail=may_fail):
                self._executor.note(Started(run["id"], run["name"], scope, tree, is_fresh=body["fresh"]))
                self._uploads.append((path, tree))
        if run:
            await self._follow(project, run["name"])
        await self._executor.check_effects()

    async def _upload(self, who: Person, project: Project, bundle: TreeBundle) -> None:
        for digest in await self._ask_missing(who, project, bundle):
            status, answer = await self._request(
                who, "PUT", project, f"trees/blocks/{digest}", data=bundle.blocks[digest]
            )
            if (status == 204) != who.has("editor", project):
                raise Violation("role" if status == 204 else "legitimate", f"{who.name} uploads: {status} {answer}")
            if status == 204:
                self._sent[project.name, who].add(digest)

    async def _ask_missing(self, who: Person, project: Project, bundle: TreeBundle) -> list[str]:
        """Return the blocks to upload, and check that no block counts as present unless the user has sent it."""
        blocks = [{"digest": digest, "length": len(block)} for digest, block in bundle.blocks.items()]
        status, answer = await self._request(who, "POST", project, "trees/blocks/missing", json={"blocks": blocks})
        if (status == 200) != who.has("editor", project):
            raise Violation("role" if status == 200 else "legitimate", f"{who.name} asks for blocks: {status} {answer}")
        if status != 200:
            return list(bundle.blocks)
        present = bundle.blocks.keys() - answer["missing"]
        if not present <= self._sent[project.name, who]:
            raise Violation("remote-blocks", f"{who.name} in {project.name} learned that others have stored a block")
        self._reached["a block that is not sent again"] += len(present)
        return list(answer["missing"])

    async def probe_blocks(self) -> None:
        """Name a tree that only others have uploaded. The answers must be those for a tree that nobody has."""
        who, project = self._an_editor()
        others = [one for one in self._uploads if bundle_of(one[1].texts()).name not in self._sent[project.name, who]]
        if not others:
            return
        path, tree = self._rng.choice(others)
        bundle = bundle_of(tree.texts())
        await self._ask_missing(who, project, bundle)
        answers = []
        for name in (bundle.name, bundle_of({"unknown": "file"}).name):
            status, answer = await self._request(
                who, "POST", project, "runs", json=submission_of(tree.texts(), path, name)
            )
            answers.append((status, answer.get("code"), answer.get("detail"), answer.get("hint")))
        if answers[0] != answers[1] or answers[0][0] < 400:
            raise Violation("remote-blocks", f"{who.name} in {project.name} got {answers[0]}, but else {answers[1]}")
        self._reached["a tree of somebody else"] += 1

    async def retry(self) -> None:
        """Retry a run that has ended, often as another user. A removed user or repository may prevent that."""
        ended = [run for run in self._executor.runs.values() if run.id not in self._cluster.held]
        if not ended:
            return
        run = self._rng.choice(ended[-12:])
        scope = run.scope
        who, _ = self._somebody("runner", scope.project)
        if run.is_remote and self._rng.random() < 0.4:
            who = scope.user
        await self._executor.finish(one for one in self._executor.held if self._may_block(one.scope, scope))
        original_id = run.original_id or run.id  # an unfinished retry of it would forbid this one, whoever started it
        await self._executor.finish(one for one in self._executor.held if one.original_id == original_id)
        is_current = scope.addition == self._additions[scope.project.name, scope.path]
        must_start = run.is_remote and is_current and not scope.user.is_removed
        async with self._executor.without_effect(is_checked=run.is_remote):
            if made := await self._call(
                who, "POST runs/{id}/retry", scope.project, run.id, {}, may_fail=not must_start
            ):
                self._note_retry(made["id"], run, who)

    def _note_retry(self, run_id: str, run: Started, who: Person) -> None:
        scope = run.scope
        if run.is_remote and (who is not scope.user or scope.ref):
            scope = replace(scope, ref=f"retry {self.stage.now}")
            self._reached["a retry by another user"] += 1
        original_id = run.original_id or run.id
        self._executor.note(Started(run_id, run.name, scope, run.tree, is_retry=True, original_id=original_id))

    async def work(self) -> None:
        for run in self._executor.held:
            if self._rng.random() < 0.6:
                await self._executor.execute(run, has_passed=self._rng.random() < (0.6 if run.is_remote else 0.9))

    # --- repositories ------------------------------------------------------------------------------------------------

    async def push(self) -> None:
        path, ref = self._rng.choice((*PATHS, REPOSITORY)), self._rng.choice((MAIN, MAIN, MAIN, BRANCHES + "topic"))
        recent = [tree for _, tree in self._uploads[-5:] if tree.name == "CI" and not tree.waits]
        tree = self._rng.choice(recent) if recent and self._rng.random() < 0.3 else self._a_tree(is_remote=False)
        await self._finish_branches()
        commit = self._forge.by_path[path].push(self._stranger, ref, tree).commit
        if ref == MAIN:
            self._mains[path] = tree
        await self._note_runs_of(path, commit, tree)
        if self._rng.random() < 0.6:
            await self._finish_branches()

    async def open_fork(self) -> None:
        forge, tree = self._forge.by_path[self._rng.choice(PATHS)], Tree(has_cache=True, builds=True)
        await self._finish_branches()
        forge.open_fork(self._stranger, tree)
        await self._note_runs_of(forge.path, list(forge.pushes)[-1][1], tree)

    async def add_again(self) -> None:
        """Remove a repository from a project and add it again. Its remote runs may still be running."""
        project, path = self._rng.choice(self._projects), self._rng.choice(PATHS)
        await self._finish_branches()
        await self._call(self._admin_of(project), "DELETE repositories/{name}", project, path)
        self._executor.oracle.note_removal(Scope(project, path, self._additions[project.name, path]))
        await self._register_repository(project, path)
        # The other secrets stay as they are, because a new value ends the reuse of results.
        await self._set_secrets(project, [name for name, rule in SECRETS.items() if "repositories" in rule])
        await self._executor.receive_tasks()

    async def _note_runs_of(self, path: str, commit: str, tree: Tree) -> None:
        self._forge.outbox.clear()
        for project in self._projects:
            await self._cluster.poll(project.name)
            for run_id, name, ref in await self._cluster.rows(_OF_COMMIT, project.name, commit):
                scope = Scope(project, path, self._additions[project.name, path], ref)
                self._executor.note(Started(run_id, name, scope, tree))
            await self._executor.receive_tasks()

    async def _finish_branches(self) -> None:
        """Finish the runs that a new run of a branch may wait for or cancel."""
        await self._executor.finish(run for run in self._executor.held if not run.is_remote)

    def _may_block(self, held: Scope, new: Scope) -> bool:
        return held == new if new.user else held.user is None

    # --- users and masters -------------------------------------------------------------------------------------------

    async def replace_user(self) -> None:
        """Remove an editor, and give the name to another user."""
        await self._executor.finish(self._executor.held)  # a removal cancels the user's runs
        gone = self._rng.choice([one for one in self._people if one.name in {"eddy", "finn"} and not one.is_removed])
        await self._call(self._operator, "DELETE users/{name}", self._projects[0], gone.name)
        gone.is_removed = True
        await self._add_member(Person(gone.name, gone.roles))

    async def restart_master(self) -> None:
        await self._executor.finish(self._executor.held)
        await self.look_as_visitor()
        await self._cluster.aclose()
        await self._cluster.start(is_old=False)
        await self._watch_as_visitor()

    # --- readers -----------------------------------------------------------------------------------------------------

    async def look_as_visitor(self) -> None:
        """Read the public project without a token, or as a user of the other project."""
        shop = self._projects[0]
        who = self._rng.choice([one for one in self._people if not (one.has("viewer", shop) or one.is_removed)])
        for route in ("runs", "runs?event=local", "pipelines", "statistics", "logs?grep=work"):
            status, answer = await self._request(who, "GET", shop, route)
            self._refuse_mention("remote-hidden", f"{route} for {who.name} ({status})", json.dumps(answer))
        for run in [one for one in self._executor.remote_runs if one.scope.project is shop][-2:]:
            for name in (run.id, quote(f"{run.name}#1", safe="")):
                route = f"runs/{name}{self._rng.choice(_BELOW_RUN)}"
                status, answer = await self._request(who, "GET", shop, route)
                if status not in {401, 403, 404}:
                    raise Violation("remote-hidden", f"{who.name} read {route}: {status} {answer}")
                self._reached["a run hidden from a visitor"] += 1
        self._seen_by_visitor += self._events.content.read_nowait()
        self._refuse_mention("remote-hidden", "a visitor's event stream", self._seen_by_visitor.decode(errors="ignore"))
        self._reached["a run in a visitor's events"] += b"event: run" in self._seen_by_visitor

    async def _watch_as_visitor(self) -> None:
        api, headers = self._cluster.api, {"Authorization": "", "Accept": "text/event-stream"}
        request = api.session.get(f"{api.url}/api/v1/events?project=shop", headers=headers, timeout=None)
        self._events = await self._cluster.enter(request)
        assert self._events.ok, await self._events.text()

    async def look_as_member(self) -> None:
        """Check that a remote run is marked with its user, and is not among the repository's runs."""
        for run in self._executor.remote_runs[-1:]:
            project, path = run.scope.project, run.scope.path
            who = self._admin_of(project)
            shown = await self._call(who, "GET runs/{id}", project, run.id)
            if shown["git"]["remote"]["user"] != run.scope.user.name:
                raise Violation("legitimate", f"{run} is shown as {shown['git']}")
            routes = (f"repositories/{quote(path, safe='')}", f"runs?repository={path}&branch=main", "statistics")
            for route in routes:
                status, answer = await self._request(who, "GET", project, route)
                assert status == 200, answer
                self._refuse_mention("remote-hidden", route, json.dumps(answer))

    def _refuse_mention(self, invariant: str, place: str, text: str) -> None:
        for run in self._executor.remote_runs:
            if run.id in text or f'"{run.name}"' in text:
                raise Violation(invariant, f"{place} mentions {run}: {text[:2000]}")

    # --- choices and requests ----------------------------------------------------------------------------------------

    def _an_editor(self) -> tuple[Person, Project]:
        return self._somebody("editor", self._rng.choice((*self._projects, self._projects[0])))

    def _a_tree(self, *, is_remote: bool) -> Tree:
        """Choose a tree. Each asks for at most one grant, whose refusal would hide that of another."""
        rng = self._rng
        tree = Tree(rng.randrange(2), has_cache=rng.random() < 0.7, overflow=rng.choice(("", "queue", "cancel-old")))
        if is_remote and rng.random() < 0.1:
            tree = replace(tree, name="Lint")
        with_reuse = replace(tree, reuses=rng.random() < 0.7)
        secret = rng.choice([*SECRETS, OPEN, OPEN])
        return rng.choice(
            [
                *[with_reuse] * 5,
                *[replace(with_reuse, secret=secret)] * 3,
                replace(tree, secret=secret, is_optional=secret != OPEN),
                *[replace(with_reuse, registry=rng.choice((OPEN, "closed")))] * 2,
                replace(tree, action=rng.choice((OPEN, OPEN, "closed"))),
                replace(tree, token=rng.choice(("id_tokens", "provider_token"))),
                replace(tree, deploys=True),
                *[replace(tree, builds=True)] * 2,
                replace(tree, waits=is_remote),
            ]
        )

    async def _configure(self, project: Project, route: str, body: dict[str, Any]) -> None:
        status, answer = await self._request(self._operator, "PUT", project, route, json=body)
        assert status < 300, (route, answer)

    async def _request(self, who: Person, method: str, project: Project, route: str, **sent: Any) -> tuple[int, Any]:
        headers = {"Authorization": who.token and f"Bearer {who.token}"}
        query = {} if route.startswith(("projects/", "users/")) else {"project": project.name}
        status, answer = await self._cluster.api.call(method, f"/api/v1/{route}", params=query, headers=headers, **sent)
        if status >= 500:
            raise Violation("legitimate", f"{who.name} in {project.name}: {method} {route} {status} {answer}")
        return status, answer
