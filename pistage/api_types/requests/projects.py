"""Bodies of requests about projects."""

from __future__ import annotations

from pistage.api_types.requests.common import Body
from pistage.core.model import Count
from pistage.value import field


class QuotaBody(Body):
    """The most that a project may use; null is no limit. A key that is left out stays as it is."""

    runs: Count | None = None
    cpus_milli: Count | None = None
    memory_bytes: Count | None = None
    gpus: Count | None = None
    stored_bytes: Count | None = None


class ProjectBody(Body):
    """The settings of a project. A key that is left out stays as it is."""

    is_public: bool = False
    is_strict: bool = False
    uses_shared_agents: bool = True
    quota: QuotaBody = field(default_factory=QuotaBody)
