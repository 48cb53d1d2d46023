"""Gives the tasks of a called pipeline their names and their storage in the calling run.

A task with `call` adds the tasks of another pipeline to the run. If that task also has a matrix, the pipeline is called
once for each combination of matrix values. Each combination is an "item", such as `deploy:eu` or `deploy:us`.

The items may be known only during the run. The plan then has the called tasks just once, under the placeholder item
`deploy:*`. These tasks are "templates", and the state machine later copies them for each real item.

In identifiers, "late" refers to runtime expressions, which are evaluated during the run.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from pistage.core.plans.plan import Network, Task, Volume
from pistage.core.plans.runtime_expressions import LateText
from pistage.core.plans.transforms import with_storage_names
from pistage.core.values.json_writer import dumps
from pistage.core.values.parameters import loads
from pistage.value import replace

TEMPLATE_LABEL: Final = "*"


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
    """Record in a runtime expression, and in those nested in it, that it was written in the pipeline of `call`.

    An expression that already names a call was passed in by a caller, and is left unchanged. `reads_item` means that
    the expression gets the matrix values of its item.
    """
    if text.call is not None:
        return text
    inner = {name: written_in(call, one, reads_item=reads_item) for name, one in text.late.items()}
    return replace(text, call=call, reads_item=reads_item, late=inner)


def private_to[S: (Volume, Network)](call: str, storage: S) -> S:
    """Return a volume or network with the name that it has in `call`. External ones are shared by all calls."""
    if storage.is_external or not call:
        return storage
    digest = hashlib.sha256(f"{call}\n{storage.name}".encode(errors="replace")).hexdigest()
    return replace(storage, name=f"{storage.name[:80]}-{digest[:12]}")


def with_private_storage(task: Task, call: str, volumes: Sequence[Volume], networks: Sequence[Network]) -> Task:
    """Return the task with its volumes and networks replaced by those of `call`."""
    if not task.has_storage:
        return task
    volume_names = {one.name: private_to(call, one).name for one in volumes}
    network_names = {one.name: private_to(call, one).name for one in networks}
    return with_storage_names(task, volume_names, network_names)


def copy_for_item(template: Task, item: int, names: Mapping[str, str], values: str) -> Task:
    """Copy a template for `item`, whose matrix values are the JSON `values`.

    `names` maps the name of each template to the name of its copy. Other names stay unchanged.
    """

    def bound(text: LateText) -> LateText:
        """Give a runtime expression the item's values as `.matrix`, and point it at the copy of its call."""
        given = text.given  # the values that the expression can read, as a JSON object
        if text.reads_item:
            given = dumps({"matrix": loads(values), **loads(given)})
        inner = {name: bound(one) for name, one in text.late.items()}
        call = names.get(text.call, text.call) if text.call else text.call
        return replace(text, call=call, given=given, late=inner)

    task = renamed(template, lambda name: names.get(name, name), bound)
    called_by = names.get(task.called_by, task.called_by) if task.called_by else task.called_by
    variants = tuple(copy_for_item(one, item, names, values) for one in task.variants)
    return replace(task, called_by=called_by, is_template=False, item=item, variants=variants)
