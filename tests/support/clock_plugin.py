"""A pytest plugin that runs the async unit and integration tests on the virtual clock of `virtual_time`.

The clock runs from a test's first function-scoped fixture to its last, so all other tests in the process see real time.
A test that waits for something that `VirtualLoop` cannot see, such as the step of a real agent or a server in another
thread, declares `@pytest.mark.real_clock(REASON)`.
"""

import asyncio
import inspect
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support import virtual_time
from tests.support.paths import ROOT

_FOLDERS = (ROOT / "tests/unit", ROOT / "tests/integration")

assert "pistage.master" not in sys.modules, "an earlier plugin imported the master, which has stored the real clock"
virtual_time.install()


@pytest.fixture(autouse=True)
def virtual_clock(request: pytest.FixtureRequest) -> Iterator[None]:
    if not _is_virtual(request.node):
        yield
        return
    with virtual_time.CLOCK.running(), pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        # pytest-asyncio's hook for loop factories would also parametrize the system tests that share a loop.
        patch.setattr(asyncio.events, "new_event_loop", _new_event_loop)
        # Ids contain the time and never decrease, so later tests would inherit this test's future.
        patch.setattr("pistage.wire.packing._last_id", "")
        _flow_after_a_real_step(patch, stack)
        yield


def _flow_after_a_real_step(patch: pytest.MonkeyPatch, stack: ExitStack) -> None:
    """Follow real time once an agent starts a process. A test without the marker would otherwise fail under load."""
    from pistage.agent.runtimes.process.guarded_child import GuardedProcess  # only after `install`

    start = GuardedProcess.__init__

    def start_in_real_time(*arguments: object, **options: object) -> None:
        if not virtual_time.CLOCK.is_flowing:
            stack.enter_context(virtual_time.CLOCK.flowing())
        start(*arguments, **options)

    patch.setattr(GuardedProcess, "__init__", start_in_real_time)


def _new_event_loop() -> asyncio.AbstractEventLoop:
    is_of_test = threading.current_thread() is threading.main_thread()
    return virtual_time.VirtualLoop(is_strict=False) if is_of_test else asyncio.SelectorEventLoop()


def _is_virtual(item: pytest.Item) -> bool:
    return (
        inspect.iscoroutinefunction(getattr(item, "function", None))
        and item.get_closest_marker("real_clock") is None
        and item.get_closest_marker("engine") is None
        and any(item.path.is_relative_to(folder) for folder in _FOLDERS)
    )
