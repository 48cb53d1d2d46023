"""Creates an attempt's pod and waits until it runs, reporting why it is still pending.

In a `PodState`, `end` says why Kubernetes is terminating the pod, and `blocker` is the init container or sidecar that
the other containers are waiting for. In a `ContainerState`, `waits` and `ended` are the kubelet's reasons for waiting
and for termination, such as `ErrImagePull`. Each is empty if it does not apply.

In the `AgentNamespace`, `pending` is a semaphore that limits the number of pods that are not running yet. `admission`
creates pods, and caches the values that admission control fills in, such as user ids. `anchor.owner` is the Kubernetes
Job that owns the objects which the agent creates. `watch.follow` returns an object with a pod's latest `state`, which
is None until the pod exists. `begin` runs a coroutine in the background.

A "login" is a registry credential, which the kubelet gets in an image pull Secret. A `KubernetesGoneError` is any
temporary failure, and is retried. So is a `KubernetesError` with `is_passing`, which also means temporary.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from http import HTTPStatus
from typing import Final

from pistage.agent.runtimes.common.contract import AttemptNotes, ExecutionError, ReportWaiting
from pistage.agent.runtimes.common.registry.logins import AttemptLogins, mask_password
from pistage.agent.runtimes.common.volumes import MissingVolumeError
from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import ContainerState, PodState
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace
from pistage.agent.runtimes.kubernetes.scratch_registry import scratch_repository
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
_NOT_PULLED: Final = frozenset({"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"})
_THROTTLED: Final = "pull QPS exceeded"
_NOT_STARTED: Final = frozenset({"CreateContainerError", "RunContainerError"})
#: The kubelet retries this error. It is never caused by the pipeline file, but by a Secret in the template or by a new
#: or busy node.
_NOT_CONFIGURED: Final = "CreateContainerConfigError"
_NODE_IS_SLOW: Final = ("deadline exceeded", "reserve container name", "name is reserved")
# Pod events that are reported as progress. "Started" is included because a container's postStart hook delays the
# containers after it.
_PROGRESS: Final = frozenset({"Pulling", "Pulled", "Started"})
_BEING_REMOVED: Final = "is still being removed"
_NOT_PROCESS_1: Final = 2  # exit code of the supervisor's `hold` command (pod.c) if it is not PID 1
_NO_USER: Final = "container has runAsNonRoot"
_INIT_RESTARTS_MAX: Final = 2  # the kubelet waits 10 s before the second restart, then doubles the delay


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
        self._made_logins: set[str] = set()  # the names of the image pull Secrets that have been created
        self._throttled: set[str] = set()  # containers whose image pull is throttled
        self._tell: ReportWaiting | None = None
        self._tell_progress: ReportWaiting | None = None
        self._is_stuck = False  # whether the last reported reason was a fault
        self._last_reason = ""
        self._last_reported_at = 0.0
        self._report_count = 0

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
        self._tell = tell
        if tell:
            self._tell_progress = tell_progress or tell
        else:
            self._tell_progress = None
        specs.refuse_unless_possible(self._assign, self._namespace.settings)
        watched = self._namespace.watch.follow(self._name)
        if self._namespace.pending.locked():
            most = self._namespace.settings.kubernetes_pending_max
            await self._report_waiting(f"its agent already has {most} pending pods (kubernetes_pending_max)")
        async with self._namespace.pending:
            if watched.state is None:
                await self._create()
            with ExitStack() as pull:
                state = await self._wait_until_running(pull, timed)
        self._namespace.begin(self._forget_logins_if_possible())
        return state

    async def _report_waiting(self, reason: str, *, is_stuck: bool = True) -> None:
        """Report a new reason for the wait, at a limited rate. `is_stuck` marks a problem, as opposed to progress."""
        now = asyncio.get_running_loop().time()
        is_within_rate = self._report_count < _UNTHROTTLED_REPORTS_MAX or now - self._last_reported_at > _EVENTS_MAX_S
        is_due = is_within_rate or is_stuck != self._is_stuck  # getting stuck or unstuck is always reported
        tell = self._tell if is_stuck else self._tell_progress
        if tell is not None and reason != self._last_reason and is_due:
            self._last_reason = reason
            self._last_reported_at = now
            self._report_count += 1
            self._is_stuck = is_stuck
            await tell(reason)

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
        await self._retry_until_accepted(self._create_all)

    async def _retry_until_accepted(self, job: Callable[[], Awaitable[None]]) -> None:
        """Repeat `job` after temporary errors, until Kubernetes accepts its requests or rejects one for good."""
        backoff = BackoffDelay(_RETRY_MIN_S, _RETRY_MAX_S)
        while True:
            try:
                await job()
                return
            except KubernetesGoneError as gone:
                await self._report_waiting(f"Kubernetes does not answer: {gone}")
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
                await self._report_waiting(f"Kubernetes has not accepted its pod yet: {message}")
            await asyncio.sleep(backoff.take())

    async def _create_all(self) -> None:
        """Create the volume claims, the image pull Secrets and the pod. This is safe to repeat after a failure."""
        namespace = self._namespace
        assign = self._assign
        if (owner := namespace.anchor.owner) is None:
            raise KubernetesGoneError("the agent has not created its owner Job yet")
        logins = self._login_names(len(self._auths))
        await self._raise_if_used_volume_is_gone(owner)
        for claim in specs.own_claims(assign, owner.agent_id):
            await self._ensure_claim(claim, owner)
        for name, (registry, auth) in zip(logins, self._auths, strict=True):
            if name not in self._made_logins:
                await self._api.create("secrets", specs.pull_secret_of(name, registry, auth, owner))
                self._made_logins.add(name)
        if namespace.watch.follow(self._name).state is not None:
            return  # an earlier try created the pod, and a quota would count it twice
        made = await namespace.admission.create(assign, self._template, owner, logins=logins)
        made = made or await self._api.fetch("pods", self._name)  # `create` returns None if the pod already exists
        if made is None:
            raise KubernetesGoneError("its pod has disappeared")
        namespace.watch.note_created(made)

    async def _raise_if_used_volume_is_gone(self, owner: specs.ObjectOwner) -> None:
        """Raise `MissingVolumeError` if a volume that earlier tasks have used no longer has its claim."""
        for volume in self._assign.used_volumes or ():
            name = specs.claims_of(self._assign, owner.agent_id)[volume]
            found = await self._api.listed(specs.CLAIMS, fieldSelector=f"metadata.name={name}")
            if not found or "deletionTimestamp" in found[0]["metadata"]:
                raise MissingVolumeError(volume)

    async def _ensure_claim(self, name: str, owner: specs.ObjectOwner) -> None:
        """Create a PersistentVolumeClaim unless it exists.

        Existence is checked first, because a full quota rejects a creation before Kubernetes notices the duplicate
        name.
        """
        # The run's claims that may exist, each with whether its creation is confirmed.
        run_claims = self._namespace.claims.setdefault(self._assign.run_id, {})
        was_made = run_claims.setdefault(name, False)
        found = await self._api.listed(specs.CLAIMS, fieldSelector=f"metadata.name={name}")
        if not found or "deletionTimestamp" in found[0]["metadata"]:
            # An older master does not send `used_volumes`, so only the agent's own record shows that a claim was lost.
            # The task might wrongly succeed on a new, empty volume.
            if was_made and self._assign.used_volumes is None:
                reason = f"the claim {name} was deleted, with the files of earlier tasks: start the run again"
                raise ExecutionError(FailureClass.FAILURE, reason)
            if found:
                raise KubernetesError(HTTPStatus.CONFLICT, f"an earlier claim {name} {_BEING_REMOVED}")
            await self._api.create(specs.CLAIMS, specs.claim_of(name, self._assign, owner, self._namespace.settings))
        run_claims[name] = True

    def _login_names(self, count: int) -> Sequence[str]:
        return [f"{self._name}-{at}" for at in range(count)]

    async def forget_logins(self) -> None:
        """Delete the image pull Secrets, which are only needed until the images are pulled."""
        if count := self._notes.read(_LOGINS):
            for name in self._login_names(count):
                await self._api.delete("secrets", name)
            self._notes.write(_LOGINS, 0)

    async def _forget_logins_if_possible(self) -> None:
        # A failure is retried when the attempt finishes, which also reports the error.
        with suppress(KubernetesError, KubernetesGoneError, OSError):
            await self.forget_logins()

    # --- from pending to running ----------------------------------------------------------------------------

    async def _wait_until_running(
        self, pull: ExitStack, timed: Callable[[Phase], AbstractContextManager[object]]
    ) -> PodState:
        """Wait until all containers run, and report the reason for a delay at growing intervals.

        The timeouts count from when the pod gets a node. While the pod's latest event is an image pull, the stack
        `pull` holds the context `timed(Phase.PULL)`, which measures how long the pull takes.
        """
        watched = self._namespace.watch.follow(self._name)
        now = asyncio.get_running_loop().time
        timeout_s = self._namespace.settings.pull_timeout
        backoff = BackoffDelay(_EVENTS_MIN_S, _EVENTS_MAX_S)
        scheduled_at = events_read_at = now()
        while True:
            state = watched.state
            assert state is not None, "it was created"
            self._raise_failure(state)
            if self._are_all_running(state):
                return state
            if not state.node:  # not scheduled yet, so both timers restart
                scheduled_at = events_read_at = now()
                if state.unscheduled:
                    await self._report_waiting(f"no node can take its pod: {state.unscheduled}")
            else:
                self._raise_if_overdue(state, waited_s=now() - scheduled_at, timeout_s=timeout_s)
                if now() - events_read_at >= backoff.delay_s:
                    await self._report_latest_event(state, pull, timed)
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
            reason = f"its pod did not start within the pull_timeout of {timeout_s:g} s: {self._last_reason}"
            raise ExecutionError(FailureClass.PULL, reason)

    async def _report_latest_event(
        self, state: PodState, pull: ExitStack, timed: Callable[[Phase], AbstractContextManager[object]]
    ) -> None:
        """Report why the pod is not running yet. Stop the timer in `pull`, and start a new one during a pull."""
        reason, phase = await self._reason_in_events(state)
        pull.close()
        if phase is Phase.PULL:
            pull.enter_context(timed(phase))
        await self._report_waiting(reason, is_stuck=phase is Phase.CAPACITY)

    def _raise_failure(self, state: PodState) -> None:
        """Raise `ExecutionError` if the pod's state shows that its containers will never all run."""
        if state.end:
            raise ExecutionError(FailureClass.LOST, state.end)
        states = dict(state.containers)
        if state.blocker is not None:
            blocker_name, blocker_state = state.blocker
            if blocker_name.startswith(specs.SEEDER):
                # A seeder is an init container that fills the volumes of one of the task's containers. Its name is a
                # prefix plus that container's name. Treat its failure as a failure of that container.
                states[blocker_name.removeprefix(specs.SEEDER)] = blocker_state
            else:
                self._raise_if_blocked(blocker_name, blocker_state)
        for container in self._containers:
            self._raise_if_container_failed(container, states.get(container.name, ContainerState()))

    def _raise_if_container_failed(self, container: specs.PodContainer, known: ContainerState) -> None:
        """Raise `ExecutionError` if one of the task's own containers, whose state is `known`, will never run."""
        if message := self._pull_error(container.name, known):
            failure = ExecutionError(FailureClass.PULL, f"image {container.image} could not be pulled: {message}")
            raise self._logins.explained(failure)
        if _lacks_user(known):
            self._namespace.admission.forget()  # the cached rules may be outdated, so fetch them again for the next pod
            raise ExecutionError(
                FailureClass.LOST, f"Kubernetes admission assigned no user id to its pod: {known.message}"
            )
        if known.ended or _cannot_start(known):
            message = known.ending if known.ended else known.message
            reason = f"the container of image {container.image} could not be started: {message}"
            if known.exit_code == _NOT_PROCESS_1 and not known.message:
                reason += "; the pod must not have shareProcessNamespace or hostPID"
            raise ExecutionError(FailureClass.OOM if known.is_oom else FailureClass.FAILURE, reason)

    def _raise_if_blocked(self, name: str, known: ContainerState) -> None:
        """Raise `ExecutionError` if the init container `name` will never let the pod start.

        An init container comes from the administrator's pod template or a webhook, not from the task. The error
        therefore has the class `pull` or `lost`, and is not an ordinary task failure.
        """
        blocked = f"its pod is blocked by the init container {name} (from kubernetes_template or a webhook)"
        if message := self._pull_error(name, known):
            raise ExecutionError(FailureClass.PULL, f"{blocked}: image {known.image} could not be pulled: {message}")
        if _cannot_start(known) or _lacks_user(known):
            raise ExecutionError(FailureClass.LOST, f"{blocked}, which could not be started: {known.message}")
        # A restart that is still running may succeed, so it does not count yet. The earlier restarts count even then,
        # because a sidecar that its startup probe keeps killing may appear as running in every status update.
        failed_restarts = known.restarts - 1 if known.is_running else known.restarts
        if failed_restarts >= _INIT_RESTARTS_MAX:
            raise ExecutionError(FailureClass.LOST, f"{blocked}, which keeps exiting: {known.ending}")

    def _pull_error(self, name: str, known: ContainerState) -> str:
        """Return why a container's image could not be pulled, with passwords masked, or "" if no pull has failed."""
        if known.waits not in _NOT_PULLED or self._is_throttled(name, known):
            return ""
        message = known.message or known.waits
        for _, auth in self._auths:
            message = mask_password(message, auth)
        return message

    def _is_throttled(self, name: str, container: ContainerState) -> bool:
        """Return whether the kubelet only delayed a pull because of its rate limit (5 per second).

        The kubelet retries such pulls by itself.
        """
        if _THROTTLED in container.message:
            self._throttled.add(name)
        elif container.waits != "ImagePullBackOff":  # a backoff message may omit the original cause
            self._throttled.discard(name)
        return name in self._throttled

    async def _reason_in_events(self, state: PodState) -> tuple[str, Phase]:
        """Return a message that explains why the pod is not running yet, and the phase that the pod is in.

        The phase is `CAPACITY` if a problem blocks the pod, `PULL` during an image pull, and otherwise `CONTAINER`.

        The explanation comes from the pod's Kubernetes events, because the pod's status usually shows only that the pod
        is being created.
        """
        starting = f"its pod is starting on the node {state.node}"
        awaited = {one.name: state.containers.get(one.name, ContainerState()) for one in self._containers}
        if state.blocker is not None:
            blocker_name, blocker_state = state.blocker
            starting += f", and waits for the init container {blocker_name}"
            awaited = {blocker_name: blocker_state}
        if delayed := next(filter(_is_delayed, awaited.values()), None):
            return f"{starting}: {delayed.message}", Phase.CAPACITY
        try:
            events = await self._api.listed("events", fieldSelector=f"involvedObject.uid={state.uid}")
        except (KubernetesError, KubernetesGoneError):
            return starting, Phase.CONTAINER
        relevant = [one for one in events if _explains_delay(one)]
        last = max(reversed(relevant), key=_time_of, default={})  # of events with equal times, the one listed last
        if "reason" not in last or last["reason"] == "Pulled":  # there is no event, or only a finished pull
            return starting, Phase.CONTAINER
        # An event names its container in a path such as "spec.containers{NAME}".
        name = last["involvedObject"].get("fieldPath", "").partition("{")[2].removesuffix("}")
        about = f"container {name}: " if name and name not in awaited else ""
        reason = f"{starting}: {about}{last.get('message', '')}"
        if last.get("type") == "Warning":
            return reason, Phase.CAPACITY
        return reason, Phase.PULL if last["reason"] == "Pulling" else Phase.CONTAINER


def _cannot_start(container: ContainerState) -> bool:
    return container.waits in _NOT_STARTED and not _is_delayed(container)


def _lacks_user(container: ContainerState) -> bool:
    return container.waits == _NOT_CONFIGURED and _NO_USER in container.message


def _is_delayed(container: ContainerState) -> bool:
    """Return whether a container is only delayed, by an error that the kubelet retries."""
    is_slow = container.waits == "CreateContainerError" and any(part in container.message for part in _NODE_IS_SLOW)
    return is_slow or container.waits == _NOT_CONFIGURED


def _explains_delay(event: Manifest) -> bool:
    if event.get("reason") in {"FailedScheduling", "MissingClusterDNS"}:
        return False
    return event.get("type") == "Warning" or event.get("reason") in _PROGRESS


def _time_of(event: Manifest) -> str:
    return event.get("lastTimestamp") or event.get("eventTime") or ""
