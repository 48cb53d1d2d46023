"""Parsing of the files through which steps pass on values: outputs, and variables in $PISTAGE_ENV."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core import limits
from pistage.core.plans.plan import Compat, Plan, Step
from pistage.core.plans.scheduled_time import SCHEDULE_PREFIX

ENV: Final = "PISTAGE_ENV"
#: The valid names of outputs and variables.
NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,99}")
_LAST_NEWLINE: Final = re.compile(r"\r?\n\Z")
_NAMES_ENV: Final = re.compile(rf"\b{ENV}\b")
_NAMES_MASK: Final = re.compile("::add-mask", re.IGNORECASE)
_RESERVED: Final = re.compile(r"PISTAGE_|APPROVAL_|APPROVED_BY\Z", re.IGNORECASE)


def text_of(content: bytes, label: str) -> str:
    """Decode a file in which a step wrote an output or a variable, and strip its final newline.

    Raise `ValueError` if the content is too long or not UTF-8. `label` names the value at the start of the error
    message.
    """
    if len(content) > limits.INPUT_VALUE_BYTES_MAX + 1:  # the final newline does not count
        raise ValueError(f"{label} has more than {limits.INPUT_VALUE_BYTES_MAX} bytes: keep data in a file")
    try:
        return _LAST_NEWLINE.sub("", content.decode())
    except UnicodeDecodeError:
        raise ValueError(f"{label} is not UTF-8 text: encode it in base64") from None


def names_env(steps: Iterable[Step]) -> bool:
    """Return whether any step may use $PISTAGE_ENV.

    A step does if it mentions that name in a command or variable. Steps with `compat: github`, and steps that build or
    publish an image, use it without naming it.
    """
    for step in steps:
        if step.compat is Compat.GITHUB or step.as_build:
            return True
        if any(map(_NAMES_ENV.search, texts_in(step))):
            return True
    return False


def names_mask(step: Step) -> bool:
    """Return whether the step mentions `::add-mask::` in a command or variable."""
    return any(map(_NAMES_MASK.search, texts_in(step)))


def names_mask_or_summary(steps: Iterable[Step]) -> bool:
    """Return whether any step mentions `::add-mask::`, which older agents ignore, or PISTAGE_SUMMARY."""
    return any(names_mask(step) or _mentions(step, "PISTAGE_SUMMARY") for step in steps)


def names_schedule(plan: Plan) -> bool:
    """Return whether any step of the plan mentions a PISTAGE_SCHEDULE_* variable, which holds the run's scheduled
    time.
    """
    for task in plan.tasks:
        for job in task.variants or [task]:
            if any(_mentions(step, SCHEDULE_PREFIX) for step in job.steps()):
                return True
    return False


def variables_in(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the environment variables that steps passed on by writing files to the directory $PISTAGE_ENV.

    `files` maps each file name, which is the variable's name, to its content. Raise `ValueError` for an invalid
    variable.
    """
    return {name: _variable(name, files[name]) for name in sorted(files)}


def texts_in(step: Step) -> Iterable[str]:
    """Return all strings of a step that may refer to an environment variable."""
    program = () if step.program is None else (step.program.text, *step.program.args)
    words = (*(step.entrypoint or ()), *(step.command or ()))
    return (step.script or "", *program, *words, *step.reentry, *step.failed, *step.env.values())


def _mentions(step: Step, name: str) -> bool:
    return any(name in text for text in texts_in(step))


def _variable(name: str, content: bytes) -> str:
    if not NAME.fullmatch(name):
        problem = f"the file {name!a} in ${ENV} is not a valid variable name"
        raise ValueError(f"{problem}: start with a letter, followed by letters, digits and '_'")
    label = f"the variable '{name}' in ${ENV}"
    if _RESERVED.match(name):
        raise ValueError(f"{label} is reserved: Pistage sets variables with such names")
    text = text_of(content, label)
    if "\0" in text:
        raise ValueError(f"{label} has a zero byte, which no variable can have: write it in base64")
    return text
