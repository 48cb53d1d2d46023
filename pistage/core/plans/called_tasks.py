"""Gives the tasks of a called pipeline their names and their storage in the calling run.

If the items of a call are known only during the run, the plan has templates: the tasks of one item with the label `*`.
The state machine copies them for each item.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeVar

from pistage.core.plans.plan import Network, Task, Volume
from pistage.core.plans.runtime_expressions import LateText
from pistage.core.plans.transforms import with_storage_names
from pistage.core.values.json_writer import dumps
from pistage.core.values.parameters import loads
from pistage.value import replace

TEMPLATE_LABEL: Final = "*"
S = TypeVar("S", Volume, Network)


def renamed(task: Task, rename: Callable[[str], str], change: Callable[[LateText], LateText]) -> Task:
    """Apply `rename` to the task's name and its references to tasks, and `change` to its runtime expressions."""
    return replace(
        task,
        name=rename(task.name),
        needs=tuple(map(rename, task.needs)),
        files=tuple(replace(one, task=rename(one.task)) for one in task.files),
        late=tuple(replace(one, text=change(one.text)) for one in task.late),
    )


def written_in(call: str, text: LateText, *, reads_item: bool = False) -> LateText:
    """Mark an expression as written in the pipeline of `call`. What a caller has passed in keeps its own mark."""
    if text.call is not None:
        return text
    inner = {name: written_in(call, one, reads_item=reads_item) for name, one in text.late.items()}
    return replace(text, call=call, reads_item=reads_item, late=inner)


def private_to(call: str, storage: S) -> S:
    """Return a volume or network with the name that it has in `call`. External ones are shared by all calls."""
    if storage.is_external or not call:
        return storage
    digest = hashlib.sha256(f"{call}\n{storage.name}".encode(errors="replace")).hexdigest()
    return replace(storage, name=f"{storage.name[:80]}-{digest[:12]}")


def with_private_storage(task: Task, call: str, volumes: Sequence[Volume], networks: Sequence[Network]) -> Task:
    """Return the task with its volumes and networks replaced by those of `call`."""
    if not task.has_storage:
        return task
    of_volumes = {one.name: private_to(call, one).name for one in volumes}
    return with_storage_names(task, of_volumes, {one.name: private_to(call, one).name for one in networks})


def copy_for_item(template: Task, item: int, names: Mapping[str, str], values: str) -> Task:
    """Copy a template for `item`, whose matrix values are the JSON `values`. `names` has the name of each copy."""

    def bound(text: LateText) -> LateText:
        given = dumps({"matrix": loads(values), **loads(text.given)}) if text.reads_item else text.given
        inner = {name: bound(one) for name, one in text.late.items()}
        return replace(text, call=text.call and names.get(text.call, text.call), given=given, late=inner)

    task = renamed(template, lambda name: names.get(name, name), bound)
    called_by = task.called_by and names.get(task.called_by, task.called_by)
    variants = tuple(copy_for_item(one, item, names, values) for one in task.variants)
    return replace(task, called_by=called_by, is_template=False, item=item, variants=variants)
