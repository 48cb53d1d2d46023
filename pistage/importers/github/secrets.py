"""Makes the secrets of converted jobs optional.

On GitHub, a secret that is not available to a run is the empty string, and the job still runs. In Pistage, a secret is
required unless it is written as `{"name": NAME, "optional": True}` instead of as a plain name.
"""

from __future__ import annotations

from pistage.core.values.nodes import Node, shortened
from pistage.importers.conversion import Conversion, Draft
from pistage.importers.github.tokens import TOKEN


def needs_its_secrets(task: Draft) -> bool:
    """Return whether a task deploys or builds an image, and so must not go on with an empty credential."""
    return bool(task.get("deploys")) or any(step.keys() & {"build", "publish"} for step in task.get("steps", ()))


def make_secrets_optional(draft: Draft) -> None:
    """Make the secrets of a pipeline, or of a task and its steps, optional. GitHub's own token always exists."""
    for one in (draft, *draft.get("steps", ())):
        for variable, name in (one.get("secrets") or {}).items():
            if isinstance(name, str) and name != TOKEN:
                one["secrets"][variable] = {"name": name, "optional": True}


def note_shared_secrets(draft: Draft, at: Node, conversion: Conversion) -> None:
    """Remark on the required secrets that the `env` of a workflow or a job gives to every step."""
    for variable, name in draft.get("secrets", {}).items():
        if isinstance(name, str):
            message = (
                f"every step gets the secret {shortened(variable)}, so a local run skips them all until you set it"
            )
            conversion.change(at, f"{message}, and forks cannot run them: move it to the steps that need it")
