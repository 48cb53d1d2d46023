"""Commands that change the settings of queues."""

from __future__ import annotations

from typing import Annotated

from pistage.core.changes import QueueSettings
from pistage.core.field_versions import CreateKey, Since
from pistage.value import Tagged


class PutQueue(Tagged, tag="put_queue"):
    """Change the settings of a queue."""

    at: int = 0
    queue: QueueSettings
    # Whether untrusted runs may use the queue. None leaves the setting unchanged (off for a new queue).
    allows_untrusted: Annotated[bool | None, Since(5)] = None
    create_key: CreateKey = ""


class DeleteQueue(Tagged, tag="delete_queue"):
    """Reset a queue to its defaults."""

    at: int = 0
    name: str


QueueCommand = PutQueue | DeleteQueue
