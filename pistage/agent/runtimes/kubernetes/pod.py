"""A running attempt pod: connects to its containers, renews its lease and confirms that it has stopped.

Each container runs Pistage's supervisor, which starts the commands, and stops them if the pod's lease expires. A *link*
is one connection to a supervisor. It has either its own exec (as in `kubectl exec`), or a slot in a *channel*, which is
an exec that carries several links. `link.carry_out` sends any requests ("orders") and a ping, and waits for the reply.

An attempt is reported as lost only once none of its processes can be running. A pod therefore has three states:

1. Healthy, until `_begin_stopping` records a reason to stop it. That also ends the renewals of its lease.
2. Stopping, until there is proof for each busy container: the supervisor reports that its commands have ended, the
   kubelet reports that it has terminated, or the lease expires. A pod's phase or its deletion proves nothing.
3. Stopped.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import ContainerState, PodState
from pistage.agent.runtimes.kubernetes.exec_connection import SILENCE_S, PodExec, PodLink
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace
from pistage.agent.runtimes.kubernetes.pod_failures import error_for, with_eviction_reason
from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.agent.runtimes.kubernetes.specs import PROGRAM
from pistage.agent.runtimes.supervisor.channel import ChannelProcess, OpenChannels
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order

#: The supervisor's reason code for a container that has restarted. Unlike those in `ENDS`, it does not end the pod.
RESTARTED: Final = "restarted"
#: Messages for the supervisor's reason codes for stopping a pod.
ENDS: Final = {
    "expired": "its pod lost contact with the agent for longer than the lease, and stopped its steps",
    "stopped": "Kubernetes has stopped its pod",
}
_NO_ORDER: Final = b""  # sent to poll a supervisor without asking it to do anything
_IDLE_S: Final = 300  # a channel exits after this time without input
_RETRY_MIN_S: Final = 0.1
_RETRY_MAX_S: Final = 2.0
# How long to wait for the termination reason, which the kubelet publishes only after all containers have exited.
_TERMINATION_REASON_S: Final = 30.0
_HEARTBEAT_AFTER_INTERVALS: Final = 1.5  # how late a renewal may be before a connection is opened just for it


class RunningPod:
    """Controls an attempt's pod once its containers have started: connects to them, monitors them and stops them.

    `site` is the agent's Kubernetes namespace. Its method `begin` runs a coroutine in the background.

    Each renewal of the pod's lease grants `lease_s` seconds, but normally no more than is left of the agent's own lease
    from the masters. `outlasts_agents_lease` removes that limit, for a task with `on_partition: continue`.

    After an agent restart, `used` lists the containers in which commands may already have been started.
    """

    make_link: Callable[..., PodLink] = PodLink

    def __init__(
        self,
        site: AgentNamespace,
        name: str,
        uid: str,
        containers: Sequence[str],
        *,
        lease_s: float,
        outlasts_agents_lease: bool,
        used: Sequence[str] = (),
        has_channel: bool = False,  # False for a pod whose supervisor is from Pistage 0.5, which has no channels
    ) -> None:
        self._namespace = site
        self._loop = asyncio.get_running_loop()
        self._containers = containers
        agent_lease_left_s = (lambda: math.inf) if outlasts_agents_lease else site.lease_left_s
        self._lease = PodLease(lease_s, agent_lease_left_s, self._loop.time)
        self._watched = site.watch.follow(name)
        self._busy_containers = set(used)  # containers in which commands may be running
        self._links: dict[PodLink, str] = {}  # maps each open link to the name of its container
        self._channels = OpenChannels(KubernetesGoneError, site.begin)
        self._has_channel = has_channel
        self._stop_reason = ""  # why the pod is being stopped; empty while it is healthy
        self._awaits_termination_reason = False  # Kubernetes may have stopped the pod, and not said why yet
        self._last_error = ""
        self._must_kill = False  # whether to kill the commands, instead of only waiting for them to end
        self._is_deleted = False  # whether this agent deleted the pod
        self._stopped = asyncio.Event()
        self._heartbeats = site.begin(self._send_heartbeats())  # None if the agent is shutting down
        self._watched.on_change = self._on_state_change
        self.name = name
        self.uid = uid
        self._on_state_change()

    @property
    def is_unreachable(self) -> bool:
        """Return whether the pod did not respond for the whole duration of its lease."""
        return self._lease.is_given_up

    def container(self, name: str) -> ContainerState:
        """Return the last state that Kubernetes reported for a container."""
        state = self._watched.state
        return (state.containers.get(name) if state else None) or ContainerState()

    def note_use(self, container: str) -> None:
        """Record that commands may be running in `container`. Call this before starting one."""
        if not self._stop_reason:
            self._busy_containers.add(container)

    async def refuse_if_ending(self) -> None:
        """Raise `ExecutionError` (`lost`) if the pod is stopping, so that no new command starts."""
        if self._stop_reason:
            raise await self.lose(self._stop_reason)

    # --- links ----------------------------------------------------------------------------------------------

    async def open(self, container: str, *, is_urgent: bool = False) -> PodLink:
        """Connect to a container's supervisor, and renew the lease. Raise `KubernetesGoneError` on failure.

        An urgent connection has an exec of its own, so that a channel that hangs cannot delay it.
        """
        async with self._lease.patience(SILENCE_S):  # a timeout, which also expires if the agent gives up on the pod
            is_direct = is_urgent or not self._has_channel
            streams = await self._execute(container, "attend") if is_direct else await self._open_slot(container)
        on_commands_ended = partial(self._on_commands_ended, container)
        link = self.make_link(streams, self._lease, on_commands_ended, self.drop)
        self._links[link] = container
        first_ping = link.carry_out()
        await link.kept_after(first_ping)  # closes the link if the ping fails
        return link

    async def _open_slot(self, container: str) -> ChannelProcess:
        channel = await self._channels.ensure(container, partial(self._execute, container, "channel", str(_IDLE_S)))
        return channel.start((PROGRAM, "attend"))

    async def _execute(self, container: str, *words: str) -> PodExec:
        state = self._watched.state
        node = state.node if state else ""
        try:
            async with self._namespace.execs_on(node):  # limits how many execs are being opened at once on the node
                return PodExec(
                    self._namespace, await self._namespace.api.execute(self.name, container, (PROGRAM, *words))
                )
        except KubernetesError as error:
            raise KubernetesGoneError(error.message) from None

    def drop(self, link: PodLink) -> None:
        """Close a connection in the background. If the connection's channel has gone silent, close the channel too."""
        if container := self._links.pop(link, None):
            link.streams.drop()
            if link.is_channel_silent:
                self._channels.end(container)
            self._check_stopped()

    async def recover(self, gone: Exception, wait_s: float = _RETRY_MAX_S) -> None:
        """Wait before retrying after a broken connection. Raise `ExecutionError` (`lost`) if the pod has stopped."""
        if self._stopped.is_set():
            raise await self.lose(self._stop_reason, is_cut_off=True)
        self._last_error = str(gone)
        await asyncio.sleep(wait_s)

    async def try_once(self, container: str, *orders: bytes) -> None:
        """Send the encoded requests `orders` to the step supervisor in a container, and wait until it has executed
        them.

        If the connection fails, raise `KubernetesGoneError` instead of retrying.
        """
        with await self.open(container, is_urgent=True) as link:
            await link.carry_out(*orders)

    # --- lease ----------------------------------------------------------------------------------------------

    async def _send_heartbeats(self) -> None:
        """Send heartbeats that renew the pod's lease, without which the pod would stop its commands.

        This runs in the background. Other connections to the pod normally renew the lease. A heartbeat is sent only
        when they have not done so, such as between steps or while output is blocked.
        """
        lease = self._lease
        tries = 0
        while (now := self._loop.time()) < lease.over_at:  # by `over_at`, the pod's commands have certainly stopped
            heartbeat_due_at = lease.renewed_at + _HEARTBEAT_AFTER_INTERVALS * lease.interval_s
            left_s = heartbeat_due_at - now
            if left_s > 0:
                await asyncio.sleep(min(left_s, lease.interval_s))
                continue
            try:
                # Any container can renew the lease, so each failure moves on to the next container.
                async with asyncio.timeout_at(lease.over_at):
                    await self.try_once(self._containers[tries % len(self._containers)])
            except (KubernetesGoneError, ExecutionError, TimeoutError) as error:
                self._last_error = str(error) or self._last_error
                tries += 1
                await asyncio.sleep(min(_RETRY_MAX_S, lease.interval_s))
        state = self._watched.state
        detail = f" ({self._last_error})" if self._last_error else ""
        where = f" on the node {state.node}" if state else ""
        self._begin_stopping(f"its pod{where} did not answer for {now - lease.heard_at:.0f} s{detail}")

    # --- stopping, as callers see it ------------------------------------------------------------------------

    async def lose(self, reason: str, *, is_cut_off: bool = False) -> ExecutionError:
        """Stop the pod after a failure, and return the error for the caller to raise.

        The call waits until none of the pod's processes run. The error's message is `reason`. If the pod was already
        stopping for an earlier reason, the earlier reason is used instead.

        `is_cut_off` is copied to the error. It means that the end of a command's output may be missing for good.
        """
        if not self._stop_reason:  # otherwise the earlier reason has decided already whether to kill the commands
            self._must_kill = True
        self._begin_stopping(reason)
        await self._stopped.wait()
        state = await self._fetch_final_state()
        return error_for(state, self._containers, self._stop_reason, is_cut_off=is_cut_off)

    async def kill(self) -> None:
        """Kill all commands, and wait until none is running."""
        self._must_kill = True
        self._begin_stopping("its pod was ended")
        await self._stopped.wait()

    def note_deletion(self) -> None:
        """Record that the agent is about to delete the pod, so that it is treated as stopping and is no longer kept
        alive by lease renewals.
        """
        self._is_deleted = True
        self._begin_stopping("its pod was removed")

    async def wait_stopped(self) -> None:
        """Wait until none of the pod's commands run, and close the remaining connections."""
        await self._stopped.wait()
        for link in list(self._links):
            self.drop(link)

    async def was_oom(self, container: str) -> bool:
        """Return whether a container that has restarted was killed for running out of memory.

        The agent may notice the restart before Kubernetes reports its reason. This method therefore waits for the
        report until the pod's lease expires, and for at least `SILENCE_S`.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(max(SILENCE_S, self._lease.over_at - self._loop.time())):
                while not self.container(container).ended and not self._stop_reason:
                    await self._watched.wait(_RETRY_MAX_S)
        return self.container(container).is_oom

    # --- from healthy to stopping to stopped ----------------------------------------------------------------

    def _on_state_change(self) -> None:
        """Begin to stop the pod if Kubernetes reports that it is gone or ending, or that a container has exited."""
        state = self._watched.state
        if state is None or state.uid != self.uid:
            self._begin_stopping("its pod was removed by something other than Pistage")
            return
        termination_reason = state.end  # "" unless Kubernetes is terminating the pod
        if termination_reason:
            self._begin_stopping(termination_reason)
        for name in self._containers:  # ignore any other containers, such as those that an admission webhook added
            container = self.container(name)
            if not container.ended:  # the kubelet's reason for the exit, which stays set after a restart
                continue
            self._busy_containers.discard(name)
            # An OOM kill does not end the pod. Callers learn of it through `was_oom`.
            if not container.is_oom and not termination_reason:
                self._must_kill = True  # Kubernetes is not terminating the pod, so nothing else stops its commands
                self._begin_stopping(f"its container {name} has ended ({container.ending})", may_be_by_kubernetes=True)
        self._check_stopped()

    def _on_commands_ended(self, container: str, why: str) -> None:
        """Handle a supervisor's report that its container's commands have ended, with the reason code `why`."""
        self._busy_containers.discard(container)
        if why != RESTARTED:
            self._begin_stopping(ENDS.get(why, "its pod was ended"), may_be_by_kubernetes=why == "stopped")
        self._check_stopped()

    def _check_stopped(self) -> None:
        """If the pod is stopping, close its unused channels, and mark it as stopped once no container is busy."""
        if not self._stop_reason:
            return
        for container in set(self._containers) - set(self._links.values()):
            self._channels.end(container)  # a container does not exit while an exec runs in it
        if not self._busy_containers:
            self._stopped.set()

    def _begin_stopping(self, reason: str, *, may_be_by_kubernetes: bool = False) -> None:
        """Begin to stop the pod. Only the first reason counts.

        With `may_be_by_kubernetes`, `lose` waits for Kubernetes to report whether and why it has stopped the pod.
        """
        if self._stop_reason:
            return
        self._stop_reason = reason
        self._lease.is_withheld = True  # no link renews the lease any more
        self._awaits_termination_reason = may_be_by_kubernetes
        if self._heartbeats is not None:
            self._heartbeats.cancel()
        self._namespace.begin(self._confirm_stopped())
        self._check_stopped()

    async def _confirm_stopped(self) -> None:
        """Obtain the proof that every busy container has stopped. The expiry of the lease is the last resort.

        Once the lease has expired, `give_up` marks the pod as unreachable, so that all waits for its replies fail.
        """
        try:
            async with asyncio.timeout_at(self._lease.over_at), asyncio.TaskGroup() as group:
                asking = [group.create_task(self._poll_until_idle(name)) for name in self._busy_containers]
                await self._stopped.wait()
                for task in asking:
                    task.cancel()
        except TimeoutError:
            self._lease.give_up()
            self._stopped.set()
        # If no container was busy, the block above ends at once, and so does not notice that the lease has expired.
        if self._loop.time() >= self._lease.over_at:
            self._lease.give_up()

    async def _poll_until_idle(self, container: str) -> None:
        """Poll a container's supervisor until its commands have ended. Order their kill if `_must_kill` is set."""
        while container in self._busy_containers:
            # If the agent has deleted the pod and need not kill anything, the kubelet's report of the exit is enough.
            is_left_to_kubelet = self._is_deleted and not self._must_kill
            if not is_left_to_kubelet:
                with suppress(KubernetesGoneError, ExecutionError):
                    await self._poll_supervisor(container)
            await asyncio.sleep(_RETRY_MAX_S)

    async def _poll_supervisor(self, container: str) -> None:
        """Poll over one connection, until the container's commands have ended or the connection fails."""
        with await self.open(container, is_urgent=True) as link:
            while container in self._busy_containers:
                await link.carry_out(order(SupervisorOrder.KILL) if self._must_kill else _NO_ORDER)
                await asyncio.sleep(_RETRY_MIN_S)

    # --- why Kubernetes stopped the pod ---------------------------------------------------------------------

    async def _fetch_final_state(self) -> PodState | None:
        """Return the pod's final state. If Kubernetes has stopped the pod, use its explanation as the stop reason."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_TERMINATION_REASON_S):
                while self._awaits_termination_reason and not self._is_termination_settled():
                    await self._watched.wait(_TERMINATION_REASON_S)
        state = await with_eviction_reason(
            self._namespace.api, self.name, self.uid, self._watched.state, timeout_s=_TERMINATION_REASON_S
        )
        # After the agent's own deletion, `state.end` could merely describe that deletion.
        may_be_stopped_by_kubernetes = self._awaits_termination_reason and not self._is_deleted
        if may_be_stopped_by_kubernetes and state and state.end:
            self._stop_reason = state.end
        self._awaits_termination_reason = False
        return state

    def _is_termination_settled(self) -> bool:
        """Return whether the agent can stop waiting for Kubernetes to report why the pod was terminated.

        The wait is over if the reason has arrived or the pod's state is unknown. The wait is also over if a container
        has restarted, other than after an OOM kill. Such a restart shows that the pod is not being terminated, because
        the kubelet never restarts the containers of a terminating pod.
        """
        state = self._watched.state
        if state is None or state.end:
            return True
        own = map(self.container, self._containers)
        return any(one.restarts and not one.is_oom for one in own)
