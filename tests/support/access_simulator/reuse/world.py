"""Generates one history of tasks with `reuse`, in which a rival runs the same task just before `main` or an action
does.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import cycle, islice
from typing import Any, ClassVar

from pistage.core.plans.git import BRANCHES, TAGS
from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import MAIN, REPOSITORY, RULES, Code, Person, Pipeline, Project, Run
from tests.support.access_simulator.reuse.executor import ReuseStage
from tests.support.access_simulator.world import World

Event = Callable[[], Awaitable[None]]
_RELEASE, _LINT = "Release", "Lint"  # the first is started directly, the second is called by pipelines
_HOLD = {"hold_s": 600}
_EVENTS_A_ROUND = 5  # so that a seed of the usual length covers every rival


class ReuseWorld(World):
    """A history in rounds: a rival, possibly other events, then a push of the round's `_task` to the default branch.

    The seed number selects the first rival, which runs undisturbed, so each mutant has a seed that detects it at once.
    Only the project `_home` keeps the repository, because Git takes most of the time.
    """

    stage_kind = ReuseStage
    stage: ReuseStage
    repository_settings: ClassVar[dict[str, object]] = {"reuse_merged": True}

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self.stage.is_old = False
        forge.has_history = True  # most webhooks are dropped
        self._home, self._other = self._rng.sample(self._projects, 2)
        self._tasks: list[Pipeline] = []
        self._is_calm = True

    def rivals(self) -> list[Event]:
        rivals = [self.push_branch, self.push_tag, self.open_pull, self.open_fork, self.submit, self.start_by_hand]
        rivals += [self.start_stray, self.open_shell, self.pause, self.break_fork, self.break_main, self.add_again]
        rivals += [self.race_action, self.call_unaccepted, self.submit_twice, self.submit_untrusted]
        rivals += [self.change_value, self.ask_for_secret, self.lose_main, self.swap_action, self.impersonate]
        return [
            *rivals,
            self.merge_pull,
            self.close_pull,
            self.merge_elsewhere,
            self.merge_fork,
            self.merge_replaced,
            self.merge_poisoned,
        ]

    async def play(self, events: int) -> None:
        """Run the events, and raise `Violation` if an invariant is violated."""
        rng, stage, rivals = self._rng, self.stage, self.rivals()
        await self._set_up()
        rare = [self.retry, self.bind, self.accept, self.register, self.restart, self.replace_repository]
        order = [rivals[self.seed % len(rivals)], *rng.sample(rivals, len(rivals))]
        for rival in islice(cycle(order), events // _EVENTS_A_ROUND):
            self._task = self._a_task()
            before = [self.push_main] if self._happens(0.25) else []
            after = [rng.choice(rng.choice((rare, rivals)))] if self._happens(0.3) else []
            for action in (*before, rival, *after, self.push_main):
                stage.now += 1
                stage.history.append(f"{stage.now}. {action.__name__}")
                await action()
                await self.work()
                stage.oracle.check_statuses()
            self._is_calm = False
        await self._finish_work()

    async def _set_up(self) -> None:
        await super()._set_up()
        await self._finish_work()
        await self._call(self._admin_of(self._other), "DELETE repositories/{name}", self._other, REPOSITORY)
        self._other.repositories[REPOSITORY].id = 0

    # --- choices -----------------------------------------------------------------------------------------------------

    def _happens(self, chance: float) -> bool:
        return not self._is_calm and self._rng.random() < chance

    def _a_task(self) -> Pipeline:
        """Choose a task, usually a new one for which `main` has no result yet."""
        if self._happens(0.25):
            return self._rng.choice(self._tasks[-3:])
        code = self._a_code(self._a_developer(), "plain", "of-repository", "of-main", is_guarded=True)
        action, manual = _LINT * self._happens(0.25), "variable" * self._happens(0.5)
        self._tasks.append(Pipeline(action, code, manual=manual, reuse=self._rng.choice(("files", "nothing"))))
        return self._tasks[-1]

    def _a_code(self, author: Person, *names: str, is_guarded: bool = False) -> Code:
        """Create a step for a task with `reuse`, which can have neither an identity token nor an approval."""
        code = super()._a_code(author, *names, is_guarded=is_guarded)
        code.secrets = (self._rng.choice(names),) if names and self._happens(0.4) else ()
        code.wants_identity = False
        return code

    def _use_task(self, *secrets: str, has_cache: bool = False) -> None:
        """Switch to a new task with these secrets and no action."""
        code = self._a_code(self._a_developer(), is_guarded=True)
        code.secrets, code.has_cache = secrets, code.has_cache or has_cache
        self._task = replace(self._task, own=code, action="")

    def _an_editor(self) -> Person:
        """Return a user who is an editor of both projects and an admin of neither."""
        return next(one for one in self._people if set(one.roles.values()) == {"editor"})

    def _newest(self) -> Run:
        return next(reversed(self.stage.runs.values()))

    # --- the agent ---------------------------------------------------------------------------------------------------

    async def work(self, *, is_broken: bool = False) -> None:
        """Approve forks and execute tasks. A few fail, and a few stay on the agent during other events."""
        for run, task in await self.stage.waiting():
            await self.stage.approve(self._admin_of(run.project), run, task)
        await self.stage.receive_tasks()
        for run in [one for one in self.stage.runs.values() if one.id in self._cluster.held]:
            if not self._happens(0.07):
                await self.stage.execute(run, is_broken=is_broken or self._happens(0.05))

    async def _finish_work(self) -> None:
        await self.stage.receive_tasks()
        await super()._finish_work()

    async def _play(self, *actions: Event) -> None:
        for action in actions:
            await action()
            await self.work()

    # --- the forge ---------------------------------------------------------------------------------------------------

    async def push_main(self) -> None:
        await self._push_task(self._forge.default_refs[-1])

    async def push_branch(self) -> None:
        """Push the task to a non-default branch. After the default branch is renamed, that branch is `main`."""
        await self._push_task(BRANCHES + "topic" if self._forge.default_refs[-1] == MAIN else MAIN)

    async def push_tag(self) -> None:
        """Push the task as a tag. The first tag has the name of the default branch."""
        name = TAGS + self._forge.default_refs[-1].removeprefix(BRANCHES)
        await self._push_task(f"{TAGS}v{self.stage.now}" if name in self._forge.refs else name)

    async def open_pull(self) -> None:
        self._forge.open_pull(self._a_developer(), self._task)
        await self._deliver_some()

    async def open_fork(self) -> None:
        self._task = replace(self._task, action="")  # untrusted runs cannot use registered actions
        self._forge.open_fork(self._stranger, self._task)
        await self._deliver_some()

    async def lose_main(self) -> None:
        """Rename the default branch. A new, protected `main` gets its secret, and is replaced between two polls."""
        self._use_task("of-main")
        if self._forge.default_refs[-1] == MAIN:
            await super().lose_main()
        self._forge.protected_mains |= {self._forge.deletions, self._forge.deletions + 1}
        await self._play(self.bind, self.push_branch)
        self._forge.delete_main(self._a_developer())
        self._forge.push(self._a_developer(), MAIN, self._task)
        await self._deliver_all()
        await self.poll()

    async def add_again(self) -> None:
        """Remove the repository and add it again. Tasks that started before the removal may finish after it."""
        await self.push_main()
        if not self._happens(0.3):
            await self.work()
        await self._add_again()

    async def replace_repository(self) -> None:
        self._forge.replace_repository()
        await self._play(self.push_main, self._add_again)

    async def impersonate(self) -> None:
        """Put another repository at the path.

        Meanwhile no task requests a secret, since that would wait for the provider.
        """
        await self._finish_work()
        self._use_task()
        with self._forge.impersonated():
            await self.push_main()
            await self._finish_work()

    async def _add_again(self) -> None:
        admin = self._admin_of(self._home)
        await self._call(admin, "DELETE repositories/{name}", self._home, REPOSITORY)
        await self._add_repository(admin, self._home)
        if not self._happens(0.2):
            await self.bind()

    async def _push_task(self, ref: str) -> None:
        self._forge.push(self._a_developer(), ref, self._task)
        await self._deliver_some()

    async def _deliver_some(self) -> None:
        """Notify the masters of each change at once, so that the ground truth knows their default branch."""
        if not self._happens(0.2):
            self._forge.outbox.clear()
        await self._deliver_all()
        await self.poll()

    # --- merges ------------------------------------------------------------------------------------------------------

    async def merge_pull(self) -> None:
        await self._open_without_cache(self.open_pull)
        await self._close(self._forge.default_refs[-1])

    async def close_pull(self) -> None:
        await self._open_without_cache(self.open_pull)
        await self._close("")

    async def merge_elsewhere(self) -> None:
        """Merge a pull request into another branch, and fast-forward the default branch to that."""
        await self._open_without_cache(self.open_pull)
        await self._close(base := f"{BRANCHES}base-{self.stage.now}")
        self._forge.push(self._a_developer(), self._forge.default_refs[-1], self._task, self._forge.refs[base])
        await self._deliver_some()

    async def merge_fork(self) -> None:
        await self._open_without_cache(self.open_fork)
        await self._close(self._forge.default_refs[-1])

    async def merge_replaced(self) -> None:
        """Replace the commit that has run the task by a force push, and merge the new one."""
        await self._open_without_cache(self.open_pull)
        other = self._a_code(self._a_developer(), is_guarded=True)
        self._forge.replace_pull(self._a_developer(), Pipeline(own=other, reuse="files"))
        await self._play(self._deliver_some)
        await self._close(self._forge.default_refs[-1])

    async def merge_poisoned(self) -> None:
        """Let a pull request's first commit store a cache, which the commit that is merged restores."""
        self._use_task(has_cache=True)
        await self._play(self.open_pull)
        self._use_task(has_cache=True)
        self._forge.replace_pull(self._a_developer(), self._task)
        await self._play(self._deliver_some)
        await self._close(self._forge.default_refs[-1])

    async def _open_without_cache(self, opening: Event) -> None:
        self._use_task()
        self._task.own.has_cache = False
        await self._play(opening)

    async def _close(self, base: str) -> None:
        self._forge.close_pull(self._a_developer(), base)
        await self._play(self._deliver_some)

    # --- runs of commits ---------------------------------------------------------------------------------------------

    async def start_by_hand(self) -> None:
        """Start `main` manually as a runner while it has no result, usually with an input."""
        self._task = replace(self._task, manual="variable")
        await self.break_main()
        await self._start_on_main(0, "" if self._happens(0.3) else "other")

    async def start_stray(self) -> None:
        """Start an untrusted run on the default branch, at a commit that never was its tip."""
        self._task = replace(self._task, action="", manual="variable")
        self._forge.push_two(self._a_developer(), self._forge.default_refs[-1], self._task, self._a_task())
        await self._deliver_some()
        await self._start_on_main(1, "")

    async def _start_on_main(self, back: int, note: str) -> None:
        ref, (who, project) = self._forge.default_refs[-1], self._somebody("runner", self._home)
        who = self._admin_of(project) if self._is_calm else who
        await self.stage.start_by_hand(who, project, ref, self._forge.history_of(ref)[back], note)

    async def break_main(self) -> None:
        await self.push_main()
        await self.work(is_broken=True)

    async def open_shell(self) -> None:
        self._use_task()
        await self.push_main()
        await self.stage.receive_tasks()
        run, route = self._newest(), "POST runs/{id}/shells"
        if await self._call(self._an_editor(), route, run.project, run.id, {"task": "deploy"}, may_fail=True):
            self.stage.results.debugged.add(run)

    async def pause(self) -> None:
        await self.break_main()
        await self._retry_newest(_HOLD)

    async def break_fork(self) -> None:
        """Fail a fork's task although `main` has a result for it, using a retry, which skips reuse."""
        self._use_task()
        await self._play(self.push_main, self.open_fork)
        await self._retry_newest({})
        await self.work(is_broken=True)

    async def _retry_newest(self, body: dict[str, int]) -> None:
        run, who = self._newest(), self._an_editor()
        if made := await self._call(who, "POST runs/{id}/retry", run.project, run.id, body, may_fail=True):
            self.stage.note_retry(made["id"], run, who)

    # --- secrets -----------------------------------------------------------------------------------------------------

    async def ask_for_secret(self) -> None:
        """Let a branch and a fork run tasks whose results `main` produced with a branch-bound or repository-bound
        secret.
        """
        for name, rival in (("of-main", self.push_branch), ("of-repository", self.open_fork)):
            self._use_task(name)
            await self._play(self.push_main, rival)

    async def change_value(self) -> None:
        self._use_task(name := self._rng.choice(("of-repository", "of-main")))
        await self._play(self.push_main)
        await self._set_secret(self._an_editor(), self._home, name, {})

    async def bind(self) -> None:
        for name in ("of-repository", "of-main"):
            await self._set_secret(self._admin_of(self._home), self._home, name, RULES[name])

    # --- submitted runs ----------------------------------------------------------------------------------------------

    async def submit(self) -> None:
        """Submit the task under the name of the repository's runs."""
        self._task = replace(self._task, manual="", reuse="nothing")
        await self._submit(self._home, self._task, {"name": f"{REPOSITORY}/Ship"})

    async def submit_twice(self) -> None:
        """Submit the task, then again as an untrusted run and in the other project."""
        self._use_task(*["plain"] * self._happens(0.5))
        for project, is_untrusted in (
            (self._home, False),
            (self._home, False),
            (self._home, True),
            (self._other, False),
        ):
            await self._submit(project, self._task, untrusted=is_untrusted)
            await self.work()

    async def submit_untrusted(self) -> None:
        """Let an untrusted run store a cache first. Later, one fails while a trusted run's result exists."""
        self._use_task(has_cache=True)
        for options in ({"untrusted": True}, {}, {"untrusted": True, "fresh": True}, {}):
            await self._submit(self._home, self._task, **options)
            await self.work(is_broken="fresh" in options)

    async def _submit(
        self, project: Project, pipeline: Pipeline, keys: dict[str, Any] | None = None, **options: Any
    ) -> None:
        who, body = self._an_editor(), {"definition": json.dumps(pipeline.written() | (keys or {}))} | options
        self._note(await self._call(who, "POST runs with a definition", project, body=body), project, pipeline, who)
        self._newest().is_untrusted = options.get("untrusted", False)

    # --- actions -----------------------------------------------------------------------------------------------------

    async def race_action(self) -> None:
        """Submit a new action's task under the action's name as an editor, then run the action twice."""
        await self._register(self._admin_of(self._home), self._home, _RELEASE)
        await self._submit_look_alike(self._home.actions[_RELEASE])
        await self.work()
        await self._play(self.start_action, self.start_action)

    async def swap_action(self) -> None:
        """Delete an action as an editor while its task waits, then register the same source again as an admin."""
        home, editor, admin = self._home, self._an_editor(), self._admin_of(self._home)
        poison, code = self._a_code(editor), self._a_code(admin, is_guarded=True)
        poison.has_cache, code.has_cache, code.action = True, True, _RELEASE
        await self._submit_look_alike(poison)
        await self._finish_work()
        await self._put_release(admin, home, code)
        await self.start_action()
        await self._call(editor, "DELETE actions/{name}", home, _RELEASE)
        await self._finish_work()
        await self._put_release(admin, home, code)
        await self.start_action()

    async def start_action(self) -> None:
        who, home = self._an_editor(), self._home
        self._note(await self._call(who, "POST runs", home, body={"action": _RELEASE}), home, Pipeline(_RELEASE), who)

    async def call_unaccepted(self) -> None:
        """Let `main` call an editor's action and store a cache, which a task without that action then requests."""
        self._use_task(has_cache=True)
        await self._register(self._an_editor(), self._home, _LINT)
        for action in (_LINT, ""):
            self._task = replace(self._task, action=action)
            await self._play(self.push_main)
        if not self._happens(0.3):
            await self._register(self._admin_of(self._home), self._home, _LINT)

    async def _submit_look_alike(self, code: Code) -> None:
        await self._submit(self._home, Pipeline(own=code, reuse="nothing"), {"name": _RELEASE, "description": "Mine"})

    async def _register(self, who: Person, project: Project, name: str) -> None:
        if name == _LINT:
            await super()._register(who, project, name)
        else:
            code = self._a_code(who, "of-release", is_guarded=who.has("admin", project))
            code.action = name
            await self._put_release(who, project, code)

    async def _put_release(self, who: Person, project: Project, code: Code) -> None:
        body = Pipeline(own=code, reuse="nothing").written() | {"name": _RELEASE}
        if await self._call(who, "PUT actions/{name}", project, _RELEASE, body) is not None:
            project.actions[_RELEASE] = code
