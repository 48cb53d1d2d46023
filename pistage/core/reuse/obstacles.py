"""Finds the reasons why a task must always run instead of reusing the result of an earlier run.

A task may have side effects that reuse would skip, such as a deployment. It may also have inputs that cannot be hashed
into its reuse key, such as a mounted volume.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from pistage.core.plans.compat import is_fact_of_run
from pistage.core.plans.env_files import texts_in
from pistage.core.plans.env_vars import PARAMETER_PREFIX, variable_of
from pistage.core.plans.plan import PROVIDER_TOKEN, Step, Task
from pistage.core.plans.secrets import ID_TOKEN

#: The predefined variables that a task with `reuse` does not get.
RUN_VARIABLE: Final = re.compile(r"PISTAGE_(?:(?:RUN|GIT)_\w+|ATTEMPT|FENCE|AGENT)")
PARAMETER_VARIABLE: Final = re.compile(rf"\b{PARAMETER_PREFIX}[A-Z0-9_]+")
_VARIABLE: Final = re.compile(r"\b(?:PISTAGE|GITHUB|GITLAB|CI)_[A-Z_]+\b")
_COMMENT: Final = re.compile(r"^[ \t]*#.*", re.MULTILINE)
_SEPARATE_TASK_HINT: Final = "move that to a task without 'reuse', and pass files to it as artifacts"


class Obstacle(NamedTuple):
    """A reason why a task's result cannot be reused, with a hint on how to fix it."""

    reason: str
    hint: str


def obstacles_of(task: Task) -> Iterator[Obstacle]:
    """Yield the reasons why a task must always run instead of reusing a result, such as that it deploys."""
    if task.deploys is not None:
        yield Obstacle("it has 'retires'" if task.is_retirement else "it has 'deploys'", _SEPARATE_TASK_HINT)
    if task.wait is not None:
        yield Obstacle("it has 'wait'", "move 'wait' to a task of its own, and list that in 'needs'")
    if task.approval is not None:
        yield Obstacle("it has 'approve'", _SEPARATE_TASK_HINT)
    if any(one.name.startswith(ID_TOKEN) for one in task.secret_uses()):
        yield Obstacle("it has 'id_tokens'", _SEPARATE_TASK_HINT)
    if task.has_build:
        yield Obstacle("it builds an image, which a reused result would not contain", "rely on the layer cache")
    if task.has_publish:
        yield Obstacle("it has 'publish', and a tag may have moved since an earlier run", _SEPARATE_TASK_HINT)
    if task.has_docker:
        yield Obstacle(
            "it has 'docker', and the images that it starts are unknown", "use 'services', or remove 'reuse'"
        )
    if any(one.name.startswith(PROVIDER_TOKEN) for one in task.secret_uses()):
        yield Obstacle("it has 'provider_token'", _SEPARATE_TASK_HINT)
    if any(one.mounts for one in task.containers):
        hint = "use 'artifacts', 'files' and 'cache'; move the pipeline's 'volumes' to the tasks that need them"
        yield Obstacle("it mounts a volume or a host directory, whose contents are unknown", hint)
    if any(one.networks for one in task.contexts):
        hint = "use 'services'; move the pipeline's 'networks' to the tasks that need them"
        yield Obstacle("it joins a network with other containers", hint)
    if any(one.is_resumed for one in task.artifacts):
        yield Obstacle("it resumes from a checkpoint", "remove 'resume' or 'reuse'")
    if task.checkout is not None and task.checkout.depth != 1:
        yield Obstacle("it has 'checkout.depth', but gets no .git", "write checkout: {depth: 1} in this task")


def obstacle_of_action(name: str) -> Obstacle:
    """Explain that a task cannot reuse an earlier result because it calls the action `name`, which declares side
    effects.
    """
    return Obstacle(f"the action '{name}' has effects, which a reused result would skip", _SEPARATE_TASK_HINT)


def absent_parameters(task: Task, names: Iterable[str]) -> list[str]:
    """Return the parameter variables, such as PISTAGE_PARAM_REPO, that a task's steps read but would not get.

    `names` are the parameters that the task gets through `reuse.parameters`. The steps of actions are not checked.
    """
    given = set(map(variable_of, names))
    found = set[str]()
    for step in task.steps():
        if step.action is not None:
            continue
        named = set(_mentions(step, PARAMETER_VARIABLE))
        found |= named - given - {variable_of(one.name) for one in step.parameters}
    return sorted(found)


def absent_variables(step: Step) -> Iterator[str]:
    """Yield the environment variables that a step reads but would lack if its task has `reuse`.

    A task with `reuse`, whose result may be reused by other runs, does not get the variables that describe the run or
    its commit.
    """
    for name in dict.fromkeys(_mentions(step, _VARIABLE)):
        if name in step.env:
            continue
        if RUN_VARIABLE.fullmatch(name) or (step.compat is not None and is_fact_of_run(step.compat, name)):
            yield name


def _mentions(step: Step, variable: re.Pattern[str]) -> Iterator[str]:
    """Yield the variable names in a step's commands and values, outside comments."""
    for text in texts_in(step):
        yield from variable.findall(_COMMENT.sub("", text))
