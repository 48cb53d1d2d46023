"""Late values: what tasks hand on to later ones, and how a plan holds what is known only while its run goes on."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated

from pistage.core.field_versions import Since
from pistage.core.plans.service_steps import is_service_step
from pistage.core.values.structures import INSIDE
from pistage.value import Frozen, field


def _names_places(late: Mapping[str, object]) -> bool:
    return any(name.startswith(INSIDE) for name in late)


class LateText(Frozen):
    """A text that is known only while the run goes on: a template, and the parameters that it uses.

    `given` is the JSON of those that are known, with numbers as written; `late` has those that are late themselves.
    Names in `given` that begin with `$` say what becomes of the value (see `late_evaluation`).
    """

    template: str
    given: str = "{}"
    late: Annotated[Mapping[str, LateText], Since(4, _names_places)] = field(default_factory=dict)

    @property
    def is_structure(self) -> bool:
        """Whether it is a list or a mapping: `template` is its JSON, and `late` has the late values by their places."""
        return _names_places(self.late)

    @property
    def has_structure(self) -> bool:
        """Whether it is such a list or mapping, or made of one."""
        return self.is_structure or any(inner.has_structure for inner in self.late.values())


class LateKind(StrEnum):
    """What a late value is of its task."""

    ENV = "env"  # the variable `name` of the step or service `at`
    PARAMETER = "parameter"  # the parameter `name` of the step `at`, or of the task
    IMAGE = "image"  # of the context or service `at`
    AGENT = "agent"  # constraints on the agent: the value of the label `name`, or whole ones; `at` as for WHEN
    WHEN = "when"  # a condition of the step `at`, of the constraints `at` ("a1", …), or of the task
    MATRIX = "matrix"  # the list `name` of the matrix, or its `include` or `exclude`
    CACHE = "cache"  # the key of the cache of the step `at`
    PATTERN = "pattern"  # the pattern `name` of files: of the cache of the step `at`, or of what the task keeps
    MESSAGE = "message"  # of the task's approval


class LateValue(Frozen):
    """A late text, and its place in the task. Until it is known, the plan has the template there."""

    kind: LateKind
    at: Annotated[str, Since(5, is_service_step)] = ""
    name: str = ""
    text: LateText


class Matrix(Frozen):
    """What the legs of a task are made of: names with JSON lists, and rows to add or to leave out, as JSON.

    In place of a list that is known late it has the template. At most `max_parallel` legs run at one time. With
    `fail_fast` the first that fails ends the others.
    """

    lists: tuple[tuple[str, str], ...]
    include: str = "[]"
    exclude: str = "[]"
    max_parallel: int | None = None
    fail_fast: bool = False
    only: Annotated[tuple[str, ...], Since(5)] = ()  # in a partial run, the labels of the legs to make


def has_newer_type(declared: str) -> bool:
    """Whether a declaration has a type that version 0.3.0 cannot check."""
    return re.search(r'"(?:type|items)": ?"(?:date|version)"', declared) is not None


class Output(Frozen):
    """A value that steps leave for later tasks, in a file of that name; `declared` is JSON, as of an input."""

    name: str
    declared: Annotated[str, Since(5, has_newer_type)] = "{}"
