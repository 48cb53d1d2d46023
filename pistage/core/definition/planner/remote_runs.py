"""Skips the parts of a plan that a remote run may not execute, and records why.

A remote run executes a user's uploaded working tree, and is untrusted. It may not deploy, for example, so a task with
`deploys` is skipped instead of failing. This is a convenience, not a security boundary: the checks of every untrusted
run still apply to what remains.

Each skip has a "cause", a `Withheld` value that names the task and what it would have needed, such as a secret. The
skips are found in three passes over the plan:

1. Tasks and steps that do something forbidden.
2. Tasks that no agent accepts from an untrusted run.
3. Tasks that depend on a task that is skipped by now.

If the jobs of a matrix were planned one by one (`task.variants`), the first two passes decide for each job.
"""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Final

from pistage.core.definition.document.findings import Finding
from pistage.core.definition.planner.graph import with_needs_past_skipped
from pistage.core.definition.planner.isolation import ActionUse
from pistage.core.definition.planner.local_runs import lacking_secret, refuse_skipped_choices, with_known_logins
from pistage.core.definition.planner.only_choices import find_choice
from pistage.core.definition.planner.path_filters import DataFlow
from pistage.core.definition.planner.planning import PlanningResult
from pistage.core.demand import Demand, demand_of_variant, demands_of, from_json, mismatches
from pistage.core.model import AgentInfo
from pistage.core.plans.deployment_tests import tests_of
from pistage.core.plans.plan import Plan, Step, Task, When
from pistage.core.plans.secrets import ID_TOKEN, STORED_PROVIDER_TOKEN
from pistage.core.plans.transforms import with_steps
from pistage.core.plans.variants import with_each_task
from pistage.core.plans.withheld import Withheld, WithheldNeed, may_hide_tests
from pistage.value import replace

#: If a task is skipped for one of these causes, the tasks after it are skipped too. They rely on a deployment that has
#: not happened, as a smoke test does, on the results of runs that were not awaited, or on a person's consent. A file
#: that could not be read may have any of these.
_BLOCKING_NEEDS: Final = frozenset(
    {WithheldNeed.DEPLOYMENT, WithheldNeed.WAIT, WithheldNeed.APPROVAL, WithheldNeed.CALL}
)


def for_remote_run(
    planned: PlanningResult, secrets: Container[str], actions: Container[str], agents: Sequence[AgentInfo]
) -> PlanningResult:
    """Skip what a remote run may not do, list it in `Plan.withheld`, and add a warning for each cause.

    `secrets` and `actions` name the secrets and the registered actions that the run may use, and `agents` are those of
    its project. Raise PistageError `invalid` if a task that `--only` selects is skipped.
    """
    plan = planned.plan
    closed = {pin.name for pin in plan.pins if pin.version and pin.name not in actions}  # 0 is not registered
    chosen = {find_choice(plan, name).task.name for name in plan.only}
    skipper = _Skipper(secrets, agents, chosen, [use for use in planned.action_uses if use.action in closed])
    plan = replace(plan, tasks=tuple(map(skipper.without_forbidden, plan.tasks)))
    plan = skipper.without_calls(plan, planned.withheld_calls)
    plan = skipper.without_unaccepted(plan)
    plan = skipper.without_dependents(plan, DataFlow.of(planned.plan))
    skipper.note_pushes(plan)
    withheld = skipper.withheld_in(plan)
    # A fingerprint records a task's definition and `paths`, so that a later run can skip the task. A remote run offers
    # none to later runs. It keeps only those that explain its own skips: `relies_on` is set if a task passed earlier.
    fingerprints = tuple(fingerprint for fingerprint in plan.fingerprints if fingerprint.relies_on)
    if plan.git is not None and plan.git.as_seen.commit != plan.git.commit:
        plan = with_each_task(plan, _with_tree_commit)
    plan = replace(
        plan,
        tasks=with_needs_past_skipped(plan.tasks),  # if C needs B, B needs A, and B is skipped, C must still wait for A
        withheld=withheld,
        pins=tuple(pin for pin in plan.pins if pin.name not in closed),  # none of their steps is left
        fingerprints=fingerprints,
        notify=(),  # a remote run sends no notifications
    )
    refuse_skipped_choices(plan)  # the choices are the tasks that `--only` selects
    return replace(
        planned,
        plan=replace(plan, must_run_steps=_must_run_steps(planned, withheld)),
        findings=(*planned.findings, *_warnings(withheld)),
    )


