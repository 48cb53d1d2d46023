"""Runtime expressions ("late values" in identifiers), matrices and task outputs, as stored in a plan.

A runtime expression is a template that can only be evaluated during the run, because it reads an output or a matrix
value. A `LateText` is the expression, and a `LateValue` says where its result goes. For example, a step with
`env: {TAG: "{{ .needs.build.outputs.tag }}"}` gives a `LateValue` whose `kind` is `ENV`, whose `at` is the step's id
and whose `name` is "TAG". Its `text` is a `LateText` with that template.

Plans travel in Raft commands, whose format has a version, the "command version". `Since(6)` marks a field that was new
in version 6. A plan may set it only once all masters have that version, because older ones would ignore it.
`Since(6, predicate)` marks only the values for which the predicate is true. `Since(…, needs=FEATURE)` also restricts a
task with such a value to agents that have the feature.

The task key `split` divides test files among the jobs of a matrix. The files of one job are its "share".
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated

from pistage.core.features import Feature
from pistage.core.field_versions import Rule, Since
from pistage.core.plans.service_steps import is_service_step
from pistage.core.values.structures import INSIDE
from pistage.value import Frozen, field


def _has_structure_paths(late: Mapping[str, object]) -> bool:
    """Return whether `LateText.late` is keyed by paths within a list or mapping, instead of by parameter names."""
    return any(name.startswith(INSIDE) for name in late)  # `INSIDE` is "/", which no parameter name contains


def _reads_state(template: str) -> bool:
    """Return whether a template reads `.needs.TASK.state`, which masters before command version 6 leave undefined."""
    # Each part may be written with a dot or in brackets, as in `needs["build"]["state"]`.
    return re.search(r"needs\s*(?:\.\s*[\w-]+|\[[^]]{1,200}\])\s*(?:\.\s*|\[\W{1,9})state\b", template) is not None


class LateText(Frozen):
    """A runtime expression: a template that is evaluated during the run, with the parameters that it reads.

    Evaluation must wait because the template reads, for example, the output of another task.

    - `given` is a JSON object with the parameters whose values are already known. Numbers keep their original spelling.
      Names that start with `$` are instead options for processing the result. For example, `$setting` formats it as the
      setting of a plugin (see `core.definition.readers.runtime_expressions`).
    - `late` holds the parameters that are runtime expressions themselves.
    - `call` is set if the template is written in a pipeline that another one runs with the key `call`. It names the
      calling task, and `.needs` in the template then refers to the tasks of the called pipeline.
    - `reads_item` is for a call with a matrix, which runs the called pipeline once for each combination ("item").
      If it is true, `.matrix` in the template has the values of that item, instead of those of the task's own matrix.

    There is a second form, a "structure", for a list or mapping with runtime expressions inside. `template` then holds
    the whole list or mapping as JSON, and `late` maps positions in it, such as "/0", to the expressions there.
    """

    template: Annotated[str, Since(6, _reads_state)]
    given: str = "{}"
    late: Annotated[Mapping[str, LateText], Since(4, _has_structure_paths)] = field(default_factory=dict)
    call: Annotated[str | None, Since(7)] = None
    reads_item: Annotated[bool, Since(7)] = False
    refuses_denials: Rule = False  # it is a condition, which fails if it takes a string such as "no" for true
    refuses_denials_in_text: Rule = False  # the same for the conditions that select its text

    @property
    def item_reads(self) -> int:
        """Return how many of this expression and its nested ones have `reads_item`.

        Each of them stores a copy of the item's values, which counts towards the limit on the size of a run's tasks.
        """
        return self.reads_item + sum(inner.item_reads for inner in self.late.values())

    @property
    def is_structure(self) -> bool:
        """Return whether this value itself is a structure, rather than a single template."""
        return _has_structure_paths(self.late)

    @property
    def has_structure(self) -> bool:
        """Return whether this value is a structure, or reads one through a parameter at any depth."""
        return self.is_structure or any(inner.has_structure for inner in self.late.values())


class LateKind(StrEnum):
    """The kind of task setting, such as a variable or an image, whose value is computed during the run.

    The comments below explain how the fields `at` and `name` of a `LateValue` identify the exact setting for each kind.
    `at` identifies a part of the task, such as a step. It is "" if the setting belongs to the task itself.
    """

    ENV = "env"  # the variable `name` of the step or service `at`
    PARAMETER = "parameter"  # the parameter `name` of the step `at`, or of the task
    IMAGE = "image"  # the image of the container or service `at`
    # The value that the agent label `name` must have, or a whole set of agent constraints. Constraints with a condition
    # have an id in `at`, such as "a1". The condition is a second `LateValue`, with the kind `WHEN` and the same `at`.
    AGENT = "agent"
    WHEN = "when"  # a condition of the step `at`, of the agent constraints `at` (such as "a1"), or of the task
    MATRIX = "matrix"  # the list `name` of the matrix, or its `include` or `exclude`
    CACHE = "cache"  # the cache key of the step `at`
    PATTERN = "pattern"  # the file glob `name`, in the cache of the step `at` or in the task's artifacts and reports
    CHECKOUT_PATTERN = "checkout_pattern"  # the pattern `name` in the task's `reuse.paths` or `split.files`
    SHARE = "share"  # a job's share, as JSON; it is computed during the run too, but not from a template
    GROUP = "group"  # the name of the task's concurrency group
    MESSAGE = "message"  # the message of the task's approval


def _is_checkout_pattern(kind: LateKind) -> bool:
    return kind is LateKind.CHECKOUT_PATTERN


class LateValue(Frozen):
    """A runtime expression, and the part of a task that its value fills in, such as a step's image or a variable.

    Until the expression is evaluated, that part holds the unevaluated template.
    """

    kind: Annotated[LateKind, Since(6, _is_checkout_pattern)]
    at: Annotated[str, Since(5, is_service_step)] = ""  # see `LateKind`; the ids of services were new in version 5
    name: str = ""
    text: LateText


class Matrix(Frozen):
    """The definition of a matrix, from which a task's matrix jobs ("legs" in identifiers) are created.

    `lists` pairs each dimension's name with its JSON list, or with a template if the list is a runtime expression.
    `include` and `exclude` are JSON rows to add or remove. At most `max_parallel` jobs run at once. With `fail_fast`,
    the first failure stops the other jobs.
    """

    lists: tuple[tuple[str, str], ...]
    include: str = "[]"
    exclude: str = "[]"
    max_parallel: int | None = None
    fail_fast: bool = False
    # If the user runs only some of the matrix's jobs, the labels that identify those jobs. These are no agent labels.
    only: Annotated[tuple[str, ...], Since(5)] = ()
    split_jobs: Annotated[int, Since(6)] = 0  # with `split`, each combination becomes this many jobs
    # The names of the lists that may end up with a single value, because of a template or of `exclude`. When
    # artifacts are matched to jobs, these lists still count as varying.
    computed: Annotated[tuple[str, ...], Since(8)] = ()
    repeats_equal_items: Rule = False  # each item of a list gets a job; otherwise equal items share one


def has_newer_type(declared: str) -> bool:
    """Return whether a task output is declared with a type that Pistage 0.3.0 does not support.

    These types are `date` and `version`. `declared` is the output's declaration as JSON.
    """
    return re.search(r'"(?:type|items)": ?"(?:date|version)"', declared) is not None


class Output(Frozen):
    """An output of a task: a value that a step writes to the file `name` in $PISTAGE_OUTPUTS, for later tasks to read.

    `declared` is its JSON declaration, in the same format as an input's.
    """

    name: str
    declared: Annotated[str, Since(5, has_newer_type, needs=Feature.DATES)] = "{}"
