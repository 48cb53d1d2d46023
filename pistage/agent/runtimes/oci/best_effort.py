"""The `oci_best_effort` setting, which runs a task even if the machine lacks features that the task requests.

The task runs without those features, as it would in the `sandbox` runtime. The attempt's notes list what was omitted.
"""

from __future__ import annotations

from typing import Final

from pistage.agent.runtimes.oci.cgroups import LIMITS_REQUIREMENTS
from pistage.agent.runtimes.oci.images.store import StoredImage
from pistage.agent.runtimes.oci.machine import OciMachine
from pistage.core.plans.plan import Network, Resources, Volume
from pistage.value import replace
from pistage.wire import Assign

_NO_LIMITS: Final = f"`cpus` and `memory` are reserved, but NOT enforced: {LIMITS_REQUIREMENTS}"
_ONLY_ROOT: Final = "steps run as root in their containers, regardless of the image's user: see `pistage doctor`"
_NO_DRIVERS: Final = "external networks and drivers need an engine: the run uses ordinary networks and volumes"


def best_effort_notes(assign: Assign, machine: OciMachine) -> tuple[str, ...]:
    """Return messages for the user about requested features that the attempt must run without.

    For example, the `oci_best_effort` setting lets a task run on a machine that cannot enforce resource limits.
    """
    notes: list[str] = []
    if any(possible_resources(one.resources, machine) != one.resources for one in assign.task.containers):
        notes.append(_NO_LIMITS)
    if machine.settings.oci_best_effort and machine.privileges.has_only_root:
        notes.append(_ONLY_ROOT)
    if with_possible_drivers(assign, machine) != assign:
        notes.append(_NO_DRIVERS)
    return tuple(notes)


def possible_resources(wanted: Resources, machine: OciMachine) -> Resources:
    """Return the resource limits to apply to a container, given the requested limits `wanted`.

    The CPU and memory limits are dropped if this machine cannot enforce them and the `oci_best_effort` setting is on.
    """
    return Resources(gpus=wanted.gpus) if machine.settings.oci_best_effort and not machine.host.can_limit else wanted


def with_possible_user(image: StoredImage, machine: OciMachine) -> StoredImage:
    """Return `image` changed to run as root, if this machine's containers cannot have other users.

    The change is made only if the `oci_best_effort` setting is on. In all other cases, `image` is returned unchanged.
    """
    if machine.settings.oci_best_effort and machine.privileges.has_only_root:
        return replace(image, configuration=replace(image.configuration, user=""))
    return image


def with_possible_drivers(assign: Assign, machine: OciMachine) -> Assign:
    """Return the task assignment without the custom network and volume drivers that `oci` cannot provide.

    This lets the task run with the default drivers. If the `oci_best_effort` setting is off, the assignment is returned
    unchanged.
    """
    if not machine.settings.oci_best_effort:
        return assign
    volumes = tuple(one if one.is_external else Volume(name=one.name) for one in assign.volumes)
    return replace(assign, networks=tuple(Network(name=one.name) for one in assign.networks), volumes=volumes)