class _Skipper:
    """Skips tasks and steps, and collects the causes."""

    def __init__(
        self, secrets: Container[str], agents: Sequence[AgentInfo], chosen: Container[str], closed: Sequence[ActionUse]
    ) -> None:
        self._secrets = secrets
        self._agents = agents
        self._chosen = chosen  # the tasks that `--only` names
        # The action of each step that belongs to a closed action, by task and variant. The outermost call comes last.
        self._closed_steps: dict[tuple[str, int | None], dict[str, str]] = {}
        for use in closed:
            steps = self._closed_steps.setdefault((use.task, use.variant), {})
            steps |= dict.fromkeys(map(str, use.steps), use.action)
        self._causes: dict[Withheld, None] = {}  # used as an ordered set

    def without_forbidden(self, task: Task) -> Task:
        """Skip a task that deploys or waits for others, and the steps that need what the run does not get."""
        closed = [self._closed_steps.get((task.name, index), {}) for index in range(len(task.variants))]
        jobs = tuple(map(self._job_without_forbidden, task.variants, closed, strict=True))
        own = self._closed_steps.get((task.name, None), {})
        return replace(self._job_without_forbidden(task, own), variants=jobs)

    def _job_without_forbidden(self, task: Task, closed: Mapping[str, str]) -> Task:
        if task.skip_reason is not None:
            return task
        if task.deploys is not None:
            return self._skip(task, WithheldNeed.DEPLOYMENT, task.deploys)
        if task.wait is not None and task.wait.runs:
            return self._skip(task, WithheldNeed.WAIT)
        if task.approval is not None and task.name not in self._chosen:
            return self._skip(task, WithheldNeed.APPROVAL)
        task = with_known_logins(task, self._secrets)  # removes the logins of builds whose password is unavailable
        return self._without_forbidden_steps(task, closed)

    def _without_forbidden_steps(self, task: Task, closed: Mapping[str, str]) -> Task:
        steps = [step for step in task.steps() if step.skip_reason is None]
        cause_by_step = {step.id: cause for step in steps if (cause := self._cause_for(step, task, closed))}
        if not cause_by_step:
            return task
        for cause in cause_by_step.values():
            self._record(cause)

        def skip_if_forbidden(step: Step) -> Step:
            return replace(step, skip_reason=cause_by_step[step.id].sentence) if step.id in cause_by_step else step

        task = replace(task, body=with_steps(task.body, skip_if_forbidden))
        has_steps_left = len(cause_by_step) < len(steps)
        if has_steps_left:
            return _with_optional_files(task)
        first_cause = next(iter(cause_by_step.values()))
        return self._skip(task, first_cause.need, first_cause.name)

    def _cause_for(self, step: Step, task: Task, closed: Mapping[str, str]) -> Withheld | None:
        if step.id in closed:
            return Withheld(task=task.name, need=WithheldNeed.ACTION, name=closed[step.id])
        # `as_build` describes a `publish` step as a build that pushes the same tags with the same logins.
        if step.publish is not None and step.as_build is not None and step.as_build.may_push:
            return Withheld(task=task.name, need=WithheldNeed.PUBLISH)
        if (secret := lacking_secret(step, task, self._secrets)) is None:
            return None
        if secret.startswith(ID_TOKEN):
            return Withheld(task=task.name, need=WithheldNeed.ID_TOKEN)
        if secret == STORED_PROVIDER_TOKEN:
            return Withheld(task=task.name, need=WithheldNeed.PROVIDER_TOKEN)
        return Withheld(task=task.name, need=WithheldNeed.SECRET, name=secret)

    def without_calls(self, plan: Plan, files: Container[str]) -> Plan:
        """Skip the calls of `files`, which the run may not read."""
        tasks = []
        for task in plan.tasks:
            if task.call is not None and task.call.pipeline in files and task.skip_reason is None:
                tasks.append(self._skip(task, WithheldNeed.CALL, task.call.pipeline))
            else:
                tasks.append(task)
        return replace(plan, tasks=tuple(tasks))

    def without_unaccepted(self, plan: Plan) -> Plan:
        """Skip each task or matrix job that only lacks an agent because the run is untrusted.

        That is the case if some agent could run the task in a trusted run, but no agent accepts it in an untrusted run.
        """
        tasks = []
        for task, demand_json in zip(plan.tasks, demands_of(plan), strict=True):
            demand = from_json(demand_json)  # what the task requires of an agent, such as labels
            if task.variants and task.skip_reason is None:
                jobs = [
                    self._skip_unless_accepted(job, demand_of_variant(job, constraints=(), of_matrix=demand))
                    for job in task.variants
                ]
                tasks.append(replace(task, variants=tuple(jobs)))
            else:
                tasks.append(self._skip_unless_accepted(task, demand))
        return replace(plan, tasks=tuple(tasks))

    def _skip_unless_accepted(self, task: Task, demand: Demand) -> Task:
        if task.skip_reason is not None or not task.contexts:  # a task without contexts runs no steps on an agent
            return task
        is_refused = self._has_agent_for(demand) and not self._has_agent_for(replace(demand, is_untrusted=True))
        return self._skip(task, WithheldNeed.AGENT) if is_refused else task

    def _has_agent_for(self, demand: Demand) -> bool:
        for agent in self._agents:
            has_mismatch = any(mismatches(demand, agent))
            if not has_mismatch:
                return True
        return False

    def without_dependents(self, plan: Plan, flow: DataFlow) -> Plan:
        """Skip the tasks after a blocker, such as a deployment, and those that use the data of a task skipped here."""
        tasks = {task.name: task for task in plan.tasks}
        blocker_of = self._blockers_by_later_task(plan)
        skipped = {cause.task for cause in self._causes if _is_skipped(tasks[cause.task])}
        # Each newly skipped task can have dependents of its own, so repeat until none is found.
        while dependency_of := dependents_to_skip(flow, blocker_of, skipped):
            for name, dependency in dependency_of.items():
                tasks[name] = self._skip(tasks[name], WithheldNeed.TASK, dependency)
                skipped.add(name)
        return replace(plan, tasks=tuple(tasks.values()))

    def _blockers_by_later_task(self, plan: Plan) -> dict[str, str]:
        """Map each task after a skipped deployment, wait or approval, a "blocker", to the nearest such blocker.

        In staging -> smoke -> production -> announce, `smoke` maps to `staging`, and `announce` to `production`.
        """
        needs = {task.name: task.needs for task in plan.tasks}
        blockers = [cause.task for cause in self._causes if cause.need in _BLOCKING_NEEDS]
        blocker_of = {}
        for blocker in blockers:
            for later_task in tests_of(blocker, needs, blockers, plan.callers):  # its dependents, up to the next one
                blocker_of[later_task] = blocker
        return blocker_of

    def note_pushes(self, plan: Plan) -> None:
        """List the builds that would push. They still run, and the agent omits the push."""
        for task in plan.tasks:
            if task.skip_reason is None and any(map(_pushes_a_build, task.variants or [task])):
                self._record(Withheld(task=task.name, need=WithheldNeed.PUBLISH))

    def withheld_in(self, plan: Plan) -> tuple[Withheld, ...]:
        """Return the causes in the order of the plan's tasks. A cause `is_whole` if nothing of its task still runs."""
        positions = {task.name: position for position, task in enumerate(plan.tasks)}
        skipped = {task.name for task in plan.tasks if _is_skipped(task)}
        causes = sorted(self._causes, key=lambda cause: positions[cause.task])
        return tuple(replace(cause, is_whole=cause.task in skipped) for cause in causes)

    def _record(self, cause: Withheld) -> None:
        self._causes[cause] = None

    def _skip(self, task: Task, need: WithheldNeed, name: str = "") -> Task:
        """Record the cause, and return the task as skipped. `name` identifies what it needs, such as the secret."""
        cause = Withheld(task=task.name, need=need, name=name)
        self._record(cause)
        # The tasks of a `gang` share volumes and so run on one agent. A skipped task's label constraints must not
        # restrict the choice of that agent.
        constraints = task.constraints if task.gang is None else ()
        # `late` holds the task's runtime expressions, which a skipped task does not evaluate.
        return replace(task, skip_reason=cause.sentence, late=(), constraints=constraints)


