"""Compatibility shim for the former `pistage.core.record`: a subclass of `Record` is a frozen dataclass."""

from dataclasses import dataclass

from pistage.client.value_base import ClientValue


class Record(ClientValue):
    """Base class that makes each subclass a frozen dataclass. It exists for code written for earlier releases."""

    def __init_subclass__(cls, *, kw_only: bool = True) -> None:
        try:
            dataclass(frozen=True)(cls)
        except TypeError:  # a required field follows an optional one
            dataclass(frozen=True, kw_only=True)(cls)
