"""Tests of which steps of a task still run after a failure, a cancellation or a timeout.

A block is a group of steps, an async step runs in the background, and a cleanup step has `when: always`. A "stop" is a
cancellation or a timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from pistage.agent.attempt.cancellation import NO_CASES, Cases, Stop, StopController
from pistage.agent.attempt.step_tree import AttemptWalk
from pistage.core.model import State
from pistage.core.plans.plan import Block, Node, Step, When

CANCEL = Stop(state=State.CANCELLED, reason="by somebody", spares=frozenset({When.ALWAYS}))
TIMEOUT = Stop(state=State.FAILED, reason="out of time", spares=frozenset({When.ALWAYS, When.FAILURE}))


def step(name: str, when: When = When.SUCCESS, *, is_async: bool = False) -> Step:
    return Step(id=name, name=name, context="c1", script=name, when=when, is_async=is_async)


def block(*children: Node, when: When = When.SUCCESS, is_async: bool = False, may_fail: bool = False) -> Block:
    return Block(kind="sequence", children=children, when=when, is_async=is_async, may_fail=may_fail)


class Steps:
    """A fake step runner. A step succeeds immediately unless the test supplies a coroutine for it."""

    has_answered_not_yet = False

    def __init__(self, brake: StopController, **does: Callable[[], Awaitable[bool]]) -> None:
        self.ran: list[str] = []
        self.skipped: dict[str, str] = {}
        self.is_stop_noted = False
        self._brake, self._does = brake, does

    def has_begun(self, node: Node) -> bool:
        return any(one.id in self.ran for one in (node.steps() if isinstance(node, Block) else (node,)))

    def has_ended(self, node: Node) -> bool:
        return False

    def is_due(self, node: Node) -> bool:
        return not self.has_begun(node)

    def note_stop(self) -> None:
        self.is_stop_noted = True

    def excuse(self, _: Block) -> bool:
        return True

    async def run(self, one: Step, *, skip_reason: str | None, cases: Cases = NO_CASES) -> bool:
        if skip_reason is not None or self._brake.is_over(cases):
            self.skipped[one.id] = skip_reason or "stopped"
            return skip_reason is not None
        self.ran.append(one.id)
        return await self._does[one.id]() if one.id in self._does else True


async def walked(body: Block, **does: Callable[[], Awaitable[bool]]) -> tuple[Steps, bool]:
    """Run `body` and return the fake runner and whether the steps succeeded.

    Each function in `does` receives the `StopController`, with which it can stop the attempt.
    """
    brake = StopController()
    steps = Steps(brake, **{name: lambda act=act: act(brake) for name, act in does.items()})  # type: ignore[misc]
    async with asyncio.timeout(60):
        return steps, await AttemptWalk(steps, brake).through(body)  # type: ignore[arg-type]


async def fails(_: StopController) -> bool:
    return False


def stops(stop: Stop, cleanup_s: float = 60.0) -> Callable[[StopController], Awaitable[bool]]:
    async def act(brake: StopController) -> bool:
        brake.request(stop, cleanup_s=cleanup_s)
        return False

    return act


async def test_allowed_failure_stops_its_block_but_not_later_steps() -> None:
    body = block(block(step("first"), step("second"), may_fail=True), step("third"))
    steps, is_ok = await walked(body, first=fails)
    assert (steps.ran, is_ok) == (["first", "third"], True)


async def test_async_step_failure_affects_later_steps() -> None:
    has_failed = asyncio.Event()

    async def server(_: StopController) -> bool:
        has_failed.set()
        return False

    async def tests(_: StopController) -> bool:
        await has_failed.wait()
        return True

    body = block(
        step("server", is_async=True),
        step("tests"),
        step("publish"),
        step("tell", When.FAILURE),
        step("clean", When.ALWAYS),
    )
    steps, is_ok = await walked(body, server=server, tests=tests)
    assert steps.ran == ["tests", "server", "tell", "clean"]
    assert steps.skipped == {"publish": "an earlier step failed"}
    assert not is_ok


async def test_setup_failure_is_the_skip_reason_of_all_steps() -> None:
    brake = StopController()
    steps = Steps(brake)
    brake.request(Stop(state=State.FAILED, reason="the volume is missing"))
    await AttemptWalk(steps, brake).through(block(step("build"), step("test")))  # type: ignore[arg-type]
    assert steps.skipped == {"build": "the volume is missing", "test": "the volume is missing"}
    assert steps.is_stop_noted


async def test_trailing_on_failure_steps_wait_for_async_steps() -> None:
    """No remaining step could stop the async step, so waiting for it blocks nothing."""
    published = asyncio.Event()

    async def server(_: StopController) -> bool:
        await published.wait()
        return False

    async def publish(_: StopController) -> bool:
        published.set()
        return True

    body = block(step("server", is_async=True), step("publish"), step("tell", When.FAILURE))
    steps, _ = await walked(body, server=server, publish=publish)
    assert steps.ran[-1] == "tell"


async def test_cleanup_step_that_could_stop_an_async_step_does_not_wait_for_it() -> None:
    stopped = asyncio.Event()

    async def server(_: StopController) -> bool:
        return await stopped.wait()

    async def stop(_: StopController) -> bool:
        stopped.set()
        return True

    body = block(step("server", is_async=True), step("tell", When.FAILURE), step("stop", When.ALWAYS))
    steps, is_ok = await walked(body, server=server, stop=stop)
    assert steps.skipped == {"tell": "no earlier step failed"}
    assert is_ok


@pytest.mark.parametrize(("stop", "after"), [(CANCEL, ["clean"]), (TIMEOUT, ["tell", "clean"])])
async def test_cleanup_steps_run_after_a_stop(stop: Stop, after: list[str]) -> None:
    body = block(step("make"), step("use"), step("tell", When.FAILURE), step("clean", When.ALWAYS))
    steps, _ = await walked(body, make=stops(stop))
    assert steps.ran == ["make", *after]
    assert steps.skipped["use"] == stop.reason


async def test_whole_cleanup_block_runs_after_a_stop() -> None:
    clean = block(step("unmount"), step("remove"), step("sorry", When.FAILURE), when=When.ALWAYS)
    steps, _ = await walked(block(step("make"), clean), make=stops(CANCEL))
    assert steps.ran == ["make", "unmount", "remove"]


async def test_cleanup_is_skipped_in_a_block_that_never_started() -> None:
    inner = block(step("make"), step("unmake", When.ALWAYS))
    steps, _ = await walked(block(step("first"), inner), first=stops(CANCEL))
    assert steps.ran == ["first"]
    steps, _ = await walked(block(step("first", When.ALWAYS), step("next")), first=stops(CANCEL))
    assert steps.skipped == {"next": "by somebody"}


async def test_cleanup_time_is_limited() -> None:
    body = block(step("make"), step("clean", When.ALWAYS), step("more", When.ALWAYS))
    steps, _ = await walked(body, make=stops(CANCEL), clean=stops(CANCEL, cleanup_s=0.0))
    assert steps.ran == ["make", "clean"]
