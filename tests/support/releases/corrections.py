"""The wrong results of earlier releases that this code corrects. Any other difference breaks a user's pipeline."""

from collections.abc import Callable
from typing import NamedTuple

from tests.support.releases.pipelines import GeneratedCase


class Correction(NamedTuple):
    """A fault of one version, and the pipelines whose result it changes."""

    version: str
    fault: str
    affects: Callable[[GeneratedCase], bool]


CORRECTIONS = (
    Correction("0.5.0", "the image of a skipped step fails its task", lambda case: case.has_invalid_skipped_image),
    Correction("0.5.0", "a local run fails if parameters turn every task off", lambda case: case.runs_nothing),
)
