"""Wakes the asyncio tasks that are waiting for a change to a key, such as a run id."""

from __future__ import annotations

import asyncio
from weakref import WeakValueDictionary


class Signals:
    """Change notifications by key, with one event for each key that is awaited. Use it from a single event loop."""

    def __init__(self) -> None:
        # Weak references: a finished run never changes again, so nothing else would remove its event.
        self._events: WeakValueDictionary[str, asyncio.Event] = WeakValueDictionary()

    def changed(self, key: str) -> asyncio.Event:
        """Return an asyncio event that is set when the object named `key`, such as a run, next changes.

        Call this before reading the object's state, so that no change is missed.
        """
        return self._events.setdefault(key, asyncio.Event())

    def wake(self, key: str) -> None:
        """Wake all asyncio tasks that are waiting for a change of `key`.

        Later calls of `changed` wait for the next change.
        """
        if event := self._events.pop(key, None):
            event.set()
