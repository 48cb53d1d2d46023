"""Creates an attempt's pod and waits until it runs, reporting why it is still pending.

`PodPlacement.place` takes these steps:

1. Wait until the agent has fewer pending pods than `kubernetes_pending_max`.
2. Create the volume claims, the image pull Secrets and the pod. Retry after temporary errors, which are a
   `KubernetesGoneError`, or a `KubernetesError` with `is_passing`.
3. Watch the pod until its containers run. The module `startup_diagnosis` interprets its state and its events.
4. Delete the image pull Secrets in the background. Each holds one "login", a registry credential.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from http import HTTPStatus
from typing import Final

from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, ReportWaiting
from pistage.agent.runtimes.common.registry.logins import AttemptLogins
from pistage.agent.runtimes.common.volumes import MissingVolumeError
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import PodState
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace
from pistage.agent.runtimes.kubernetes.scratch_registry import scratch_repository
from pistage.agent.runtimes.kubernetes.startup_diagnosis import StartupFailures, fetch_delay
from pistage.core.backoff import BackoffDelay
from pistage.core.phases import Phase
from pistage.core.plans.builds import built_digest
from pistage.core.plans.plan import FailureClass, RegistryAuth, Task
from pistage.core.plans.registries import registry_of
from pistage.value import replace
from pistage.wire import Assign

#: Journal keys: whether the pod may exist, and how many image pull Secrets may exist.
CREATED: Final = "pod:created"
_LOGINS: Final = "pod:logins"
_RETRY_MIN_S: Final = 0.5
_RETRY_MAX_S: Final = 15.0
_EVENTS_MIN_S: Final = 5.0  # most pods are running by then, so their events are never fetched
_EVENTS_MAX_S: Final = 60.0
#: After this many reports, send only one per `_EVENTS_MAX_S`, because each is a Raft log entry.
_UNTHROTTLED_REPORTS_MAX: Final = 10
_BEING_REMOVED: Final = "is still being removed"


class PodPlacement:
    """Manages an attempt's pod from its creation until its containers run.

    `template` is the administrator's pod template for the task.
    """

    def __init__(
        self, site: AgentNamespace, assign: Assign, notebook: AttemptNotes, logins: AttemptLogins, template: Manifest
    ) -> None:
        self._namespace = site
        self._api = site.api
        self._assign = assign
        self._notes = notebook
        self._logins = logins
        self._template = template
        self._name = specs.pod_name(assign)
        self._containers = specs.containers_of(assign.task, site.settings)
        self._auths: list[tuple[str, RegistryAuth]] = []  # pairs of a registry or repository, and its login
        self._created_secrets: set[str] = set()  # the names of the image pull Secrets that have been created
        self._failures = StartupFailures(site, self._containers, logins, self._auths)
        self._reporter = _WaitReporter()

    async def place(
        self,
        tell: ReportWaiting | None,
        tell_progress: ReportWaiting | None = None,
        task: Task | None = None,
        timed: Callable[[Phase], AbstractContextManager[object]] = nullcontext,
    ) -> PodState:
        """Create the attempt's pod, wait until all its containers run, and return the pod's state.

        Raise `ExecutionError` if the containers will never run.

        - `tell` reports problems that block the pod to the masters, which may then move the task to another agent. If
          it is None, nothing is reported, not even progress.
        - `tell_progress` reports ordinary progress, and defaults to `tell`.
        - `task`, if given, replaces the assigned task as the definition of the pod.
        - `timed` measures the kubelet's image pulls.
        """
        self._assign = replace(self._assign, task=task or self._assign.task)
        self._reporter.on_problem = tell
        self._reporter.on_progress = (tell_progress or tell) if tell else None
        specs.refuse_unless_possible(self._assign, self._namespace.settings)
        watched = self._namespace.watch.follow(self._name)  # its `state` is None until the pod exists
        if self._namespace.pending.locked():
            most = self._namespace.settings.kubernetes_pending_max
            await self._reporter.report(f"its agent already has {most} pending pods (kubernetes_pending_max)")
        async with self._namespace.pending:
            if watched.state is None:
                await self._create()
            with ExitStack() as pull_timer:
                state = await self._wait_until_running(pull_timer, timed)
        self._namespace.begin(self._forget_logins_if_possible())
        return state

    # --- creation -------------------------------------------------------------------------------------------

    async def _create(self) -> None:
        for container in self._containers:
            auth = await self._logins.login_for(container.image, container.auth)
            scope = registry_of(container.image)
            if built_digest(container.image):
                # Another task has built this image, and it is pulled from the agent's "scratch" registry for such
                # images. Limit the login to that repository: the kubelet uses it only for the images below its path.
                scope = scratch_repository(self._namespace.settings, container.image)
            if auth is not None and (scope, auth) not in self._auths:
                self._auths.append((scope, auth))
        self._notes.write(CREATED, True)
        if self._auths:
            self._notes.write(_LOGINS, len(self._auths))
        await self._retry_until_accepted(self._create_objects)

    async def _retry_until_accepted(self, job: Callable[[], Awaitable[None]]) -> None:
        """Repeat `job` after temporary errors, until Kubernetes accepts its requests or rejects one for good."""
        backoff = BackoffDelay(_RETRY_MIN_S, _RETRY_MAX_S)
        while True:
            try:
                await job()
                return
            except KubernetesGoneError as gone:
                await self._reporter.report(f"Kubernetes does not answer: {gone}")
            except KubernetesError as error:
                is_temporary = error.is_passing or _BEING_REMOVED in error.message
                if not is_temporary:
                    reason = f"Kubernetes rejected its pod: {error.message}"
                    if " per PersistentVolumeClaim " in reason:
                        reason += "; set kubernetes_volume_size within the namespace's LimitRange"
                    raise ExecutionError(FailureClass.REFUSED, reason) from None
                # Of `pods "NAME" is forbidden: exceeded quota: …`, report only the cause.
                _, _, cause = error.message.partition(" is forbidden: ")
                message = cause or error.message
                await self._reporter.report(f"Kubernetes has not accepted its pod yet: {message}")
            await asyncio.sleep(backoff.take())

    async def _create_objects(self) -> None:
        """Create the volume claims, the image pull Secrets and the pod. This is safe to repeat after a failure."""
        namespace = self._namespace
        assign = self._assign
        if (owner := namespace.anchor.owner) is None:  # the Job that owns all objects of the agent
            raise KubernetesGoneError("the agent has not created its owner Job yet")
        secret_names = self._secret_names(len(self._auths))
        await self._raise_if_used_volume_is_gone(owner)
        for claim in specs.own_claims(assign, owner.agent_id):
            await self._ensure_claim(claim, owner)
        for name, (registry, auth) in zip(secret_names, self._auths, strict=True):
            if name not in self._created_secrets:
                await self._api.create("secrets", specs.pull_secret_of(name, registry, auth, owner))
                self._created_secrets.add(name)
        if namespace.watch.follow(self._name).state is not None:
            return  # an earlier try created the pod, and a quota would count it twice
        pod = await namespace.admission.create(assign, self._template, owner, logins=secret_names)
        pod = pod or await self._api.fetch("pods", self._name)  # `create` returns None if the pod already exists
        if pod is None:
            raise KubernetesGoneError("its pod has disappeared")
        namespace.watch.note_created(pod)

    async def _raise_if_used_volume_is_gone(self, owner: specs.ObjectOwner) -> None:
        """Raise `MissingVolumeError` if a volume that earlier tasks have used no longer has its claim."""
        for volume in self._assign.used_volumes or ():
            name = specs.claims_of(self._assign, owner.agent_id)[volume]
            claims = await self._api.listed(specs.CLAIMS, fieldSelector=f"metadata.name={name}")
            if not claims or "deletionTimestamp" in claims[0]["metadata"]:
                raise MissingVolumeError(volume)

    async def _ensure_claim(self, name: str, owner: specs.ObjectOwner) -> None:
        """Create a PersistentVolumeClaim unless it exists.

        Existence is checked first, because a full quota rejects a creation before Kubernetes notices the duplicate
        name.
        """
        # The run's claims that may exist, each with whether its creation is confirmed.
        run_claims = self._namespace.claims.setdefault(self._assign.run_id, {})
        was_created = run_claims.setdefault(name, False)
        claims = await self._api.listed(specs.CLAIMS, fieldSelector=f"metadata.name={name}")
        if not claims or "deletionTimestamp" in claims[0]["metadata"]:
            # An older master does not send `used_volumes`, so only the agent's own record shows that a claim was lost.
            # The task might wrongly succeed on a new, empty volume.
            if was_created and self._assign.used_volumes is None:
                reason = f"the claim {name} was deleted, with the files of earlier tasks: start the run again"
                raise ExecutionError(FailureClass.FAILURE, reason)
            if claims:
                raise KubernetesError(HTTPStatus.CONFLICT, f"an earlier claim {name} {_BEING_REMOVED}")
            await self._api.create(specs.CLAIMS, specs.claim_of(name, self._assign, owner, self._namespace.settings))
        run_claims[name] = True

    def _secret_names(self, count: int) -> Sequence[str]:
        return [f"{self._name}-{at}" for at in range(count)]

    async def forget_logins(self) -> None:
        """Delete the image pull Secrets, which are only needed until the images are pulled."""
        if count := self._notes.read(_LOGINS):
            for name in self._secret_names(count):
                await self._api.delete("secrets", name)
            self._notes.write(_LOGINS, 0)

    async def _forget_logins_if_possible(self) -> None:
        # A failure is retried when the attempt finishes, which also reports the error.
        with suppress(KubernetesError, KubernetesGoneError, OSError):
            await self.forget_logins()

    # --- from pending to running ----------------------------------------------------------------------------

    async def _wait_until_running(
        self, pull_timer: ExitStack, timed: Callable[[Phase], AbstractContextManager[object]]
    ) -> PodState:
        """Wait until all containers run, and report the reason for a delay at growing intervals.

        The timeouts count from when the pod gets a node. While the pod's latest event is an image pull, the stack
        `pull_timer` holds the context `timed(Phase.PULL)`, which measures how long the pull takes.
        """
        watched = self._namespace.watch.follow(self._name)
        now = asyncio.get_running_loop().time
        timeout_s = self._namespace.settings.pull_timeout
        backoff = BackoffDelay(_EVENTS_MIN_S, _EVENTS_MAX_S)
        scheduled_at = events_read_at = now()
        while True:
            state = watched.state
            assert state is not None, "it was created"
            self._failures.raise_if_failed(state)
            if self._are_all_running(state):
                return state
            if not state.node:  # not scheduled yet, so both timers restart
                scheduled_at = events_read_at = now()
                if state.unscheduled:
                    await self._reporter.report(f"no node can take its pod: {state.unscheduled}")
            else:
                self._raise_if_overdue(state, waited_s=now() - scheduled_at, timeout_s=timeout_s)
                if now() - events_read_at >= backoff.delay_s:
                    await self._report_latest_event(state, pull_timer, timed)
                    events_read_at = now()
                    backoff.increase()
            if state is watched.state:  # a new state that arrived during the awaits above is examined at once
                wake_at = min(events_read_at + backoff.delay_s, scheduled_at + timeout_s)
                await watched.wait(max(_RETRY_MIN_S, wake_at - now()))

    def _are_all_running(self, state: PodState) -> bool:
        return all(one.name in state.containers and state.containers[one.name].is_running for one in self._containers)

    def _raise_if_overdue(self, state: PodState, *, waited_s: float, timeout_s: float) -> None:
        """Raise `ExecutionError` if a pod that got its node `waited_s` ago has taken too long to start."""
        is_node_silent = not state.containers  # its kubelet has not reported on any container yet
        if is_node_silent and waited_s > self._namespace.settings.kubernetes_lease:
            raise ExecutionError(FailureClass.LOST, f"the node {state.node} has not started its pod")
        if waited_s > timeout_s:
            reason = f"its pod did not start within the pull_timeout of {timeout_s:g} s: {self._reporter.last_reason}"
            raise ExecutionError(FailureClass.PULL, reason)

    async def _report_latest_event(
        self, state: PodState, pull_timer: ExitStack, timed: Callable[[Phase], AbstractContextManager[object]]
    ) -> None:
        """Report why the pod is not running yet. Stop the timer in `pull_timer`, and start a new one during a pull."""
        reason, phase = await fetch_delay(self._namespace, self._containers, state)
        pull_timer.close()
        if phase is Phase.PULL:
            pull_timer.enter_context(timed(phase))
        await self._reporter.report(reason, is_stuck=phase is Phase.CAPACITY)


class _WaitReporter:
    """Reports to the masters why a pod is not running yet, without repeats and at a limited rate."""

    def __init__(self) -> None:
        self.on_problem: ReportWaiting | None = None
        self.on_progress: ReportWaiting | None = None
        self.last_reason = ""
        self._was_stuck = False
        self._last_reported_at = 0.0
        self._count = 0

    async def report(self, reason: str, *, is_stuck: bool = True) -> None:
        """Report a reason for the wait. `is_stuck` marks a problem, as opposed to progress."""
        now = asyncio.get_running_loop().time()
        send = self.on_problem if is_stuck else self.on_progress
        if send is None or reason == self.last_reason:
            return
        is_within_rate = self._count < _UNTHROTTLED_REPORTS_MAX or now - self._last_reported_at > _EVENTS_MAX_S
        if not is_within_rate and is_stuck == self._was_stuck:  # getting stuck or unstuck is always reported
            return
        self.last_reason = reason
        self._last_reported_at = now
        self._count += 1
        self._was_stuck = is_stuck
        await send(reason)