def dependents_to_skip(flow: DataFlow, blocker_of: dict[str, str], skipped: set[str]) -> dict[str, str]:
    """Map each further task to skip to its reason: the blocker that it follows, or a skipped task whose data it uses.

    Tasks with `when: failure` or `when: always` are left out, because they do not need their dependencies to succeed.
    """
    dependency_of = {}
    for name, data_sources in flow.sources.items():
        dependency = blocker_of.get(name) or min(skipped.intersection(data_sources), default="")
        if dependency and name not in skipped and flow.tasks[name].when is When.SUCCESS:
            dependency_of[name] = dependency
    return dependency_of


def _with_optional_files(task: Task) -> Task:
    """Let a task lack the artifacts and reports that a skipped step may have written. Failed tests still fail it."""
    artifacts = tuple(replace(one, may_be_missing=True, needs_each_path=False) for one in task.artifacts)
    reports = task.reports
    if reports is not None and reports.is_strict:
        reports = replace(reports, is_strict=False, decides=True)
    return replace(task, artifacts=artifacts, reports=reports)


def _with_tree_commit(task: Task) -> Task:
    if task.checkout is None or task.reuse is not None:  # a task with `reuse` gets neither `.git` nor the variables
        return task
    return replace(task, checkout=replace(task.checkout, has_tree_commit=True))


