"""Builds the `AgentInfo` that an agent registers with: its name, capacity, labels and supported features."""

from __future__ import annotations

import shutil
from collections.abc import Sequence

from pistage import __version__
from pistage.agent.capacity import capacity_of, labels_of
from pistage.agent.gpus import Gpu
from pistage.agent.runtimes.common.contract import Runtime
from pistage.config.services import AgentConfig
from pistage.core.demand import PERMISSIONS, PROGRAMS
from pistage.core.features import Feature
from pistage.core.model import AgentInfo
from pistage.core.runtimes import WITH_IMAGES


def describe_agent(
    settings: AgentConfig, runtime: Runtime, gpus: Sequence[Gpu], *, agent_id: str, name: str, incarnation: str
) -> AgentInfo:
    """Return the description that the agent sends to the masters when it registers."""
    offer = runtime.offer
    return AgentInfo(
        id=agent_id,
        name=name,
        incarnation=incarnation,
        version=__version__,
        runtimes=(runtime.name,),
        capacity=offer.capacity or capacity_of(settings, gpus=len(gpus), machine=offer.machine),
        labels={"runtime": runtime.name, **labels_of(settings, gpus), **offer.labels},
        languages=runtime.languages(),
        installs=runtime.installs(),
        is_ephemeral=settings.ephemeral,
        features=tuple(one for one in Feature if _has(one, settings)),
        ignores_images=settings.ignore_images and settings.runtime not in WITH_IMAGES,
        refuses=offer.refuses,
        lease_s=offer.lease_s,
        refuses_untrusted=not settings.allow_untrusted,
    )


def _has(feature: Feature, settings: AgentConfig) -> bool:
    """Return whether the agent offers a feature. Some need the operator's permission, or an installed program."""
    if feature in PERMISSIONS:
        return bool(getattr(settings, PERMISSIONS[feature]))
    return feature not in PROGRAMS or shutil.which(PROGRAMS[feature]) is not None
