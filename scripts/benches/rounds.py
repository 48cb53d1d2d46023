"""Contestants measured in turn, round after round, and the table of what came of it."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from benches.load import spread

AT_ONCE = 8
#: Between two turns, for what the last contestant does behind its answer, such as removing a container.
_PAUSE_S = 0.05

type Call[T] = Callable[[], Awaitable[T]]


def add_parts(parser: argparse.ArgumentParser, known: Collection[str]) -> None:
    """Add the option `--parts`, which selects some of a benchmark's parts."""
    help_text = f"some of {','.join(known)} (default: all)"
    parser.add_argument("--parts", type=some_of(known), default=tuple(known), help=help_text)


def some_of(known: Collection[str]) -> Callable[[str], tuple[str, ...]]:
    """Return the type of an option that takes some of these names, separated by commas."""

    def parse(text: str) -> tuple[str, ...]:
        if unknown := set(parts := tuple(text.split(","))) - set(known):
            raise argparse.ArgumentTypeError(f"expected some of {','.join(known)}, got {','.join(sorted(unknown))}")
        return parts

    return parse


async def timed(call: Call[object]) -> float:
    """Seconds that it takes."""
    started = time.perf_counter()
    await call()
    return time.perf_counter() - started


async def at_once(call: Call[object], count: int) -> float:
    """Calls a second, of `count` by eight workers."""
    left = iter(range(count))

    async def work() -> None:
        for _ in left:
            await call()

    started = time.perf_counter()
    async with asyncio.TaskGroup() as group:
        for _ in range(AT_ONCE):
            group.create_task(work())
    return count / (time.perf_counter() - started)


async def in_turn[T](calls: Mapping[str, Call[T]], rounds: int, *, pause_s: float = _PAUSE_S) -> dict[str, list[T]]:
    """What each returned in each round. Every other round goes backwards, so that none always follows the same one."""
    results: dict[str, list[T]] = {name: [] for name in calls}
    for number in range(rounds):
        for name in reversed(list(calls)) if number % 2 else calls:
            await asyncio.sleep(pause_s)
            results[name].append(await calls[name]())
    return results


def show(title: str, unit: str, results: Mapping[str, Sequence[float]], *, scale: float = 1, digits: int = 1) -> None:
    """Print a line for each contestant, with its ratio to the first one in the same round."""
    first = next(iter(results.values()))
    print(f"{title}; n={len(first)}")
    for name, own in results.items():
        ratios = [one / other for one, other in zip(own, first, strict=True)]
        ratio = "" if own is first else f"ratio {spread(ratios, 2)}"
        print(f"  {name:<32} {spread((one * scale for one in own), digits):>28} {unit:<4} {ratio}".rstrip(), flush=True)
