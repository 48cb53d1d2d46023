"""The directories in which a task receives the artifacts of matrix jobs.

A directory is named after its job's values. Up to 0.5.0, a leading dot was kept, so the job `.NET8` had the hidden
directory `.NET8` instead of `%2ENET8`. A task whose definition mentions that former name also gets it as an alias.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from functools import cached_property

from pistage.core.plans.env_vars import variable_of
from pistage.core.plans.plan import Parameter, Task
from pistage.value import Frozen, astuple


def directory_of_leg(matrix: str, leg: str) -> str:
    """Return the name of the directory for the files of the matrix job `leg`.

    It is the job's name without the prefix `<matrix>:`, percent-encoded where needed. For example, `test:linux/arm`
    gives `linux%2Farm`. A leading dot is encoded too, because `*` does not match a hidden directory.
    """
    return re.sub(r"^\.", "%2E", _former_directory_of(matrix, leg))


class JobAliases:
    """Chooses the further names under which one task sees the directories of matrix jobs."""

    def __init__(self, task: Task) -> None:
        """`task` must be ready to run: its runtime expressions are evaluated, and a matrix job has the job's name."""
        self._task = task

    def alias_of(self, matrix: str, leg: str) -> str:
        """Return the hidden name of a job's directory if the task's definition contains it, or else the visible one."""
        former = _former_directory_of(matrix, leg)
        return former if former.startswith(".") and former in self._text else directory_of_leg(matrix, leg)

    @cached_property
    def _text(self) -> str:
        """Return all strings of the task's definition as one text, in which to search for a directory's name.

        Every task inherits all of the run's parameters, even those that it never reads. A parameter's value is
        therefore included only if the task mentions the parameter's variable, such as PISTAGE_PARAM_TARGET.
        """
        parts = list(_parts_of(self._task))
        text = "\0".join(part for part in parts if isinstance(part, str))
        parameters = (part for part in parts if isinstance(part, Parameter))
        return "\0".join([text, *(one.value for one in parameters if variable_of(one.name) in text)])


def _former_directory_of(matrix: str, leg: str) -> str:
    """Return the directory name that releases up to 0.5.0 used, which may start with a dot."""
    values = leg.removeprefix(f"{matrix}:").replace("%", "%25").replace("/", "%2F")
    return values.replace(".", "%2E") if values in {".", ".."} else values


def _parts_of(value: object) -> Iterator[str | Parameter]:
    """Yield all strings and parameters that are nested in `value`."""
    if isinstance(value, str | Parameter):
        yield value
    elif isinstance(value, Frozen):
        yield from _parts_of(astuple(value))
    elif isinstance(value, Mapping):
        yield from _parts_of(tuple(value.values()))
    elif isinstance(value, tuple | list):
        for item in value:
            yield from _parts_of(item)
