"""Generates one history of two repositories that deploy to environments with the same names, under changing rules."""

from __future__ import annotations

import hashlib
import hmac
import json
from dataclasses import replace
from typing import Any, NamedTuple

from pistage.core.plans.git import BRANCHES, TAGS
from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import (
    MAIN,
    REPOSITORY,
    SHARED,
    Code,
    EnvironmentModel,
    Person,
    Pipeline,
    Run,
)
from tests.support.access_simulator.world import World, rule_of
from tests.support.raft_simulator.violation import Violation

_SIBLING, _TOPIC = "shop/api", BRANCHES + "topic"
_PATHS = (REPOSITORY, _SIBLING)
_FAILED = "SELECT 1 FROM run WHERE id = ? AND state = 'failed'"
_PRODUCTION, _STAGING = "production", "staging"
#: The secrets, by the name and repository of their first environment. The sibling's `staging` starts without a rule.
_SECRETS = {
    (_PRODUCTION, REPOSITORY): "app-key",
    (_STAGING, REPOSITORY): "test-key",
    (_PRODUCTION, _SIBLING): "api-key",
}
_REFS = (
    {"branches": ["main"]},
    {"branches": ["main"], "tags": ["v*"]},
    {"branches": ["m*"]},
    {"tags": ["v*"]},
    {"tags": []},
)
_APPROVERS = ([], [], ["role:runner"], ["role:runner"], ["role:editor"], ["eddy", "rita", "rolf"], ["ada", "bea"])
_ENVIRONMENT = "environments/{name}"


class _Webhook(NamedTuple):
    creator: Person
    pipeline: Pipeline
    is_untrusted: bool
    secret: str


