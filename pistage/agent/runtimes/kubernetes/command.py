"""Runs a command in a pod exactly once, even if connections break.

The command's output is saved to files in the pod. The agent reads them by offset, so it can resume after a break, until
it finds the final markers that carry the exit status.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, Exit, LaunchGate, Sink
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.exec_connection import ContainerLink
from pistage.agent.runtimes.kubernetes.pod import ENDS, RESTARTED, AttemptPod
from pistage.agent.runtimes.kubernetes.specs import PROGRAM, SPOOLS
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import start_arguments
from pistage.agent.runtimes.supervisor.trailer import TrailerReader
from pistage.core.plans.plan import FailureClass

_PROBE: Final = "oom-"  # key prefix of the commands that ask for OOM kills
_HAS_KILLED: Final = 4  # an exit code of the supervisor's `oom` (run.c)
_STREAMS: Final = {SupervisorAnswer.STDOUT: STDOUT, SupervisorAnswer.STDERR: STDERR}


class PodCommand:
    """A `RunningCommand` that the supervisor runs in a pod's container.

    `key` must be unique within the pod.
    """

    def __init__(self, pod: AttemptPod, container: str, key: str) -> None:
        self._pod = pod
        self._container = container
        self._key = key
        self._link: ContainerLink | None = None  # the connection that started the command
        self.nonce = hashlib.sha256(f"{pod.uid}/{key}".encode()).hexdigest()[:24]
        self.container = f"{pod.name}/{container}"

    async def start(
        self,
        words: Sequence[str],
        env: Mapping[str, str],
        *,
        workdir: str,
        stdin: str = "",
        before: Sequence[bytes] = (),
        launch: LaunchGate | None = None,
    ) -> None:
        """Start the command line `words` in the pod's container, unless this command was already started.

        `before` contains encoded setup requests, for example to write the command's files. The step supervisor in the
        container executes them first.
        """
        about = start_arguments(words, env, key=self._key, nonce=self.nonce, workdir=workdir, stdin=stdin)
        start = order(SupervisorOrder.START, *about)

        async def send() -> None:
            link = await self._pod.open(self._container)
            try:
                await self._pod.refuse_if_ending()
                self._pod.note_use(self._container)
                (launch or LaunchGate()).begin()
                await link.carry_out(*before, start)
            except BaseException:
                self._pod.drop(link)
                raise
            self._link = link

        await self._pod.refuse_if_ending()
        await self._pod.persist(send)

    def let_go(self) -> None:
        """Close the connection through which the command was started. The command continues to run.

        Call this if the command's output will not be streamed.
        """
        if self._link is not None:
            self._pod.drop(self._link)
            self._link = None

    async def ended(self, sink: Sink) -> Exit:
        return await self._pod.persist(lambda: self._follow(sink))

    async def _follow(self, sink: Sink) -> Exit:
        link, self._link = self._link or await self._pod.open(self._container), None
        reader, has_begun = TrailerReader(self.nonce, sink), False
        try:
            await link.send(order(SupervisorOrder.FOLLOW, self._key, *reader.offsets.values()))
            while (ended := reader.exit) is None:
                kind, data = await link.next()
                if (number := _STREAMS.get(kind)) is not None:
                    await reader.feed(number, data)
                elif kind is SupervisorAnswer.BEGUN:
                    has_begun = True
                elif kind is SupervisorAnswer.UNKNOWN or (
                    has_begun and kind in {SupervisorAnswer.GONE, SupervisorAnswer.OVER}
                ):
                    await reader.flush()
                    return await self._untold(kind, data.decode(errors="replace"), has_begun=has_begun)
        finally:
            self._pod.drop(link)
        return ended

    async def _untold(self, kind: SupervisorAnswer, why: str, *, has_begun: bool) -> Exit:
        """Handle a command that ended without reporting its exit status.

        If the kernel killed its container or its supervisor for lack of memory, return an OOM exit status. Otherwise
        the command has no result, so raise `ExecutionError`.
        """
        if why == RESTARTED and await self._pod.was_oom(self._container):
            if has_begun:
                return Exit(code=137, is_oom=True)
            reason = "its whole container was killed for using too much memory, and cannot run further commands"
            raise ExecutionError(FailureClass.OOM, reason)
        if kind is SupervisorAnswer.GONE and await self._has_met_oom_kill():
            return Exit(code=137, is_oom=True)
        if why:
            reason = ENDS.get(why, "its container has ended")
        elif kind is SupervisorAnswer.GONE:
            reason = "its supervisor ended without a result: it was killed, or the disk of its node is full"
        else:
            reason = f"a step has removed the contents of {SPOOLS}"
        raise await self._pod.lose(reason, is_cut_off=has_begun)

    async def _has_met_oom_kill(self) -> bool:
        """Return whether the kernel has killed a process or the whole container since the command started.

        A restarted container may answer before it knows of its restart. It does know when it gets the next command.
        """
        if self._key.startswith(_PROBE):
            return False
        probe = PodCommand(self._pod, self._container, _PROBE + self.nonce)
        try:
            await probe.start((PROGRAM, "oom", self._key), {}, workdir="/")
            ended = await probe.ended(OutputTail())
        except ExecutionError as failure:
            return failure.failure is FailureClass.OOM
        return ended.code == _HAS_KILLED or ended.is_oom or self._pod.container(self._container).is_oom

    async def signal(self, name: str) -> None:
        with suppress(KubernetesGoneError, ExecutionError):  # the caller retries
            await self._pod.try_once(self._container, order(SupervisorOrder.SIGNAL, name, self._key))
