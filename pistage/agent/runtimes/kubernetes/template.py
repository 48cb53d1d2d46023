"""The administrator's pod template (`kubernetes_template`): settings for all pods, and extra settings per label."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from pistage.agent.runtimes.kubernetes.api.client import Manifest
from pistage.agent.runtimes.kubernetes.api.kubeconfig import read_yaml
from pistage.core.plans.plan import Task
from pistage.errors import Code, PistageError
from pistage.value import Frozen, field

#: The name of the template's container that serves as the base for every container in a pod.
BASE: Final = "step"
#: Fields that a template may not set, because the supervisor and the lease depend on them.
_OURS_IN_POD: Final = (
    "restartPolicy",
    "shareProcessNamespace",
    "hostPID",
    "automountServiceAccountToken",
    "terminationGracePeriodSeconds",
)
_OURS_IN_CONTAINER: Final = ("image", "command", "args", "workingDir", "restartPolicy")
#: The expected type of each template field that the agent itself reads, by path.
_SHAPES: Final = {
    "metadata": dict,
    "metadata.labels": dict,
    "metadata.annotations": dict,
    "spec": dict,
    "spec.nodeSelector": dict,
    "spec.containers": list,
    "spec.volumes": list,
}


class PodTemplate(Frozen):
    """A parsed pod template.

    `pod` applies to all pods. `parts` maps a label's key and value to extra settings for tasks that require that label.
    """

    pod: Manifest = field(default_factory=dict)
    parts: Mapping[tuple[str, str], Manifest] = field(default_factory=dict)

    @property
    def labels(self) -> dict[str, str]:
        """Return the agent labels that the template defines."""
        return dict(self.parts.keys())

    def of(self, task: Task) -> Manifest:
        """Return the pod settings for a task: those for all pods, merged with those for each agent label that the task
        requires.

        A task that uses GPUs counts as requiring the label `gpu`.
        """
        found = self.pod
        for (key, value), part in self.parts.items():
            if _requires_label(task, key, value):
                found = merged(found, part)
        return found


def load_template(file: Path | None) -> PodTemplate:
    """Load a pod template from a file, or raise `PistageError` (`usage`).

    Only its basic structure is validated. Kubernetes checks the rest.
    """
    if file is None:
        return PodTemplate()
    try:
        return parse_pod_template(read_yaml(file, "kubernetes_template"))
    except ValueError as error:
        hint = "the keys are `pod` and `labels`; `pod` and each entry of `labels` have a pod's `metadata` and `spec`"
        raise PistageError(Code.USAGE, f"kubernetes_template {file}: {error}", hint=hint) from None


def parse_pod_template(document: Mapping[str, Any]) -> PodTemplate:
    """Build a `PodTemplate` from parsed YAML. Raise `ValueError` if it is invalid."""
    _refuse_others(document, "", {"pod", "labels"})
    labelled = document.get("labels") or {}
    if not isinstance(labelled, dict):
        raise ValueError("labels is not a mapping")
    parts: dict[tuple[str, str], Manifest] = {}
    for label, part in labelled.items():
        key, equals, value = str(label).partition("=")
        if any(key == other for other, _ in parts):
            raise ValueError(
                f"the label {key} appears twice, but an agent has one value for each label: use different names"
            )
        label_value = value if equals else "true"  # a bare `gpu` means `gpu=true`
        parts[key, label_value] = _checked(part, f"labels.{label}")
    return PodTemplate(pod=_checked(document.get("pod"), "pod"), parts=parts)


def merged(base: Any, more: Any) -> Any:
    """Return a deep merge of two manifests, in which the values of `more` take precedence.

    Mappings are merged by key and list items by name. Items without a match are appended.
    """
    if isinstance(base, dict) and isinstance(more, dict):
        return base | {key: merged(base.get(key), value) for key, value in more.items()}
    if not (isinstance(base, list) and isinstance(more, list)):
        return more
    found = list(base)
    for item in more:
        at = next((at for at, one in enumerate(found) if _identity(one) == _identity(item)), None)
        if at is None:
            found.append(item)
        else:
            found[at] = merged(found[at], item)
    return found


def _identity(item: Any) -> Any:
    """Return the key that identifies a list item when two Kubernetes manifests are merged.

    The key is normally the item's name. A volume mount is identified by its path instead, since one volume may be
    mounted several times.
    """
    if not isinstance(item, dict):
        return item
    return item.get("mountPath") or item.get("name") or item


def _checked(part: Any, where: str) -> Manifest:
    """Return a validated copy of `pod` or of an entry of `labels`. `where` is its path, for error messages."""
    try:
        part = json.loads(json.dumps(part or {}))
    except TypeError, ValueError:
        raise ValueError(f"{where} has a value that is not valid in JSON, such as a date: quote it") from None
    if not isinstance(part, dict):
        raise ValueError(f"{where} is not a mapping")
    _refuse_wrong_types(part, where)
    spec = part.get("spec", {})
    _refuse_others(part, f"{where}.", {"metadata", "spec"})
    _refuse_others(part.get("metadata", {}), f"{where}.metadata.", {"labels", "annotations"})
    if not all(isinstance(one, dict) and "name" in one for one in spec.get("volumes", ())):
        raise ValueError(f"{where}.spec.volumes has an entry without a name")
    _refuse_agent_settings(spec, where)
    return part


def _refuse_wrong_types(part: Manifest, where: str) -> None:
    for path, kind in _SHAPES.items():
        above, _, key = path.rpartition(".")
        parent = part.get(above, {}) if above else part  # a mapping, because `_SHAPES` lists parents first
        if key in parent and not isinstance(parent[key], kind):
            raise ValueError(f"{where}.{path} is not a {('mapping' if kind is dict else 'list')}")


def _refuse_agent_settings(spec: Manifest, where: str) -> None:
    """Refuse what only the agent may define: containers other than `BASE`, and the fields that it depends on."""
    ours: list[str] = [key for key in _OURS_IN_POD if key in spec]
    for container in spec.get("containers", ()):
        if not isinstance(container, dict) or container.get("name") != BASE:
            raise ValueError(f"{where}.spec.containers may have only `{BASE}`; put sidecars in initContainers")
        ours += [f"containers.{key}" for key in _OURS_IN_CONTAINER if key in container]
    if ours:
        raise ValueError(f"{where}.spec.{ours[0]} is set by the agent")


def _refuse_others(mapping: Mapping[str, Any], where: str, known: set[str]) -> None:
    for key in mapping:
        if key not in known:
            raise ValueError(f"unknown key {where}{key}")


def _requires_label(task: Task, key: str, value: str) -> bool:
    if key == "gpu" and task.resources.gpus:
        return True
    for constraint in task.constraints:
        if constraint.key != key:
            continue
        if constraint.operator == "present" or (constraint.operator == "in" and value in constraint.values):
            return True
    return False
