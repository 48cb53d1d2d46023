"""The pod of an attempt once it runs: reaches its containers, renews its lease, and sees it to its end.

An attempt is lost only once nothing of it runs. Three things prove that: the supervisor's word, the kubelet's word that
a container has ended, and the end of the lease. A pod's phase and its deletion do not.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, TypeVar

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import ContainerState, PodState, state_of
from pistage.agent.runtimes.kubernetes.exec_connection import SILENCE_S, ContainerLink
from pistage.agent.runtimes.kubernetes.namespace import PodSite
from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.agent.runtimes.kubernetes.specs import PROGRAM
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.core.plans.plan import FailureClass

T = TypeVar("T")

RESTARTED: Final = "restarted"
#: What the supervisor's words for the end of a pod mean.
ENDS: Final = {
    "expired": "its pod lost contact with the agent for longer than the lease, and stopped its steps",
    "stopped": "Kubernetes has stopped its pod",
}
_RETRY_MIN_S: Final = 0.1
_RETRY_MAX_S: Final = 2.0
_REASON_S: Final = 30.0  # for Kubernetes' reason, which the kubelet publishes only once all containers have ended
_LATE: Final = 1.5  # intervals after which no link is going to renew the lease


class AttemptPod:
    """A pod whose containers have started. `used` are those where an earlier agent process may have begun work."""

    def __init__(
        self,
        site: PodSite,
        name: str,
        uid: str,
        containers: Sequence[str],
        *,
        lease_s: float,
        outlasts_agents_lease: bool,
        used: Sequence[str] = (),
    ) -> None:
        self._site = site
        self._loop = asyncio.get_running_loop()
        self._containers = containers
        self._lease = PodLease(
            lease_s, (lambda: math.inf) if outlasts_agents_lease else site.lease_left_s, self._loop.time
        )
        self._watched = site.watch.follow(name)
        self._busy = set(used)  # where commands may run
        self._links: set[ContainerLink] = set()
        self._trouble = ""  # why it ends
        self._expects_reason = False  # Kubernetes may have ended it, and not yet said why
        self._last_error = ""
        self._is_to_kill = False
        self._is_deleted = False  # by this agent
        self._stopped = asyncio.Event()
        self._keeper = site.begin(self._keep_lease())
        self._watched.on_change = self._judge
        self.name, self.uid = name, uid
        self._judge()

    @property
    def is_unreachable(self) -> bool:
        """Whether it was silent for all of its lease."""
        return self._lease.is_given_up

    def container(self, name: str) -> ContainerState:
        """What Kubernetes has last said of a container."""
        state = self._watched.state
        return (state.containers.get(name) if state else None) or ContainerState()

    def note_use(self, container: str) -> None:
        """Call before a command is started."""
        if not self._trouble:
            self._busy.add(container)

    async def refuse_if_ending(self) -> None:
        """ExecutionError `lost` if nothing may start in it any more."""
        if self._trouble:
            raise await self.lose(self._trouble)

    # --- links ----------------------------------------------------------------------------------------------

    async def open(self, container: str) -> ContainerLink:
        """A link, by which the lease has just been renewed; KubernetesGoneError if this one try fails."""
        state = self._watched.state
        try:
            async with self._lease.patience(SILENCE_S), self._site.execs_on(state.node if state else ""):
                socket = await self._site.api.execute(self.name, container, (PROGRAM, "attend"))
        except KubernetesError as error:
            raise KubernetesGoneError(error.message) from None
        link = ContainerLink(socket, self._lease, partial(self._note_over, container))
        self._links.add(link)
        try:
            await link.carry_out()
        except BaseException:
            self.drop(link)
            raise
        return link

    def drop(self, link: ContainerLink) -> None:
        """Close a link in the background."""
        if link in self._links:
            self._links.remove(link)
            self._site.begin(self._close(link))

    async def _close(self, link: ContainerLink) -> None:
        await link.quit()
        await self._site.api.hang_up(link.socket)

    @asynccontextmanager
    async def linked(self, container: str) -> AsyncIterator[ContainerLink]:
        """A link for a block."""
        link = await self.open(container)
        try:
            yield link
        finally:
            self.drop(link)

    async def persist(self, job: Callable[[], Awaitable[T]]) -> T:
        """Repeat a job while its links break. ExecutionError `lost` once the pod is over, and nothing of it runs."""
        wait_s = _RETRY_MIN_S
        while True:
            try:
                return await job()
            except KubernetesGoneError as gone:
                await self.recover(gone, wait_s)
            wait_s = min(2 * wait_s, _RETRY_MAX_S)

    async def recover(self, gone: KubernetesGoneError, wait_s: float = _RETRY_MAX_S) -> None:
        """Wait before another try after a link has broken; ExecutionError `lost` if there is to be none."""
        if self._stopped.is_set():
            raise await self.lose(self._trouble, is_cut_off=True)
        self._last_error = str(gone)
        await asyncio.sleep(wait_s)

    async def carry_out(self, container: str, *orders: bytes) -> None:
        """Have orders carried out that are safe to repeat."""
        await self.persist(lambda: self.try_once(container, *orders))

    async def try_once(self, container: str, *orders: bytes) -> None:
        """The same with one try; KubernetesGoneError if that fails."""
        async with self.linked(container) as link:
            await link.carry_out(*orders)

    # --- its lease ------------------------------------------------------------------------------------------

    async def _keep_lease(self) -> None:
        """Renew the lease while no link does, as between steps or while their output has to wait."""
        lease, tries = self._lease, 0
        while (now := self._loop.time()) < lease.over_at:
            if (left_s := lease.renewed_at + _LATE * lease.interval_s - now) > 0:
                await asyncio.sleep(min(left_s, lease.interval_s))
                continue
            try:
                async with asyncio.timeout_at(lease.over_at):
                    await self.try_once(self._containers[tries % len(self._containers)])
            except (KubernetesGoneError, ExecutionError, TimeoutError) as error:
                self._last_error, tries = str(error) or self._last_error, tries + 1
                await asyncio.sleep(min(_RETRY_MAX_S, lease.interval_s))
        state, said = self._watched.state, self._last_error
        where = f" on the node {state.node}" if state else ""
        self._end(f"its pod{where} did not answer for {now - lease.heard_at:.0f} s{said and f' ({said})'}")

    # --- its end --------------------------------------------------------------------------------------------

    def _judge(self) -> None:
        state = self._watched.state
        if state is None or state.uid != self.uid:
            self._end("its pod was removed by something other than Pistage")
            return
        if state.end:
            self._end(state.end)
        for name in self._containers:  # admission may have added others, which do not count
            container = self.container(name)
            if container.ended:
                self._busy.discard(name)
            if container.ended and not container.is_oom and not state.end:
                self._is_to_kill = True
                self._end(f"its container {name} has ended ({container.ending})", expects_reason=True)
        self._check_stopped()

    def _note_over(self, container: str, why: str) -> None:
        self._busy.discard(container)
        if why != RESTARTED:
            self._end(ENDS.get(why, "its pod was ended"), expects_reason=why == "stopped")
        self._check_stopped()

    def _check_stopped(self) -> None:
        if self._trouble and not self._busy:
            self._stopped.set()

    def _end(self, reason: str, *, expects_reason: bool = False) -> None:
        if self._trouble:
            return
        self._trouble, self._lease.is_withheld = reason, True
        self._expects_reason = expects_reason
        if self._keeper is not None:
            self._keeper.cancel()
        self._site.begin(self._see_stopped())
        self._check_stopped()

    async def _see_stopped(self) -> None:
        try:
            async with asyncio.timeout_at(self._lease.over_at), asyncio.TaskGroup() as group:
                asking = [group.create_task(self._ask_for_end(name)) for name in self._busy]
                await self._stopped.wait()
                for task in asking:
                    task.cancel()
        except TimeoutError:
            self._lease.give_up()
            self._stopped.set()
        if self._loop.time() >= self._lease.over_at:
            self._lease.give_up()

    async def _ask_for_end(self, container: str) -> None:
        while container in self._busy:
            if self._is_to_kill or not self._is_deleted:  # else the kubelet tells, and an exec is saved
                with suppress(KubernetesGoneError, ExecutionError):
                    async with self.linked(container) as link:
                        while container in self._busy:
                            await link.carry_out(order(SupervisorOrder.KILL) if self._is_to_kill else b"")
                            await asyncio.sleep(_RETRY_MIN_S)
            await asyncio.sleep(_RETRY_MAX_S)

    async def lose(self, reason: str, *, is_cut_off: bool = False) -> ExecutionError:
        """End the pod, unless it ends anyway. Returns the error, with the first reason, once nothing of it runs."""
        self._is_to_kill |= not self._trouble
        self._end(reason)
        await self._stopped.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(_REASON_S):
                while self._expects_reason and not self._is_explained():
                    await self._watched.wait(_REASON_S)
        state = await self._last_state()
        if state and state.end and self._expects_reason and not self._is_deleted:
            self._trouble = state.end
        self._expects_reason = False
        if state and any(name in self._containers for name in state.over_disk_limit):
            reason = f"the task exceeded a disk limit: {state.end}; write less, or raise it in kubernetes_template"
            return ExecutionError(FailureClass.FAILURE, reason, is_cut_off=is_cut_off)
        reason = self._trouble
        if state and state.over_disk_limit:  # a sidecar's limit is that of the whole pod if no other container has one
            reason += (
                f"; the limit belongs to {', '.join(state.over_disk_limit)} (from kubernetes_template or a webhook)"
            )
        return ExecutionError(FailureClass.LOST, reason, is_cut_off=is_cut_off)

    async def _last_state(self) -> PodState | None:
        """An evicted pod whose containers all exit with 0 has `Succeeded`, and then only an event has the reason."""
        state, api = self._watched.state, self._site.api
        if state and state.end and not (state.is_deleted or state.over_disk_limit):
            with suppress(KubernetesError, KubernetesGoneError, TimeoutError):
                async with asyncio.timeout(_REASON_S):
                    events = await api.listed("events", fieldSelector=f"involvedObject.uid={self.uid},reason=Evicted")
                    if events and (pod := await api.fetch("pods", self.name)):
                        pod["status"] |= {"reason": "Evicted", "message": events[0].get("message", "")}
                        return state_of(pod)
        return state

    def _is_explained(self) -> bool:
        """The kubelet restarts no container of a pod that it is ending."""
        state, own = self._watched.state, map(self.container, self._containers)
        return state is None or bool(state.end) or any(one.restarts and not one.is_oom for one in own)

    async def was_oom(self, container: str) -> bool:
        """Whether a container that has been restarted was killed for memory; the watch may be slower than the exec."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_S):
                while not self.container(container).ended and not self._trouble:
                    await self._watched.wait(_RETRY_MAX_S)
        return self.container(container).is_oom

    async def kill(self) -> None:
        """Kill all commands, and wait until none runs."""
        self._is_to_kill = True
        self._end("its pod was ended")
        await self._stopped.wait()

    def note_deletion(self) -> None:
        """The agent is about to delete the pod: it gets no more time."""
        self._is_deleted = True
        self._end("its pod was removed")

    async def wait_stopped(self) -> None:
        """Wait until nothing of it runs, and close what links are left."""
        await self._stopped.wait()
        for link in list(self._links):
            self.drop(link)
