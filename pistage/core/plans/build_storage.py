"""The names under which the masters store built images as artifacts, and their layers as caches."""

from __future__ import annotations

import hashlib
import json
from typing import Final

from pistage.core.plans.plan import Step, StepSecret, Task
from pistage.core.plans.secrets import ID_TOKEN

#: The tag of an unpushed image is its owner followed by its digest (see `builds.built_owner`). This is appended to the
#: owner if the masters store the image. Without it, the image exists only on the agent that built it.
STORED: Final = "0"
#: The prefix of the artifacts that hold images. No pipeline can use such a name.
IMAGE_ARTIFACT: Final = ".image-"
#: A cache is identified by a key and a `files_hash`. A cache of layers has this key, and its `files_hash` starts with
#: this text too. No step's cache has such a `files_hash`, so the two kinds cannot be confused.
LAYERS_KEY: Final = "build-layers"
#: Marks the `files_hash` of layers that no other ref may read.
OWN_REF: Final = "-own"


def image_artifact(digest: str, *, is_private: bool) -> str:
    """Return the name of an image's artifact. A private image may hold secrets, so it stays within its run."""
    suffix = "-private" if is_private else ""
    return f"{IMAGE_ARTIFACT}{digest.partition(':')[2]}{suffix}"


def secrets_in_layers(step: Step) -> list[StepSecret]:
    """Return the secrets of a step that can end up in an image. For a build, those are all but its logins."""
    if step.build is None:
        return [] if step.publish else list(step.secrets)
    logins = {name for one in step.build.logins for name in (one.password, one.username.variable)}
    only_for_logins = logins - set(dict(step.build.secrets).values())
    return [one for one in step.secrets if one.variable not in only_for_logins]


def content_secrets(task: Task) -> list[str]:
    """Return the names of the secrets that a task's images can hold.

    The secrets of all steps count, because any step can write a secret into the files from which an image is built.
    """
    uses = [one for service in task.services for one in service.secrets]
    for step in task.steps():
        if step.skip_reason is None:
            uses += secrets_in_layers(step)
    return sorted({one.name for one in uses})


def layers_prefix(task: Task) -> str:
    """Return the start of the `files_hash` of the layer caches that a task may read and write.

    Layers can contain secrets, so tasks share a layer cache only if they get the same secrets with the same values.
    """
    secrets = content_secrets(task)
    if any(name.startswith(ID_TOKEN) for name in secrets):  # what such a token grants depends on its ref and task
        return f"{LAYERS_KEY}{OWN_REF}-{short_hash(secrets, task.deploys, task.name)}"
    environment: object = task.deploys if secrets else []  # each environment has its own values of the secrets
    return f"{LAYERS_KEY}-{short_hash(secrets, environment)}"


def short_hash(*values: object) -> str:
    """Return 32 hexadecimal digits that identify JSON values."""
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:32]