class EnvironmentWorld(World):
    """A history in which most tasks deploy.

    Only one project keeps the repositories, because Git takes most of the time. It is strict for half of the seeds.
    The seed number also selects the first event, so that each mutant has a seed that detects it early.
    """

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self.stage.is_old = False
        self._home = self._projects[seed // 2 % 2]
        self._queue = Person("merge-queue", {}, login="github-merge-queue[bot]", account_id=8)
        self._webhook: _Webhook | None = None
        self._is_set_up = False

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        rng, stage = self._rng, self.stage
        await self._set_up()
        actions = {self.work: 22, self.approve: 30, self.push: 8, self.set_rule: 5, self.roll_back: 5, self.read: 2}
        rare = [self.start_old_commit, self.merge_batch, self.use_service_token, self.fail_early, self.push_tag]
        rare += [self.start_by_hand, self.retry, self.fire_webhook, self.bind_environment, self.freeze, self.submit]
        rarest = [self.recreate_main, self.recreate, self.share, self.renew, self.set_value, self.register]
        rarest += [self.open_fork, self.restart, self.remove_creator, self.accept, self.bind, self.deliver]
        actions |= {one: rng.choice((1, 2, 4)) for one in rare} | {one: rng.choice((0.3, 1, 2)) for one in rarest}
        openings = [*rare[:3], *rarest[:3]]
        chosen = rng.choices(list(actions), list(actions.values()), k=events - 1)
        for stage.now, action in enumerate([openings[self.seed % len(openings)], *chosen], 1):
            stage.history.append(f"{stage.now}. {action.__name__}")
            self._hide_answers(action)
            await action()
            await self.resume()
            await stage.receive_tasks()
            stage.oracle.check_statuses()
        await self._finish_work()
        if not self._forge.may_hide:
            await self._check_progress()

    async def _set_up(self) -> None:
        """Add the second repository, and protect the environments with the two commands of the guide."""
        await super()._set_up()
        await self._finish_work()
        home, admin = self._home, self._admin_of(self._home)
        other = next(one for one in self._projects if one is not home)
        await self._call(self._admin_of(other), "DELETE repositories/{name}", other, REPOSITORY)
        self._projects = [home]
        await self._add_user(Person("alf", {home.name: "admin"}))
        sibling = self._forge.add_sibling(_SIBLING)
        sibling.push(self._stranger, MAIN, Pipeline(own=self._a_step(self._operator)))
        await self._add_repository(admin, home, _SIBLING)
        for (name, path), secret in _SECRETS.items():
            body = {"repositories": [path], "approved_by": ["role:runner"] if name == _PRODUCTION else []}
            await self._put(admin, name, path, body | _REFS[1])
            await self._bind(admin, secret, home.environment(name, path))
        self._is_set_up = True

    async def _check_progress(self) -> None:
        """Check that, with an idle agent, a deployment waits only for a person or for the end of a pause."""
        asking = {run for run, _ in await self.stage.waiting()}
        for run in self.stage.undecided():
            is_paused = run.environment.let_through is not None and run.id not in run.environment.let_through
            is_held = run in asking or ((run.environment.is_frozen or is_paused) and not run.is_rollback)
            is_invalid = run.push and run.push.is_fork and run.pipeline.action  # it cannot use registered actions
            is_rejected = is_invalid and await self._cluster.rows(_FAILED, run.id)
            if not (is_held or is_rejected or self.stage.oracle.may_be_cancelled(run)):
                raise Violation("legitimate", f"{self.stage.label(run.id)} neither deploys nor waits for anyone")

    # --- choices -----------------------------------------------------------------------------------------------------

    def _a_forge(self) -> ExploredForge:
        return self._forge.by_path[self._rng.choice((REPOSITORY, *_PATHS))]

    def _a_name(self) -> str:
        return self._rng.choice((_PRODUCTION, _PRODUCTION, _STAGING))

    def _a_step(self, author: Person, *secrets: str, wants_identity: bool = False) -> Code:
        code = self._a_code(author, is_guarded=True)
        code.secrets, code.wants_identity = secrets, wants_identity
        return code

    def _a_pipeline(self, author: Person, *, is_commit: bool, path: str = REPOSITORY) -> Pipeline:
        """Choose a task, usually a deployment with its environment's secret. Most files do not ask for approval.

        A run without a repository deploys only to a name whose environments all have a rule, so that it does not matter
        which of them is meant.
        """
        rng, name = self._rng, self._a_name()
        secret = _SECRETS.get((name, path), "plain")
        usual = [secret] * 16 if is_commit else ["gated"] * 10
        secrets = rng.sample([*usual, *_SECRETS.values(), "of-main", "gated-main"], rng.choice((0, 1, 1)))
        own = self._a_step(author, *secrets, wants_identity=rng.random() < 0.4)
        own.guarded_at = own.guarded_at if is_commit else None
        is_gated = any(one.startswith("gated") for one in secrets)
        approve = rng.choice(("other", "self")) if rng.random() < (0.8 if is_gated else 0.2) else ""
        may_deploy = is_commit or (rng.random() < 0.3 and all(self._home.environment(name, one).rule for one in _PATHS))
        deploys = name if may_deploy and rng.random() < 0.9 else ""
        return Pipeline("Lint" * (rng.random() < 0.06), own, approve, "variable" * is_commit, deploys)

    def _a_release(self, author: Person, path: str) -> Pipeline:
        """Create the guide's task: a deployment to production with its secret, and without `approve`."""
        own = self._a_step(author, _SECRETS[_PRODUCTION, path], wants_identity=True)
        return Pipeline(own=own, manual="variable", deploys=_PRODUCTION)

    def _a_run(self) -> Run | None:
        runs = [one for one in self.stage.runs.values() if one.project is self._home]
        return self._rng.choice([one for one in runs if one.push or not one.pipeline.deploys][-8:] or [None])

    def _a_target(self) -> tuple[str, str]:
        """Choose the name and repository of an environment, usually one that a deployment waits for or holds."""
        busy = [one for one in self.stage.runs.values() if one.locked and one.id in self._cluster.held]
        run = self._rng.choice([*self.stage.undecided()[-3:], *busy, None])
        return (run.pipeline.deploys, run.repository) if run else (self._a_name(), self._a_forge().path)

    # --- environments ------------------------------------------------------------------------------------------------

    async def set_rule(self) -> None:
        (name, path), rng = self._a_target(), self._rng
        is_shared = self._home.environment(name, path).scope == SHARED
        paths = list(_PATHS) if is_shared and rng.random() < 0.7 else [path]
        body = {"repositories": paths, "approved_by": rng.choice(_APPROVERS)} | rng.choice((*_REFS[:2], *_REFS))
        await self._put(self._somebody("admin")[0], name, path, body if rng.random() < 0.88 else {"repositories": []})

    async def _put(self, who: Person, name: str, path: str, body: dict[str, Any], *, may_fail: bool = False) -> None:
        """Set a rule. With `shared`, the environment moves to the project or to the repository, and keeps the rest."""
        home, route = self._home, f"PUT {_ENVIRONMENT}"
        await self.stage.poll(home)  # as setting a rule does
        await self.stage.receive_tasks()
        self.stage.history.append(f"the rule is to be {body}")
        if await self._call(who, route, home, name, body, repository=path, may_fail=may_fail) is None:
            return
        environment = home.environment(name, path)
        if "shared" in body:
            used = [one for one in home.environments.values() if one.name == name and one.is_used]
            if len(used) > 1:
                raise Violation("of-environment", f"two environments with the name {name} were merged")
            environment = next(iter(used), environment)
            environment.scope = SHARED if body["shared"] else path
            home.environments = {key: one for key, one in home.environments.items() if one.name != name}
            home.environments[environment.scope, name] = environment
        environment.rule, environment.is_used = rule_of(home, body), True
        await self.stage.receive_tasks()

    async def share(self) -> None:
        """Return a shared environment to one repository, or share one, usually after removing the other's."""
        (name, path), (who, home) = self._a_target(), self._somebody("admin")
        body = {"approved_by": self._rng.choice(_APPROVERS)} | _REFS[1]
        if home.environment(name, path).scope == SHARED:
            await self._put(who, name, path, body | {"repositories": [path], "shared": False})
            return
        if self._rng.random() < 0.8:
            await self._remove(who, name, next(one for one in _PATHS if one != path))
        await self._put(who, name, path, body | {"repositories": list(_PATHS), "shared": True}, may_fail=True)

    async def recreate(self) -> None:
        """Remove an environment, create it again with the same rule, and deploy there with its former secret."""
        (who, home), secret = self._somebody("admin"), self._rng.choice(list(_SECRETS.values()))
        name, path = home.owners[secret].name, home.owners[secret].scope or REPOSITORY
        await self._remove(who, name, path)
        await self._put(who, name, path, {"repositories": [path], "approved_by": []} | _REFS[0])
        author = self._a_developer()
        self._forge.by_path[path].push(author, MAIN, Pipeline(own=self._a_step(author, secret), deploys=name))
        await self._announce()

    async def _remove(self, who: Person, name: str, path: str) -> None:
        """Cancel the deployments that wait for an environment, finish the running one, and remove it."""
        home, environment = self._home, self._home.environment(name, path)
        for run in [one for one in self.stage.undecided() if one.environment is environment]:
            await self.stage.cancel(self._admin_of(home), run)
        await self._finish_work()
        if await self._call(who, f"DELETE {_ENVIRONMENT}", home, name, repository=path, may_fail=True) is not None:
            del home.environments[environment.scope, name]
            self.stage.oracle.reached["an environment removed"] += 1

    async def bind_environment(self) -> None:
        """Bind a secret, usually one whose environment was removed. An editor's attempt to unbind it must fail."""
        (who, home), rng = self._somebody("admin"), self._rng
        orphans = [key for key, one in _SECRETS.items() if home.owners[one] not in home.environments.values()]
        key = rng.choice(orphans or list(_SECRETS))
        if not who.has("admin", home):
            await self._call(who, "PUT secrets/{name} with a rule", home, _SECRETS[key], {"environments": []})
        elif (environment := home.environment(*key)).rule is not None:
            await self._bind(who, _SECRETS[key], environment)

    async def _bind(self, admin: Person, secret: str, environment: EnvironmentModel) -> None:
        """Bind a secret to an environment, and name its repository only if the name may be ambiguous."""
        home, route = self._home, "PUT secrets/{name} with a rule"
        value, rule = f"value-{home.name}-{secret}-{self.stage.now}", {"environments": [environment.name]}
        is_alone = not any(
            one.is_used for one in home.environments.values() if one.name == environment.name and one is not environment
        )
        body = {"value": value, "repositories": []}
        if not (is_alone and await self._call(admin, route, home, secret, body | rule, may_fail=self._is_set_up)):
            rule["repositories"], added = [environment.scope], home.repositories[environment.scope]
            await self._call(admin, route, home, secret, body | rule)
            home.bound[secret] = added.id, added.additions
        home.rules[secret], home.values[secret], home.owners[secret] = rule, value, environment

    async def freeze(self) -> None:
        """Unfreeze an environment if one is frozen, and otherwise freeze one and perhaps roll back."""
        (name, path), (who, home) = self._a_target(), self._somebody("admin")
        if frozen := next((one for one in home.environments.values() if one.is_frozen), None):
            route, path = f"DELETE {_ENVIRONMENT}/freeze", frozen.scope or path
            frozen.is_frozen = await self._call(who, route, home, frozen.name, repository=path) is None
            return
        environment, route = home.environment(name, path), f"PUT {_ENVIRONMENT}/freeze"
        options = {"repository": path, "may_fail": not environment.is_used}
        if await self._call(who, route, home, name, {"reason": "an incident"}, **options) is not None:
            environment.is_frozen = environment.is_used = True
            await self.roll_back()

    async def read(self) -> None:
        """Check that the current deployment of each unlocked environment is the last one that started a step."""
        await self.stage.receive_tasks()
        busy = [one.locked for one in self.stage.runs.values() if one.id in self._cluster.held]
        for environment in [one for one in self._home.environments.values() if one.is_used and one not in busy]:
            route, name = f"GET {_ENVIRONMENT}", environment.name
            shown = await self._call(self._operator, route, self._home, name, repository=environment.scope)
            current = shown["current"] and shown["current"]["run_id"]
            if current != next((one.id for one in reversed(environment.started)), None):
                raise Violation("no-effect", f"{name} of {environment.scope!r} shows {self.stage.label(current)}")

    async def fail_early(self) -> None:
        """Fail the deployments that hold a lock before their first step, as a failed image pull does."""
        for run in [one for one in self.stage.runs.values() if one.locked and one.id in self._cluster.held]:
            await self._cluster.finish(self._cluster.held[run.id], has_started=False, has_passed=False)
            self.stage.oracle.reached["a deployment without a step"] += 1
        await self.read()

    # --- the forge ---------------------------------------------------------------------------------------------------

    async def push(self) -> None:
        who, ref = self._a_developer(), self._rng.choice((MAIN, MAIN, MAIN, MAIN, _TOPIC))
        forge = self._a_forge()
        forge.push(who, ref, self._a_pipeline(who, is_commit=True, path=forge.path))
        await self._announce()

    async def push_tag(self) -> None:
        """Tag a recent commit of any branch. Some tags are named like a branch or match no rule."""
        forge, rng = self._a_forge(), self._rng
        push = rng.choice([one for one in forge.pushes.values() if one.ref.startswith(BRANCHES)][-4:])
        if (ref := TAGS + rng.choice((*[f"v{self.stage.now}"] * 3, "main", f"x{self.stage.now}"))) not in forge.refs:
            forge.push(self._a_developer(), ref, push.pipeline, push.commit)
            await self._announce()

    async def merge_batch(self) -> None:
        """Merge pull requests through a merge queue. The author of the first one tries to approve the push."""
        runners = [one for one in self._people if one.login and one.has("runner", self._home)]
        authors, forge = self._rng.sample(runners, self._rng.choice((2, 3))), self._a_forge()
        push = forge.merge_batch(self._queue, [(one, self._a_release(one, forge.path)) for one in authors])
        await self._announce()
        await self._approve_as(authors[0], [one for one in self.stage.runs.values() if one.push is push])

    async def recreate_main(self) -> None:
        """Delete `main` and push a new one between two polls. The provider usually reports only the push.

        A default branch cannot be deleted, so it is first renamed, and an admin renews its successor.
        """
        forge, who = self._a_forge(), self._a_developer()
        if forge.default_refs[-1] == MAIN:
            forge.rename_main(who)
            forge.push(who, MAIN, Pipeline(own=self._a_step(who)))
            await self._deliver_all()
            await self._announce()
            await self._renew(self._admin_of(self._home), self._home, forge)
        if not self._home.repositories[forge.path].seen_mains - {forge.deletions}:
            forge.protected_mains.add(forge.deletions)
        await self._announce()
        forge.delete_main(who)
        if self._rng.random() < 0.6:
            forge.outbox.clear()
        forge.push(who, MAIN, Pipeline(own=self._a_step(who, wants_identity=True)))
        await self._announce()
        await self._finish_work()
        if self._rng.random() < 0.6:
            forge.push(who, MAIN, self._a_pipeline(who, is_commit=True, path=forge.path))
            await self._announce()
        if self._rng.random() < 0.7 or self.stage.now == 1:  # or the rest of the seed would deploy little
            await self.renew()

    async def renew(self) -> None:
        who, home = self._somebody("admin")
        await self._deliver_all()
        await self.poll()
        await self.stage.receive_tasks()
        for forge in self._forge.by_path.values():
            await self._renew(who, home, forge)

    async def _announce(self) -> None:
        """Let the masters find the new commits, usually through their webhooks."""
        if self._rng.random() < 0.9:
            await self._deliver_all()
        await self.poll()
        await self.stage.receive_tasks()

    # --- runs --------------------------------------------------------------------------------------------------------

    async def start_by_hand(self) -> None:
        """Start a manual run at a tag, or at one of the last commits of a branch."""
        forge, rng = self._a_forge(), self._rng
        ref = rng.choice([MAIN, MAIN, MAIN, *[one for one in forge.refs if one.startswith((BRANCHES, TAGS))][-2:]])
        commit = rng.choice([forge.refs[ref], *forge.history_of(ref)[: 1 if ref.startswith(TAGS) else 4]])
        await self._start_by_hand(*self._somebody("runner"), ref, commit, forge.path)

    async def start_old_commit(self) -> None:
        """Add `approve` and `deploys` to a file, and start the commit before, which lacks one of them or both."""
        forge, who, name = self._a_forge(), self._a_developer(), self._a_name()
        secrets, deploys = (
            self._rng.choice(((), (_SECRETS.get((name, forge.path), "plain"),))),
            self._rng.choice(("", name)),
        )
        old = Pipeline(own=self._a_step(who, *secrets, wants_identity=True), manual="variable", deploys=deploys)
        for pipeline in (old, replace(old, approve="other", deploys=name, manual="")):
            forge.push(who, MAIN, pipeline)
            await self._announce()
        await self._start_by_hand(*self._somebody("runner"), MAIN, forge.history_of(MAIN)[1], forge.path)
        self.stage.oracle.reached["a manual run of an old commit"] += 1
        await self.stage.receive_tasks()
        await self.work()

    async def _approve_as(self, who: Person, runs: list[Run]) -> None:
        await self.stage.receive_tasks()
        for run, task in await self.stage.waiting():
            if run in runs:
                await self.stage.approve(who, run, task)

    # --- service tokens and webhooks ---------------------------------------------------------------------------------

    async def use_service_token(self) -> None:
        """Create a service account's token as an admin, start a run with it, and try to approve that as the admin."""
        home, rng = self._home, self._rng
        creator = rng.choice([one for one in self._people if one.has("admin", home) and not one.is_service])
        account, token = next(one for one in self._people if one.name == "robot"), creator.token
        for _ in range(rng.choice((1, 1, 2))):  # the second token is created with the first
            body, headers = {"user": account.name, "project": home.name}, {"Authorization": f"Bearer {token}"}
            status, made = await self._cluster.api.call("POST", "/api/v1/tokens", json=body, headers=headers)
            assert status == 201, made
            token = made["token"]
        self._people.append(robot := replace(account, token=token, creator=creator))
        if robot.has("editor", home) and rng.random() < 0.4:
            await self._add_webhook(robot)
            await self.fire_webhook()
        else:
            forge, author = self._a_forge(), self._a_developer()
            commit = forge.push(author, MAIN, self._a_release(author, forge.path)).commit
            await self._announce()
            await self._start_by_hand(robot, home, MAIN, commit, forge.path)
        runs = [one for one in self.stage.runs.values() if one.owner is robot]
        await self._approve_as(creator, runs)
        self.stage.oracle.reached["a run with a service token"] += len(runs)

    async def remove_creator(self) -> None:
        """Remove the second admin, which revokes the tokens that they created, and fire the webhook."""
        creator = next(one for one in self._people if one.name == "alf")
        if any(one.creator is creator and not one.is_removed for one in self._people):
            await self._call(self._operator, "DELETE users/{name}", self._home, creator.name)
            for one in self._people:
                one.is_removed |= creator in one.with_creator
            await self.fire_webhook()

    async def _add_webhook(self, who: Person) -> None:
        pipeline, is_untrusted = self._a_pipeline(who, is_commit=False), self._rng.random() < 0.2
        pipeline = replace(pipeline, action="")  # untrusted runs cannot use registered actions
        secret = f"the-secret-of-event-{self.stage.now}"
        body = {"definition": json.dumps(pipeline.written()), "secret": secret, "untrusted": is_untrusted}
        if await self._call(who, "PUT webhooks/{name}", self._home, "release", body) is not None:
            self._webhook = _Webhook(who, pipeline, is_untrusted, secret)

    async def fire_webhook(self) -> None:
        """Send a signed request to the project's own webhook, whose creator counts as the starter."""
        if self._webhook is None or self._webhook.pipeline.deploys or self._rng.random() < 0.3:
            await self._add_webhook(self._somebody("editor")[0])
        if self._webhook is None:
            return
        (creator, pipeline, is_untrusted, secret), body = self._webhook, json.dumps({"event": self.stage.now}).encode()
        if pipeline.deploys and not all(self._home.environment(pipeline.deploys, one).rule for one in _PATHS):
            return
        signature = "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
        headers = {"Authorization": "", "X-Hub-Signature-256": signature}
        address = f"/hooks/release?project={self._home.name}"
        status, answer = await self._cluster.api.call("POST", address, data=body, headers=headers)
        self.stage.history.append(f"the webhook of {creator.name} answers {status}")
        if status == 201:
            self._note(answer["run"], self._home, pipeline, creator)
            run = self.stage.runs[answer["run"]["id"]]
            run.is_of_webhook, run.is_untrusted = True, is_untrusted
            self.stage.oracle.reached["a run of a webhook"] += 1
        elif not creator.is_removed:
            raise Violation("legitimate", f"the webhook of {creator.name} answered {status} {answer}")
