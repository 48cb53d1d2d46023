"""Fakes of the notes in which a runtime records its resources."""

from collections.abc import Iterator
from typing import Any


class Notes:
    def __init__(self) -> None:
        self.notes: dict[str, Any] = {}
        self.is_inherited = self.is_of_this_boot = True

    def read(self, key: str) -> Any:
        return self.notes.get(key)

    def notes_of(self, prefix: str) -> Iterator[tuple[str, Any]]:
        return iter(self.notes.items())

    def write(self, key: str, note: Any) -> None:
        self.notes[key] = note


class NoNotes:
    is_inherited = False
    is_of_this_boot = True

    def read(self, key: str) -> None:
        return None

    def notes(self, prefix: str) -> list[tuple[str, Any]]:
        return []

    def write(self, key: str, note: Any) -> None:
        return

    async def flush(self) -> None:
        return
