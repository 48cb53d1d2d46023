"""Request bodies for project settings and quotas."""

from __future__ import annotations

from pistage.api_types.requests.common import Body
from pistage.core.model import Count
from pistage.value import field


class QuotaBody(Body):
    """The resource limits of a project. Null means no limit, and an omitted key keeps its current value."""

    runs: Count | None = None
    cpus_milli: Count | None = None
    memory_bytes: Count | None = None
    gpus: Count | None = None
    stored_bytes: Count | None = None


class ProjectBody(Body):
    """The settings of a project. An omitted key keeps its current value."""

    is_public: bool = False
    is_strict: bool = False
    uses_shared_agents: bool = True
    quota: QuotaBody = field(default_factory=QuotaBody)
