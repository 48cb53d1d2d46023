"""Computes how much a task reserves on its agent: the most that its containers need at one time.

A container exists from its first step to its last, not counting skipped steps. The steps of a sequence run one after
another; branches of a parallel block, and an async step with all that follows it in its sequence, are assumed to run at
the same time. CPU, memory and GPUs each count at their own peak, so the reservation is never too small.
Services exist all the time. Shared memory is a part of a memory limit, and is reserved by itself where there is none.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from pistage.core import limits
from pistage.core.plans.plan import Block, Context, Node, ParallelBlock, Resources, Service, Step


def reservation_of(body: Block, contexts: tuple[Context, ...], services: Collection[Service] = ()) -> Resources:
    """The reservation of a task; None for resources that no container asks for."""

    def peak_of(weigh: Callable[[Context | Service], int]) -> int:
        weights = {context.id: weigh(context) for context in contexts if weigh(context)}
        of_steps = _weight(_peak(body, weights), weights) if weights else 0
        return min(of_steps + sum(map(weigh, services)), limits.AMOUNT_MAX)

    cpus = peak_of(lambda one: one.resources.cpus_milli or 0)
    memory = peak_of(lambda one: one.resources.memory_bytes or one.shm_bytes)
    gpus = peak_of(lambda one: one.resources.gpus)
    return Resources(cpus_milli=cpus or None, memory_bytes=memory or None, gpus=gpus)


def _weight(names: frozenset[str], weights: dict[str, int]) -> int:
    return sum(weights[name] for name in names)


def _held(node: Node, weights: dict[str, int]) -> frozenset[str]:
    """The containers in `weights` that `node` uses."""
    if isinstance(node, Step):
        return frozenset({node.context} & weights.keys() if node.skip_reason is None else ())
    return frozenset().union(*(_held(child, weights) for child in node.children))


def _peak(node: Node, weights: dict[str, int]) -> frozenset[str]:
    """The containers that exist at the peak of `node`."""
    match node:
        case Step():
            return _held(node, weights)
        case ParallelBlock():
            return frozenset().union(*(_peak(child, weights) for child in node.children))
        case Block():
            return _peak_in_order(node, weights)


def _peak_in_order(node: Block, weights: dict[str, int]) -> frozenset[str]:
    uses = [_held(child, weights) for child in node.children]
    last = {name: index for index, names in enumerate(uses) for name in names}
    worst: frozenset[str] = frozenset()
    reused: frozenset[str] = frozenset()  # used before, and needed again
    running: frozenset[str] = frozenset()  # of async steps, until the end of the sequence
    for index, child in enumerate(node.children):
        moment = _peak(child, weights) | reused | running
        worst = max(worst, moment, key=lambda names: _weight(names, weights))
        reused = frozenset(name for name in reused | uses[index] if last[name] > index)
        running = running | uses[index] if child.is_async else running
    return worst
