"""Converts the `runs-on` of a GitHub job to a container image and an architecture for each matrix job."""

from __future__ import annotations

import re
from typing import NamedTuple

from pistage.core.values.nodes import MapNode, Node, shortened
from pistage.importers.conversion import Conversion, as_texts
from pistage.importers.github.expressions import ExpressionScope
from pistage.importers.github.images import image_of_runner


class RunnerImage(NamedTuple):
    """What replaces the `runs-on` runner of one matrix job."""

    image: str
    architecture: str


def runners_of(conversion: Conversion, name: str, node: MapNode, scope: ExpressionScope) -> dict[int, RunnerImage]:
    """Choose the container image and the architecture that match the `runs-on` runner of each GitHub matrix job.

    Jobs that do not run on Linux are omitted from the result.
    """
    at = node.keys.get("runs-on", node)
    # A job keeps this default if its `runs-on` cannot be converted. "" will mark a job that does not run on Linux.
    images = dict.fromkeys(scope.jobs, "buildpack-deps:noble")
    labels = dict.fromkeys(scope.jobs, "")
    with conversion.attempt(scope.step, at, "runs-on"):
        # `runs-on` may list several labels. Each item of `written` has one label's text for every matrix job.
        written = [scope.texts(one) for one in as_texts(node.get("runs-on"))]
        labels = {job: ", ".join(one[job] for one in written) for job in scope.jobs}
        for job, label in labels.items():
            with conversion.attempt(scope.step, at, "runs-on"):
                images[job] = image_of_runner(_standard_runner(conversion, label, at)) or ""
        dropped = dict.fromkeys(labels[job] for job in labels if not images[job])
        if dropped:
            conversion.drop(at, f"'{shortened(name)}' with runs-on {', '.join(dropped)}: agents run on Linux")
    runners = {}
    for job, image in images.items():
        if image:
            is_arm = re.search(r"(?i)\b(?:arm|arm64)\b", labels[job])
            runners[job] = RunnerImage(image, "arm64" if is_arm else "amd64")
    return runners


def _standard_runner(conversion: Conversion, label: str, at: Node) -> str:
    """Return the standard label for an ARM runner or a larger runner with Ubuntu, and any other label unchanged."""
    # Examples: `ubuntu-22.04-arm`, `ubuntu-latest-8-cores`, `blacksmith-4vcpu-ubuntu-2204`.
    size = r"(?:-(?:arm|arm64|x64|\d+(?:-?cores?)?|[sml]|x?large))*"
    found = re.fullmatch(rf"(?:(?:blacksmith|buildjet)-\d+vcpu-|depot-)?ubuntu-(latest|\d\d\.?04){size}", label.lower())
    if not found:
        return label
    version = re.sub(r"[.]?04$", ".04", found[1])  # `2204` becomes `22.04`
    standard = f"ubuntu-{version}"
    if standard != label.lower():
        conversion.change(at, f"'{label}' became any agent, or for ARM an agent with the label arch=arm64")
    return standard
