"""Adjusts a pod's CPU and memory requests and limits to satisfy the namespace's LimitRanges."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Final

from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.quotas import parse_quantity
from pistage.value import Frozen

#: Amounts are integers, in millicores and bytes.
_UNITS: Final = {"cpu": (1000, "m"), "memory": (1, "")}


class ResourceRange(Frozen):
    """The bounds and defaults that a Kubernetes namespace's LimitRanges set for CPU or for memory.

    A field is 0 if no LimitRange sets that bound or default.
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
        """
        for one in containers:
            share = self._read(one, "requests")
            default = min(self.default_request, self._read(one, "limits") or self.default_limit or self.default_request)
            self._request(one, max(share, self.least, 0 if is_reserved and share else default))
        # The pod minimum also applies to the sum of the limits, in which containers without a limit count as 0.
        for some in ([one for one in containers if self._read(one, "limits")], containers):
            for one in some:
                if (missing := self.pod_least - sum(self._read(other, "requests") for other in some)) > 0:
                    self._request(one, self._read(one, "requests") + missing)

    def _request(self, resources: Manifest, request: int) -> None:
        request = min(request, self.most or request)
        if limit := self._read(resources, "limits") or self.default_limit:
            limit = max(limit, request)
            self._write(resources, "limits", limit)
        if limit and self.ratio:
            # Add 1 for a fractional ratio. Kubernetes divides in floating point, so it could compute an exact ratio of
            # 1.1 as slightly more than 1.1.
            request = max(request, min(limit, math.ceil(limit / self.ratio) + (self.ratio.denominator > 1)))
        self._write(resources, "requests", request)

    def _read(self, resources: Manifest, part: str) -> int:
        return math.ceil((parse_quantity(resources[part].get(self.name)) or 0) * _UNITS[self.name][0])

    def _write(self, resources: Manifest, part: str, amount: int) -> None:
        if amount != self._read(resources, part):
            resources[part][self.name] = f"{amount}{_UNITS[self.name][1]}"


def range_in(ranges: Sequence[Manifest], name: str) -> ResourceRange:
    """Return the tightest bounds that the LimitRange objects in `ranges` set for `cpu` or `memory`."""
    items: list[Manifest] = []
    for limit_range in ranges:
        items += (limit_range.get("spec") or {}).get("limits") or ()

    def exact(key: str, *kinds: str) -> list[Fraction]:
        bounds = (item.get(key) or {} for item in items if item["type"] in kinds)
        found = (parse_quantity(bound.get(name)) for bound in bounds)
        return [one for one in found if one]

    def whole(key: str, kind: str = "Container") -> list[int]:
        return [math.ceil(one * _UNITS[name][0]) for one in exact(key, kind)]

    return ResourceRange(
        name=name,
        least=max(whole("min"), default=0),
        pod_least=max(whole("min", "Pod"), default=0),
        most=min(whole("max"), default=0),
        ratio=min(exact("maxLimitRequestRatio", "Container", "Pod"), default=Fraction(0)),
        default_limit=min(whole("default"), default=0),
        # The API server copies `max` into missing defaults. Ignore those, because small tasks should not reserve the
        # maximum.
        default_request=min(set(whole("defaultRequest")) - set(whole("max")), default=0),
    )
