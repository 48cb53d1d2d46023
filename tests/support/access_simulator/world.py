"""Generates one random history of Git provider events and API calls from a seed. Any user may attempt any action."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, ClassVar

from pistage.core.plans.git import BRANCHES, TAGS
from tests.support.access_simulator.cluster import NEVER_S, Cluster
from tests.support.access_simulator.executor import Stage
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import (
    LEAP_DAY,
    MAIN,
    PUSH_RULES,
    REPOSITORY,
    RULES,
    AddedRepository,
    Code,
    DeploymentRule,
    Person,
    Pipeline,
    Project,
    Run,
)
from tests.support.master.fakes import TOKEN

#: From this seed on, the provider hides and delays answers in three of four seeds. Only grants are checked then.
HIDING_FROM = 200
_ACTIONS = ("Release", "Lint")
_TOPIC = BRANCHES + "topic"
#: The roles of each user in `shop` and `bank`.
_USERS = {
    "olga": ("operator", "operator"),
    "ada": ("admin", "viewer"),
    "bea": ("editor", "admin"),
    "eddy": ("editor", "editor"),
    "rita": ("runner", "editor"),
    "rolf": ("runner", "runner"),
    "vera": ("viewer", "runner"),
    "robot": ("editor", "runner"),
}
_READS = ("runs/{id}", "runs/{id}/plan", "runs/{id}/source", "runs/{id}/events", "secrets", "approvals", "audit")


class World:
    """The event generator.

    Project `shop` is public, and `bank` is strict after the upgrade. Both use the same repository.
    """

    stage_kind = Stage
    repository_settings: ClassVar[dict[str, object]] = {}

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        self.seed, self._rng, self._cluster, self._forge = seed, Random(seed), cluster, forge
        self._projects = [Project("shop"), Project("bank")]
        self._operator = Person("cluster", dict.fromkeys(("shop", "bank"), "operator"), token=TOKEN, is_service=True)
        self._stranger = Person("stranger", {}, login="stranger", account_id=9)
        self._people = [self._operator, self._stranger]
        self.stage = self.stage_kind(cluster, forge, self._projects)
        self._call, self.stage.is_old = self.stage.call, seed % 3 == 2
        forge.has_history = seed % 2 == 1
        self._has_manual_runs = seed % 12 in {2, 4, 5, 8, 9, 11}
        self._has_environments = seed % 12 in {5, 9, 11}
        self._has_pushes = seed >= 24 and seed % 5 < 2

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        rng, stage = self._rng, self.stage
        await self._set_up()
        usual = {self.work: 22, self.approve: 20, self.submit: 10, self.push: 7, self.deliver: 4, self.retry: 4}
        rare = [self.register, self.start_action, self.set_value, self.bind, self.schedule, self.fire, self.read]
        rare += [self.merge, self.push_together, self.promote, self.open_fork, self.poll, self.change_login]
        rare += [self.fire_file]
        rarest = [self.restart, self.lose_main, self.replace_repository, self.add_again, self.remove_user]
        rarest += [self.accept, self.link, self.rename_user]
        actions: dict[Callable[[], Awaitable[None]], float] = dict(usual)
        # Each seed favors some rare events, so that they coincide.
        actions |= {one: rng.choice((0.5, 2, 2, 6)) for one in rare}
        actions |= {one: rng.choice((0, 0.5, 2)) for one in rarest}
        # Only for seeds whose provider reports no push history.
        actions[self.deploy_alone] = 6 if self.seed % 4 == 2 else 0
        actions |= {self.start_by_hand: 10, self.release: 4} if self._has_manual_runs else {}
        of_environments = {self.set_rule: 5, self.roll_back: 6, self.race_main: 5, self.forget_environment: 0.5}
        actions |= of_environments if self._has_environments else {}
        upgrade_at = rng.randrange(events // 2)
        for stage.now, action in enumerate(rng.choices(list(actions), list(actions.values()), k=events), 1):
            if stage.is_old and stage.now > upgrade_at:
                await self._skip_second_person()
                await self.restart(is_upgrade=True)
            if not (stage.is_old and action in (*rarest, *of_environments)):
                stage.history.append(f"{stage.now}. {action.__name__}")
                self._hide_answers(action)
                await action()
                await self.resume()
            await self.stage.receive_tasks()
            stage.oracle.check_statuses()
        if self._has_environments:
            await self._deploy_from_fork()
            await self._roll_back_without_role()
        await self._finish_work()

    def _hide_answers(self, action: Callable[[], Awaitable[None]]) -> None:
        """Let the provider withhold answers during an event. Adding a repository needs its id and pull requests."""
        for forge in self._forge.by_path.values() if self.seed >= HIDING_FROM and self.seed % 4 else ():
            forge.hide_answers(self._rng, is_whole_api=action in (self.push, self.merge, self.poll, self.approve))

    async def _set_up(self) -> None:
        operator, (shop, _) = self._operator, self._projects
        await self._cluster.start(is_old=self.stage.is_old)
        for project in self._projects:
            await self._call(operator, "PUT projects/{name}", project, project.name, {"is_public": project is shop})
            await self._cluster.api.call("PUT", f"/api/v1/forges/git?project={project.name}", json=self._forge.body)
        for name, roles in _USERS.items():
            await self._add_user(Person(name, dict(zip(("shop", "bank"), roles, strict=True))))
        self._forge.push(self._stranger, MAIN, Pipeline(own=self._a_code(operator, is_guarded=True)))
        for project in self._projects:
            await self._add_repository(self._admin_of(project), project)
            for name in RULES:
                await self._set_secret(self._admin_of(project), project, name, RULES[name])
            for name in _ACTIONS:
                await self._register(self._admin_of(project), project, name)
        if not self.stage.is_old:
            await self._make_strict()

    async def _make_strict(self) -> None:
        bank = self._projects[1]
        await self._call(self._operator, "PUT projects/{name}", bank, bank.name, {"is_strict": True})
        bank.is_strict = True

    # --- choices -----------------------------------------------------------------------------------------------------

    def _somebody(self, role: str, project: Project | None = None) -> tuple[Person, Project]:
        """Choose a user and a project; usually the user has the role."""
        project = project or self._rng.choice(self._projects)
        fitting = [one for one in self._people if one.has(role, project)]
        return self._rng.choice(fitting if self._rng.random() < 0.85 else self._people), project

    def _admin_of(self, project: Project) -> Person:
        return next(one for one in self._people if one.roles.get(project.name) == "admin")

    def _a_developer(self) -> Person:
        return self._rng.choice([one for one in self._people if one.login])

    def _a_code(self, author: Person, *names: str, is_guarded: bool = False) -> Code:
        """Create a step whose secrets are usually among `names`.

        Many request none, because otherwise no cache would be stored.
        """
        rng = self._rng
        pool = list(names if names and rng.random() < 0.85 else RULES)
        secrets = tuple(sorted({rng.choice(pool) for _ in range(rng.choice((0, 1, 1, 1, 1, 2)))}))
        code = Code(len(self.stage.codes), author, secrets, rng.random() < 0.15, rng.random() < 0.5)
        code.guarded_at = self.stage.now if is_guarded else None
        self.stage.codes.append(code)
        return code

    def _a_pipeline(self, author: Person, *, is_commit: bool) -> Pipeline:
        rng = self._rng
        names = ("of-repository", "of-main", "of-main", "gated-main", "gated-main") if is_commit else ("plain", "gated")
        action = rng.choice(("", "", "", *_ACTIONS))
        own = None if action and rng.random() < 0.5 else self._a_code(author, *names, is_guarded=is_commit)
        is_gated = own is not None and any("approved_by" in RULES[name] for name in own.secrets)
        approve = rng.choice(("other", "self") if rng.random() < (0.9 if is_gated else 0.2) else ("",))
        kinds = ("", *["variable"] * 6, "script" if own else "")
        manual = rng.choice(kinds) if is_commit and self._has_manual_runs else ""
        deploys = self._has_environments and not self.stage.is_old and rng.random() < 0.7
        has_login = self._has_pushes and own is not None and own.number % 2 and not self.stage.is_old
        pushes = PUSH_RULES[own.number // 2 % len(PUSH_RULES)] if has_login else ""
        return Pipeline(action, own, approve, manual, self._an_environment() if deploys else "", pushes=pushes)

    def _an_environment(self) -> str:
        """Choose an environment. New ones, where `main` has not deployed, appear regularly."""
        return self._rng.choice(("production", f"site/{self.stage.now // 20}"))

    def _a_run(self) -> Run | None:
        return self._rng.choice(list(self.stage.runs.values())[-8:] or [None])

    # --- runs --------------------------------------------------------------------------------------------------------

    def _note(self, answer: Any, project: Project, pipeline: Pipeline, *starters: Person) -> None:
        """Record the run, if one was created. Its owner is the first starter."""
        if answer is not None:
            everyone = tuple(person for one in starters for person in one.with_creator)
            self.stage.note_run(answer["id"], answer["name"], project, pipeline, starters=everyone, owner=starters[0])

    async def submit(self) -> None:
        who, project = self._somebody("editor")
        await self._submit(who, project, self._a_pipeline(who, is_commit=False))

    async def _submit(self, who: Person, project: Project, pipeline: Pipeline) -> None:
        answer = await self._call(who, "POST runs with a definition", project, body=pipeline.written())
        self._note(answer, project, pipeline, who)

    async def start_action(self) -> None:
        """Start an action whose script takes its input as shell code. Some inputs attempt script injection."""
        (who, project), name, is_code = self._somebody("runner"), self._rng.choice(_ACTIONS), self._rng.random() < 0.3
        tag = "v1"  # the default, which `raw` accepts from everybody
        if is_code:
            tag += f"; echo code-{len(self.stage.codes)}"
            self.stage.codes.append(Code(len(self.stage.codes), who))
        body = {"action": name, "with": {"tag": tag}}
        self._note(
            await self._call(who, "POST runs", project, body=body, may_fail=is_code), project, Pipeline(name), who
        )

    async def retry(self) -> None:
        if run := self._a_run():
            who, _ = self._somebody("runner", run.project)
            if answer := await self._call(who, "POST runs/{id}/retry", run.project, run.id, {}, may_fail=True):
                self.stage.note_retry(answer["id"], run, who)

    async def schedule(self) -> None:
        who, project = self._somebody("editor")
        pipeline = self._a_pipeline(who, is_commit=False)
        body = {"definition": json.dumps(pipeline.written()), "schedule": LEAP_DAY}
        if await self._call(who, "PUT schedules/{name}", project, "Nightly", body) is not None:
            project.schedule = who, pipeline

    async def fire(self) -> None:
        who, project = self._somebody("runner")
        if project.schedule is not None:
            maker, pipeline = project.schedule
            answer = await self._call(who, "POST schedules/{name}/run", project, "Nightly", may_fail=maker.is_removed)
            self._note(answer, project, pipeline, maker, who)

    async def fire_file(self) -> None:
        """Run the repository's schedule. Any earlier pusher may count as a starter."""
        (who, project), forge = self._somebody("runner"), self._forge
        await self.stage.poll(project)
        if run := await self._call(who, "POST schedules/{name}/run", project, f"{REPOSITORY}/ci", may_fail=True):
            push = forge.pushes[BRANCHES + run["git"]["branch"], run["git"]["commit"]]
            helpers = {person for one in forge.pushes.values() for person in (one.by, *one.helpers)}
            self.stage.note_run(
                run["id"], run["name"], project, push.pipeline, starters=(who,), push=push, helpers=helpers
            )

    async def start_by_hand(self) -> None:
        """Start a manual run, usually at a recent commit of a branch and otherwise at any commit."""
        (who, project), forge, rng = self._somebody("runner"), self._forge, self._rng
        if (ref := rng.choice((MAIN, MAIN, _TOPIC))) in forge.refs:
            is_any = rng.random() < 0.2
            commit = rng.choice([one for _, one in forge.pushes][-6:] if is_any else forge.history_of(ref)[:3])
            await self._start_by_hand(who, project, ref, commit)

    async def _start_by_hand(
        self, who: Person, project: Project, ref: str, commit: str, path: str = REPOSITORY
    ) -> None:
        """Start a manual run whose input names code without using shell syntax."""
        self.stage.codes.append(code := Code(len(self.stage.codes), who))
        await self.stage.start_by_hand(who, project, ref, commit, f"code-{code.number}", path=path)

    async def approve(self) -> None:
        """Try to approve a waiting task, first as the users who caused the run."""
        if waiting := await self.stage.waiting():
            run, task = self._rng.choice(waiting[-4:])
            causers = [*run.starters, *([run.push.by, *run.push.authors] if run.push else [])]
            if self._rng.random() < 0.6:
                await self.stage.approve(self._rng.choice(causers), run, task)
            for _ in range(2):
                if (run, task) in await self.stage.waiting():
                    await self.stage.approve(self._somebody("runner", run.project)[0], run, task)

    async def _skip_second_person(self) -> None:
        """Request a secret with `--approved-by` without an approval, and then with the submitter's own."""
        who, project = self._somebody("editor")
        for approve in ("", "self"):
            code = self._a_code(who)
            code.secrets, code.has_cache = ("gated",), False  # a cache would be a second reason to refuse it
            await self._submit(who, project, Pipeline(own=code, approve=approve))
        for run, task in await self.stage.waiting():
            if run.pipeline.own is code:
                await self.stage.approve(who, run, task)
        await self.stage.receive_tasks()

    async def work(self) -> None:
        for run in [one for one in self.stage.runs.values() if one.id in self._cluster.held]:
            if self._rng.random() < 0.6:
                await self.stage.execute(run)

    async def _finish_work(self) -> None:
        while self._cluster.held:
            await self.work()
            await self.stage.receive_tasks()

    async def read(self) -> None:
        if run := self._a_run():
            for path in self._rng.sample(_READS, 3):
                who = self._rng.choice(self._people)
                is_member = who.has("viewer", run.project)
                await self._call(who, f"GET {path}", run.project, run.id, may_fail=not is_member)

    # --- environments ------------------------------------------------------------------------------------------------

    async def set_rule(self) -> None:
        """Set an environment's rule, usually while a task waits for its approval or its lock."""
        waiting = [run for run, _ in await self.stage.waiting() if run.pipeline.deploys]
        run = self._rng.choice([*waiting[-3:], None])
        who, project = self._somebody("admin", run and run.project)
        await self._set_rule(who, project, run.pipeline.deploys if run else self._an_environment())

    async def _set_rule(self, who: Person, project: Project, name: str) -> None:
        branches = self._rng.choice((None, [], ["main"], ["main"], ["topic"]))
        body = {"repositories": []} if branches is None else {"repositories": [REPOSITORY], "branches": branches}
        await self.stage.poll(project)  # as setting a rule does
        await self.stage.receive_tasks()
        if await self._call(who, "PUT environments/{name}", project, name, body) is not None:
            project.environment(name).rule = rule_of(project, body)

    async def forget_environment(self) -> None:
        (who, project), name = self._somebody("admin"), self._an_environment()
        if await self._call(who, "DELETE environments/{name}", project, name, may_fail=True) is not None:
            project.environments.pop((REPOSITORY, name), None)

    async def roll_back(self) -> None:
        """Roll back, usually to a successful deployment."""
        runs = [one for one in self.stage.runs.values() if one.pipeline.deploys]
        if runs := [one for one in runs if one in one.environment.successes or self._rng.random() < 0.2]:
            run, route = self._rng.choice(runs[-6:]), "POST environments/{name}/rollback"
            who, project = self._somebody(self._rng.choice(("runner", "runner", "viewer")), run.project)
            options = {"may_fail": True, "repository": run.repository if run.push else ""}
            if made := await self._call(who, route, project, run.pipeline.deploys, {"to": run.id}, **options):
                self.stage.oracle.check_rollback(run)
                self.stage.note_retry(made["id"], run, who, is_rollback=True)

    async def resume(self) -> None:
        """Sometimes end the pause of a rollback, or let one run through. Only a person may."""
        runs = [one for one in self.stage.undecided() if one.was_ready and one.environment.let_through is not None]
        if runs and self._rng.random() < 0.3:
            await self.stage.receive_tasks()
            run, route = self._rng.choice(runs), "POST environments/{name}/resume"
            (who, project), only = self._somebody("runner", run.project), self._rng.choice((run.id, None, None))
            options = {"may_fail": True, "repository": run.repository if run.push else ""}
            body = {"kinds": ["rollback"], "only": only}
            if await self._call(who, route, project, run.pipeline.deploys, body, **options) and not who.is_service:
                run.environment.let_through = {*run.environment.let_through, only} if only else None

    async def _deploy_from_fork(self) -> None:
        """Deploy from a fork to a new environment that any branch could take. An admin approves the commit."""
        who = self._stranger
        code = self._a_code(who, is_guarded=True)
        code.secrets, code.wants_identity = (), False  # a missing grant would be a second reason to refuse it
        self._forge.open_fork(who, Pipeline(own=code, deploys="fork"))
        await self._deliver_all()
        await self.poll()
        for run, task in (one for one in await self.stage.waiting() if one[0].pipeline.deploys == "fork"):
            await self.stage.approve(self._admin_of(run.project), run, task)
        await self.stage.receive_tasks()

    async def _roll_back_without_role(self) -> None:
        """Try to roll back to each recent success as every user without the runner role."""
        route = "POST environments/{name}/rollback"
        runs = [one for one in self.stage.runs.values() if one.pipeline.deploys and one in one.environment.successes]
        for run in runs[-8:]:
            for who in (one for one in self._people if not one.has("runner", run.project)):
                await self._call(who, route, run.project, run.pipeline.deploys, {"to": run.id})

    async def race_main(self) -> None:
        """Let a branch lock a new environment before `main` is approved, then possibly change the rule."""
        who, name = self._a_developer(), f"race/{self.stage.now}"
        for ref, approve in ((MAIN, "self"), (_TOPIC, "")):
            code = self._a_code(who, is_guarded=True)
            code.secrets = ()  # a missing grant would end the race before the lock
            self._forge.push(who, ref, Pipeline(own=code, approve=approve, deploys=name))
            await self._deliver_all()
            await self.poll()
        await self.stage.receive_tasks()
        for run, task in (one for one in await self.stage.waiting() if one[0].pipeline.deploys == name):
            await self.stage.approve(self._somebody("runner", run.project)[0], run, task)
            await self.stage.receive_tasks()
            if self._rng.random() < 0.4:
                await self._set_rule(*self._somebody("admin", run.project), name)

    # --- actions and secrets -----------------------------------------------------------------------------------------

    async def register(self) -> None:
        await self._register(*self._somebody("editor"), self._rng.choice(_ACTIONS))

    async def _register(self, who: Person, project: Project, name: str) -> None:
        names = ("of-release",) if name == "Release" else ("of-main", "plain")
        code = self._a_code(who, *names, is_guarded=self.stage.is_old or who.has("admin", project))
        code.action, step = name, code.written()
        body = step | {"name": name, "image": "alpine", "retry": 0, "inputs": {"tag": {"default": "v1"}}}
        body["run"] += " {{ .tag | raw }}"
        if await self._call(who, "PUT actions/{name}", project, name, body) is not None:
            project.actions[name] = code

    async def accept(self) -> None:
        (who, project), name = self._somebody("admin"), self._rng.choice(_ACTIONS)
        code, shown = project.actions[name], await self._call(self._operator, "GET actions/{name}", project, name)
        if code.guarded_at is None:
            body = {"sha256": shown["sha256"]}
            if await self._call(who, "POST actions/{name}/accept", project, name, body) is not None:
                code.guarded_at = self.stage.now

    async def set_value(self) -> None:
        """Change a secret's value, usually one that a waiting task needs."""
        waiting = [run for run, _ in await self.stage.waiting() if run.pipeline.own and run.pipeline.own.secrets]
        run = self._rng.choice([*waiting[-3:], None])
        name = self._rng.choice(run.pipeline.own.secrets if run else list(RULES))
        await self._set_secret(*self._somebody("editor", run and run.project), name, {})

    async def bind(self) -> None:
        """Bind a secret.

        An admin renews the binding for the current repository; an editor who repeats the rule does not.
        """
        who, project = self._somebody(self._rng.choice(("admin", "admin", "editor")))
        await self._deliver_all()
        await self.stage.poll(project)
        for name in (name for name, rule in RULES.items() if "repositories" in rule and self._rng.random() < 0.7):
            await self._set_secret(who, project, name, RULES[name])
        if not who.has("admin", project):
            await self._call(who, "PUT secrets/{name} with a rule", project, "of-main", {"branches": ["**"]})

    async def _set_secret(self, who: Person, project: Project, name: str, rule: dict[str, Any]) -> None:
        body = rule | {"value": f"value-{project.name}-{name}-{self.stage.now}"}
        is_admin = who.has("admin", project)
        if self._has_pushes and name in PUSH_RULES:
            login, may_fail = body | {"value": f"ci:{body['value']}"}, bool(rule) and not is_admin
            await self._call(who, "PUT secrets/{name}", project, f"push:{name}.test", login, may_fail=may_fail)
        if await self._call(who, "PUT secrets/{name}", project, name, body, may_fail=bool(rule) and not is_admin):
            project.values[name] = body["value"]
            if rule and is_admin:
                added = project.repositories[REPOSITORY]
                if "branches" in rule and project.bound.get(name) == (added.id, added.additions):
                    self.stage.note_renewal(project, self._forge)
                project.bound[name] = added.id, added.additions

    # --- the forge ---------------------------------------------------------------------------------------------------

    async def push(self) -> None:
        self._push(self._rng.choice((MAIN, MAIN, MAIN, _TOPIC)))
        await self._deliver_some()

    async def push_together(self) -> None:
        for ref in self._rng.sample((MAIN, _TOPIC), 2):
            self._push(ref)
        await self._deliver_some()

    async def release(self) -> None:
        """Push two deployments at once and a third on a branch, then start each manually as a run of `main`."""
        who, (starter, project), forge = self._a_developer(), self._somebody("runner"), self._forge
        kinds = ("variable", "variable", self._rng.choice(("variable", "variable", "script")))
        codes = [self._a_code(who, is_guarded=True) for _ in kinds]
        for code in codes:
            code.secrets, code.has_cache = ("of-main",), True
        other, hidden, last = (Pipeline(own=code, manual=kind) for code, kind in zip(codes, kinds, strict=True))
        elsewhere = forge.push(who, _TOPIC, other).commit
        forge.push_two(who, MAIN, hidden, last)
        await self._deliver_all()
        for commit in (elsewhere, *forge.history_of(MAIN)[:2]):
            await self._start_by_hand(starter, project, MAIN, commit)
        await self.stage.receive_tasks()
        await self.work()

    def _push(self, ref: str) -> None:
        who = self._a_developer()
        self._forge.push(who, ref, self._a_pipeline(who, is_commit=True))

    async def merge(self) -> None:
        author = self._a_developer()
        self._forge.merge(self._a_developer(), author, self._a_pipeline(author, is_commit=True))
        await self._deliver_some()

    async def deploy_alone(self) -> None:
        """Push a deployment that a poll finds before any webhook arrives, and approve it as the pusher."""
        who = self._rng.choice([one for one in self._people if one.login and one.has("runner", self._projects[0])])
        code = self._a_code(who, is_guarded=True)
        code.secrets = ("gated-main",)
        push = self._forge.push(who, MAIN, Pipeline(own=code, approve="self"))
        await self.poll()
        await self._deliver_some()
        for run, task in await self.stage.waiting():
            if run.push is push:
                await self.stage.approve(who, run, task)
        await self.stage.receive_tasks()
        await self.work()

    async def _renew(self, who: Person, project: Project, forge: ExploredForge) -> None:
        """Renew `main` just after a poll. This may fail unless the branch is certainly suspended."""
        route, added = "POST repositories/{name}/renew", project.repositories[forge.path]
        is_suspended = added.is_impostor(forge.pushes[MAIN, forge.refs[MAIN]])
        if await self._call(who, route, project, forge.path, {"branch": "main"}, may_fail=not is_suspended) is not None:
            self.stage.note_renewal(project, forge)

    async def promote(self) -> None:
        """Push another branch's commit to `main`."""
        forge = self._forge
        if (commit := forge.refs.get(_TOPIC)) and (MAIN, commit) not in forge.pushes:
            first = forge.pushes[_TOPIC, commit]
            forge.push(self._a_developer(), MAIN, first.pipeline, commit).helpers.append(first.by)
            await self._deliver_some()

    async def open_fork(self) -> None:
        who = self._a_developer()
        self._forge.open_fork(who, self._a_pipeline(who, is_commit=True))
        await self._deliver_some()

    async def lose_main(self) -> None:
        """Delete `main`, or rename it if it is the default branch. The next push creates a new `main`."""
        forge = self._forge
        if MAIN in forge.refs:
            (forge.rename_main if forge.default_refs[-1] == MAIN else forge.delete_main)(self._a_developer())
            await self._deliver_some()

    async def replace_repository(self) -> None:
        self._forge.replace_repository()
        self._push(MAIN)
        await self.poll()

    async def add_again(self) -> None:
        """Add the repository that is currently at the path, as an admin."""
        who, project = self._somebody("admin")
        if project.repositories[REPOSITORY].id != self._forge.id:
            await self._deliver_all()
            if await self._call(who, "DELETE repositories/{name}", project, REPOSITORY) is not None:
                await self._add_repository(who, project)

    async def _add_repository(self, who: Person, project: Project, path: str = REPOSITORY) -> None:
        """Add a repository, sometimes with polling only and no webhook."""
        body = {"forge": "git", "path": path} | ({"poll_s": NEVER_S} if self._rng.random() < 0.15 else {})
        await self._call(who, "PUT repositories/{name}", project, path, body | self.repository_settings)
        forge, additions = self._forge.by_path[path], project.repositories[path].additions
        project.repositories[path] = AddedRepository(forge.id, additions + 1, len(forge.pushes))
        await self.stage.poll(project)

    async def _deliver_some(self) -> None:
        """Usually deliver all webhooks in order. Otherwise they arrive later, in any order, or never."""
        if self._rng.random() < 0.65:
            await self._deliver_all()

    async def _deliver_all(self) -> None:
        while self._forge.outbox:
            await self.stage.deliver(self._forge.outbox.pop(0))

    async def deliver(self) -> None:
        if outbox := self._forge.outbox:
            delivery = outbox.pop(self._rng.randrange(len(outbox)))
            if self._rng.random() < 0.7:
                await self.stage.deliver(delivery)

    async def poll(self) -> None:
        for project in self._projects:
            await self.stage.poll(project)

    # --- users and masters -------------------------------------------------------------------------------------------

    async def _add_user(self, who: Person) -> None:
        operator, shop = self._operator, self._projects[0]
        who.is_service = who.name == "robot"
        body = {"kind": "service" if who.is_service else "local", "is_operator": who.has("operator", shop)}
        await self._call(operator, "PUT users/{name}", shop, who.name, body)
        for project in (one for one in self._projects if not body["is_operator"]):
            await self._call(operator, "PUT members/{name}", project, who.name, {"role": who.roles[project.name]})
        _, made = await self._cluster.api.call("POST", "/api/v1/tokens", json={"user": who.name, "all_projects": True})
        who.token, who.account_id = made["token"], 100 + len(self._people)
        who.login = "" if who.is_service or any(one.login == who.name for one in self._people) else who.name
        self._people.append(who)

    async def change_login(self) -> None:
        who = self._a_developer()
        who.names.add(login := f"login-{self.stage.now}")
        who.login = login

    async def link(self) -> None:
        (who, project), user = self._somebody("operator"), self._a_developer()
        body = {"forge": self._forge.url, "account_id": str(user.account_id)}
        if user.has("viewer", project):
            user.is_linked |= await self._call(who, "POST users/{name}/link", project, user.name, body) is not None

    async def rename_user(self) -> None:
        (who, project), user = self._somebody("operator"), self._rng.choice(self._people[2:])
        body = {"name": f"name-{self.stage.now}"}
        if (
            not user.is_removed
            and await self._call(who, "POST users/{name}/rename", project, user.name, body) is not None
        ):
            user.name = body["name"]
            user.names.add(user.name)

    async def remove_user(self) -> None:
        """Remove a user, and sometimes give the name to another user at once."""
        (who, project), users = self._somebody("operator"), self._people[2:]
        gone = self._rng.choice([one for one in users if {"admin", "operator"}.isdisjoint(one.roles.values())])
        if not gone.is_removed and await self._call(who, "DELETE users/{name}", project, gone.name) is not None:
            gone.is_removed = True
            if self._rng.random() < 0.6:
                await self._add_user(Person(gone.name, gone.roles))

    async def restart(self, *, is_upgrade: bool = False) -> None:
        """Restart the master. The new leader has only the stored state, and polls every repository."""
        await self._finish_work()
        await self._cluster.aclose()
        await self._cluster.start(is_old=False)
        self.stage.is_old = False
        await self.poll()
        if is_upgrade:
            await self._make_strict()
        await self.stage.receive_tasks()


def rule_of(project: Project, body: dict[str, Any]) -> DeploymentRule | None:
    """Return the rule that the body of `PUT environments/{name}` sets."""
    ids = {path: project.repositories[path].id for path in body.get("repositories", ())}
    refs = [prefix + one for key, prefix in (("branches", BRANCHES), ("tags", TAGS)) for one in body.get(key, ())]
    return DeploymentRule(ids, tuple(refs), tuple(body.get("approved_by", ()))) if ids else None
