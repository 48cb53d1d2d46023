"""Container steps on the `docker` and `oci` runtimes, beside Docker's own API calls. Needs `scripts/engine start`.

Every container has the default network of its runtime.
"""

from __future__ import annotations

import argparse
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benches.contestants import CONTAINER, TEN, a_pistage
from benches.engine import Bare
from benches.rounds import AT_ONCE, add_parts, at_once, in_turn, show, timed

_ENGINE = "create, start, wait, delete"
#: Steps in one round. `oci` prepares and removes networks in the background, which a short burst would not show.
_STEPS = {"docker": 16, "oci": 96}


def add_options(parser: argparse.ArgumentParser) -> None:
    add_parts(parser, _STEPS)


async def measure(directory: Path, arguments: argparse.Namespace) -> None:
    """Measure one step, ten steps in one container, and eight steps at once."""
    rounds = arguments.n
    async with AsyncExitStack() as stack:
        bare = Bare()
        stack.push_async_callback(bare.close)
        await bare.one()
        ours = {name: await stack.enter_async_context(a_pistage(directory / name, name)) for name in arguments.parts}

        calls = {_ENGINE: partial(timed, bare.one)} | {
            name: partial(one.by_api, CONTAINER) for name, one in ours.items()
        }
        title = "one step (target for docker ≤ 1.1, for oci ≤ 0.25)"
        show(title, "ms", await in_turn(calls, 3 * rounds), scale=1000)

        async def ten_containers() -> float:
            return sum([await timed(bare.one) for _ in range(TEN.steps)])

        calls = {"ten containers": ten_containers} | {name: partial(one.by_api, TEN) for name, one in ours.items()}
        show("ten steps in one container (target ≤ 0.35)", "ms", await in_turn(calls, rounds), scale=1000)

        calls = {_ENGINE: partial(at_once, bare.one, _STEPS["docker"])}
        calls |= {name: partial(at_once, partial(one.by_api, CONTAINER), _STEPS[name]) for name, one in ours.items()}
        show(f"{AT_ONCE} steps at once (target for docker ≥ 0.9, for oci ≥ 4)", "/s", await in_turn(calls, rounds))
