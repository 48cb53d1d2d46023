"""The base class of the dataclasses that the client returns and accepts."""

import dataclasses
from typing import Any, Self


class _FieldNames:
    """A descriptor that gives a dataclass's field names, whether it is read from the class or from an instance."""

    def __get__(self, value: object, kind: type[Any]) -> tuple[str, ...]:
        return tuple(field.name for field in dataclasses.fields(kind)) if dataclasses.is_dataclass(kind) else ()


class ClientValue:
    """Base class for the immutable dataclasses that the API client returns and accepts.

    The method `but` returns a copy with some fields changed, and the attribute `record_fields` lists the field names.
    """

    record_fields = _FieldNames()

    def but(self, **changes: Any) -> Self:
        """Return a copy with the given fields replaced."""
        return dataclasses.replace(self, **changes)  # type: ignore[type-var]  # every subclass is a dataclass