def _pushes_a_build(job: Task) -> bool:
    if job.skip_reason is not None:
        return False
    builds = (step.build for step in job.steps() if step.skip_reason is None)
    return any(build is not None and build.push.text == "true" for build in builds)  # `push` is stored as text


def _is_skipped(task: Task) -> bool:
    jobs = task.variants or [task]
    return task.skip_reason is not None or all(job.skip_reason is not None for job in jobs)


def _must_run_steps(planned: PlanningResult, withheld: Sequence[Withheld]) -> bool:
    """Return whether the run fails if no step runs and nothing is reused.

    Such a run would otherwise succeed, and hide that nothing was tested.
    """
    if any(may_hide_tests(one.need) for one in withheld):
        return True
    # If tasks were skipped because the user's edit does not touch their files, there may be nothing to test.
    has_unchanged = planned.has_unchanged_tasks or any(one.relies_on for one in planned.plan.fingerprints)
    if has_unchanged:
        return False
    # Otherwise the run must fail if anything here, the Git context or a missing secret (`has_external_skips`) has
    # caused a skip.
    return planned.has_external_skips or bool(withheld)


def _warnings(withheld: Sequence[Withheld]) -> Iterator[Finding]:
    """Yield one warning for each distinct cause, which names the first task with that cause.

    There is no warning for a task that is skipped only because it depends on another skipped task.
    """
    first_cause_by_sentence: dict[str, Withheld] = {}
    for cause in withheld:
        if cause.need is not WithheldNeed.TASK:
            first_cause_by_sentence.setdefault(cause.sentence, cause)
    for sentence, cause in first_cause_by_sentence.items():
        message = f"{'' if cause.is_whole else 'a part of '}'{cause.task}' is skipped: {sentence}"
        hint = _hint(cause)
        yield Finding(severity="warning", code="withheld", path="", message=message, hint=hint, line=0, column=0)


def _hint(cause: Withheld) -> str | None:
    if cause.need is WithheldNeed.SECRET:
        return "it gets only secrets that have --untrusted, and neither --repo nor --environment"
    if cause.need is WithheldNeed.APPROVAL:
        return f"to run it: --only {shlex.quote(cause.task)}"
    if cause.need is WithheldNeed.AGENT:
        return "see allow_untrusted, allow_untrusted_build and allow_untrusted_docker of the agents"
    return None
