"""Computation of the resources that a task reserves on its agent: the peak total of its concurrent containers.

A container exists from its first step to its last, ignoring skipped steps. The steps of a sequence run one after
another. The branches of a parallel block are assumed to overlap, as is an async step with the rest of its sequence. The
peaks of CPU, memory and GPUs are computed separately, so the reservation is never too small. Services exist for the
whole task. Shared memory is part of a container's memory limit, and is reserved separately if there is no limit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from pistage.core import limits
from pistage.core.plans.plan import Block, Context, Node, ParallelBlock, Resources, Service, Step


def reservation_of(body: Block, contexts: tuple[Context, ...], services: Collection[Service] = ()) -> Resources:
    """Return the resources to reserve for a task. A resource that no container requests is None.

    `contexts` are the containers in which the steps of `body` run.
    """

    def peak_of(weigh: Callable[[Context | Service], int]) -> int:
        """Return the peak of one resource. `weigh` returns a container's "weight": the amount that it needs."""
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
    """Return the ids of the containers in which the unskipped steps of `node` run.

    Only containers that have an entry in `weights` are included.
    """
    if isinstance(node, Step):
        is_counted = node.skip_reason is None and node.context in weights
        return frozenset({node.context}) if is_counted else frozenset()
    return frozenset().union(*(_held(child, weights) for child in node.children))


def _peak(node: Node, weights: dict[str, int]) -> frozenset[str]:
    """Return the ids of the containers that exist together when resource usage in `node` is highest.

    `node` is a step or a block of steps. `weights` maps each container to its usage of the resource, such as memory.
    """
    match node:
        case Step():
            return _held(node, weights)
        case ParallelBlock():
            return frozenset().union(*(_peak(child, weights) for child in node.children))
        case Block():
            return _peak_in_order(node, weights)


def _peak_in_order(node: Block, weights: dict[str, int]) -> frozenset[str]:
    """Return the heaviest set of containers that exist while any one child of the sequence `node` runs."""
    used_by_child = [_held(child, weights) for child in node.children]
    # The index of the last child to use each container.
    last_use = {name: index for index, names in enumerate(used_by_child) for name in names}
    heaviest: frozenset[str] = frozenset()
    reused: frozenset[str] = frozenset()  # containers used earlier and needed again later
    running: frozenset[str] = frozenset()  # containers of async steps, which last until the sequence ends
    for index, child in enumerate(node.children):
        existing = _peak(child, weights) | reused | running
        if _weight(existing, weights) > _weight(heaviest, weights):
            heaviest = existing
        reused = frozenset(name for name in reused | used_by_child[index] if last_use[name] > index)
        if child.is_async:
            running |= used_by_child[index]
    return heaviest
