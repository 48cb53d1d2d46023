"""The cluster keys with which a master last spoke TLS. With another one nobody would trust it any more."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from pistage.config import MasterConfig
from pistage.master.secrets.cluster_key import wrong_key

_FILE: Final = "key-fingerprints"


def refuse_other_keys(settings: MasterConfig, fingerprints: Sequence[str]) -> None:
    """PistageError `usage` if none of the last keys is among these, and none is said to be lost."""
    last = _load(settings)
    if last and set(last).isdisjoint([*fingerprints, *settings.lost_cluster_keys]):
        raise wrong_key("the certificates of this cluster are made of", last[0], fingerprints)


def remember_keys(settings: MasterConfig, fingerprints: Sequence[str]) -> None:
    """Write down the keys of a master that has started."""
    if _load(settings) != list(fingerprints):
        with suppress(OSError):  # a master starts on a full disk, too
            (settings.data_dir / _FILE).write_text(" ".join(fingerprints) + "\n", encoding="ascii")


def _load(settings: MasterConfig) -> list[str]:
    try:
        return (settings.data_dir / _FILE).read_text(encoding="ascii").split()
    except (OSError, ValueError):
        return []
