"""Builds the environment variables of a step, within the kernel's size limits.

Parameters that are too long are omitted, since no process could start with them. Templates can still use them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from pistage.core import limits
from pistage.core.plans.plan import Parameter, Step

#: The prefix of the variables that hold parameters. Pipeline files cannot use it for their own variables.
PARAMETER_PREFIX: Final = "PISTAGE_PARAM_"
#: Toward the total limit, Linux counts each argument and variable with a terminating NUL byte and a pointer to it.
_POINTER_BYTES = 8
#: The limit for a result of `_variable_bytes`. That result includes the NUL and the pointer, whereas `WORD_BYTES_MAX`
#: does not, so they are added here.
_VARIABLE_BYTES_MAX = limits.WORD_BYTES_MAX + 1 + _POINTER_BYTES


def variable_of(name: str) -> str:
    """Return the name of the environment variable that holds the parameter `name`."""
    plain = "".join(char if char.isascii() and char.isalnum() else "_" for char in name)
    return f"{PARAMETER_PREFIX}{plain.upper()}"


def matrix_variable_of(name: str) -> str:
    """Return the name of the environment variable that holds the matrix value `name` in a matrix job."""
    return f"PISTAGE_MATRIX_{name.upper()}"


def environment_of(step: Step) -> dict[str, str]:
    """Return a step's environment: its `env`, plus PISTAGE_PARAM_<NAME> for each parameter within the size limits."""
    gone = {parameter.name for parameter in omitted_parameters(step)}
    return dict(step.env) | {variable_of(p.name): p.value for p in step.parameters if p.name not in gone}


def omitted_parameters(step: Step) -> Sequence[Parameter]:
    """Return the parameters that are omitted from the step's environment because of the kernel's size limits.

    First, each parameter that exceeds the limit for a single variable is omitted. If the total size is still too large,
    further parameters are omitted, starting with the longest.
    """
    omitted = []
    kept = []
    total = _required_bytes(step)
    for parameter in step.parameters:
        size = _parameter_bytes(parameter)
        if size > _VARIABLE_BYTES_MAX:
            omitted.append(parameter)
        else:
            kept.append(parameter)
            total += size
    if total > limits.ARGUMENTS_BYTES_MAX:
        for parameter in sorted(kept, key=lambda one: (-_parameter_bytes(one), one.name)):
            omitted.append(parameter)
            total -= _parameter_bytes(parameter)
            if total <= limits.ARGUMENTS_BYTES_MAX:
                break
    return omitted


def oversized_arguments(step: Step) -> Iterator[str]:
    """Yield an error message for each variable or command argument of a step that is too large for Linux to start a
    process.

    Their total size is checked too. The step's parameters are not counted, because they can be omitted from the
    environment.
    """
    for name, value in step.env.items():
        if _variable_bytes(name, value) > _VARIABLE_BYTES_MAX:
            most = max(0, _VARIABLE_BYTES_MAX - _variable_bytes(name, ""))
            yield f"the variable {name} has {bytes_of(value)} bytes; a variable with this name can have at most {most}"
    for word in _arguments_of(step):
        if bytes_of(word) > limits.WORD_BYTES_MAX:
            yield f"an argument of the command has {bytes_of(word)} bytes; Linux allows at most {limits.WORD_BYTES_MAX}"
    size = _required_bytes(step)
    if size > limits.ARGUMENTS_BYTES_MAX:
        yield f"the command and its variables have {size} bytes; the limit is {limits.ARGUMENTS_BYTES_MAX}"


def bytes_of(text: str) -> int:
    """Return the length of a string in UTF-8 bytes."""
    return len(text) if text.isascii() else len(text.encode(errors="replace"))


def _arguments_of(step: Step) -> tuple[str, ...]:
    return (*(step.entrypoint or ()), *(step.command or ()))


def _required_bytes(step: Step) -> int:
    """Return the size of a step's script, arguments and `env`, which unlike its parameters cannot be omitted."""
    words = (step.script or "", *_arguments_of(step))
    return sum(map(_word_bytes, words)) + sum(_variable_bytes(name, value) for name, value in step.env.items())


def _parameter_bytes(parameter: Parameter) -> int:
    return _variable_bytes(variable_of(parameter.name), parameter.value)


def _variable_bytes(name: str, value: str) -> int:
    return bytes_of(name) + len("=") + _word_bytes(value)


def _word_bytes(text: str) -> int:
    return bytes_of(text) + 1 + _POINTER_BYTES
