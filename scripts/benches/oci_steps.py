"""`scripts/bench oci --parts steps`: steps on the runtime oci, beside the engine's own calls and the docker runtime.

All have the network that they get by default, with a way out.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benches.contestants import CONTAINER, TEN, a_pistage
from benches.engine import Bare
from benches.rounds import AT_ONCE, at_once, in_turn, show, timed

_ENGINE, _DOCKER, _OCI = "create, start, wait, delete", "the runtime docker", "the runtime oci"
#: Some seconds of each. `oci` prepares and removes networks in the background, which a short burst would not show.
_OF_ENGINE, _OF_OCI = 16, 96


async def steps(directory: Path, rounds: int, *, is_quick: bool) -> None:
    """One at a time, eight at once, and ten in one container."""
    async with AsyncExitStack() as stack:
        bare = Bare()
        stack.push_async_callback(bare.close)
        await bare.one()
        docker = await stack.enter_async_context(a_pistage(directory / "docker", "docker"))
        oci = await stack.enter_async_context(a_pistage(directory / "oci", "oci"))
        one_step = partial(oci.by_api, CONTAINER)

        calls = {_ENGINE: partial(timed, bare.one), _DOCKER: partial(docker.by_api, CONTAINER), _OCI: one_step}
        show("one step by API (target for oci ≤ 0.25)", "ms", await in_turn(calls, 3 * rounds), scale=1000)

        calls = {_DOCKER: partial(docker.by_api, TEN), _OCI: partial(oci.by_api, TEN)}
        show("ten steps in one container by API (target ≤ 0.4)", "ms", await in_turn(calls, 2 * rounds), scale=1000)

        few, more = (AT_ONCE, AT_ONCE) if is_quick else (_OF_ENGINE, _OF_OCI)
        calls = {_ENGINE: partial(at_once, bare.one, few), _OCI: partial(at_once, one_step, more)}
        show(f"steps a second, {AT_ONCE} at once (target ≥ 4)", "/s", await in_turn(calls, rounds))
