"""Adjusts a pod's CPU and memory requests and limits to satisfy the namespace's LimitRanges."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.quotas import parse_quantity
from pistage.value import Frozen

#: Amounts are integers, in millicores and bytes. Each resource has the factor from a Kubernetes quantity to an amount,
#: and the suffix with which an amount is written.
_UNITS: Final = {"cpu": (1000, "m"), "memory": (1, "")}


class ResourceRange(Frozen):
    """The bounds and defaults that a Kubernetes namespace's LimitRanges set for CPU or for memory.

    `least` and `most` bound one container, and `pod_least` the sum over a pod. `ratio` is the highest allowed ratio of
    a limit to its request. A field is 0 if no LimitRange sets that bound or default.
    """

    name: str
    least: int
    pod_least: int
    most: int
    ratio: Fraction
    default_limit: int
    default_request: int

    def fit(self, containers: Sequence[Manifest], *, is_reserved: bool) -> None:
        """Increase the containers' requests and limits in place, to meet the LimitRange's minimums and limit-to-request
        ratio.

        `containers` holds each container's `resources`. Values that are too large are left for Kubernetes to reject.
        `is_reserved` means that the task or the pod template chose the requests, so they are not raised to the default.
        """
        for resources in containers:
            self._meet_container_minimum(resources, is_reserved=is_reserved)
        # The pod minimum applies both to the sum of the limits and to the sum of the requests. A limit is never below
        # its request, so the limits meet the minimum once the requests of the containers that have a limit do.
        with_limit = [resources for resources in containers if self._read(resources, "limits")]
        self._meet_pod_minimum(with_limit)
        self._meet_pod_minimum(containers)

    def _meet_container_minimum(self, resources: Manifest, *, is_reserved: bool) -> None:
        """Increase a container's request to `least`, and also to the default unless the request was chosen."""
        request = self._read(resources, "requests")
        limit = self._read(resources, "limits") or self.default_limit
        default = min(self.default_request, limit) if limit else self.default_request
        is_request_chosen = is_reserved and request != 0
        minimum = self.least if is_request_chosen else max(self.least, default)
        self._request(resources, max(request, minimum))

    def _meet_pod_minimum(self, containers: Sequence[Manifest]) -> None:
        """Increase the requests of `containers`, starting with the first, until they add up to `pod_least`."""
        for resources in containers:
            missing = self.pod_least - sum(self._read(other, "requests") for other in containers)
            if missing > 0:
                self._request(resources, self._read(resources, "requests") + missing)

    def _request(self, resources: Manifest, request: int) -> None:
        """Set a container's request, which is capped at `most`.

        A limit below the request is increased to equal it. The request is increased if `ratio` requires that: with a
        limit of 1000m and a ratio of 4, the request must be at least 250m.
        """
        if self.most:
            request = min(request, self.most)
        if limit := self._read(resources, "limits") or self.default_limit:
            limit = max(limit, request)
            self._write(resources, "limits", limit)
        if limit and self.ratio:
            # Add 1 for a fractional ratio. Kubernetes divides in floating point, so it could compute an exact ratio of
            # 1.1 as slightly more than 1.1.
            margin = 1 if self.ratio.denominator > 1 else 0
            least_for_ratio = math.ceil(limit / self.ratio) + margin
            request = max(request, min(limit, least_for_ratio))
        self._write(resources, "requests", request)

    def _read(self, resources: Manifest, part: str) -> int:
        """Return the amount in a container's `requests` or `limits`, or 0 if it is not set."""
        factor, _ = _UNITS[self.name]
        quantity = parse_quantity(resources[part].get(self.name)) or 0
        return math.ceil(quantity * factor)

    def _write(self, resources: Manifest, part: str, amount: int) -> None:
        if amount != self._read(resources, part):
            _, suffix = _UNITS[self.name]
            resources[part][self.name] = f"{amount}{suffix}"


def range_in(ranges: Sequence[Manifest], name: str) -> ResourceRange:
    """Return the tightest bounds that the LimitRange objects in `ranges` set for `cpu` or `memory`."""
    items: list[Manifest] = []
    for limit_range in ranges:
        items += (limit_range.get("spec") or {}).get("limits") or ()

    def fractions_of(key: str, *kinds: str) -> list[Fraction]:
        bounds = (item.get(key) or {} for item in items if item["type"] in kinds)
        found = (parse_quantity(bound.get(name)) for bound in bounds)
        return [one for one in found if one]

    def amounts_of(key: str, kind: str = "Container") -> list[int]:
        factor, _ = _UNITS[name]
        return [math.ceil(one * factor) for one in fractions_of(key, kind)]

    return ResourceRange(
        name=name,
        least=max(amounts_of("min"), default=0),
        pod_least=max(amounts_of("min", "Pod"), default=0),
        most=min(amounts_of("max"), default=0),
        ratio=min(fractions_of("maxLimitRequestRatio", "Container", "Pod"), default=Fraction(0)),
        default_limit=min(amounts_of("default"), default=0),
        # The API server copies `max` into missing defaults. Ignore those, because small tasks should not reserve the
        # maximum.
        default_request=min(set(amounts_of("defaultRequest")) - set(amounts_of("max")), default=0),
    )
