"""The cluster keys with which a master last spoke TLS. With another one nobody would trust it any more."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from pistage.config import MasterConfig
from pistage.master.secrets.cluster_key import wrong_key
from pistage.master.state.layout import MasterPath


class LastKeys:
    """Compares the `fingerprints` of a master's keys with those in its directory, which the caller has locked."""

    def __init__(self, settings: MasterConfig, fingerprints: Sequence[str]) -> None:
        self._file = MasterPath.KEY_FINGERPRINTS.within(settings.data_dir)
        self._present, self._lost = list(fingerprints), settings.lost_cluster_keys

    def refuse_others(self) -> None:
        """PistageError `usage` if none of the last keys is present, and none is said to be lost."""
        last = self._load()
        if last and set(last).isdisjoint([*self._present, *self._lost]):
            raise wrong_key("the certificates of this cluster are made of", last[0], self._present)

    def remember(self) -> None:
        """Write down the present keys, once the master has accepted them."""
        if self._load() != self._present:
            with suppress(OSError):  # a master starts on a full disk, too
                self._file.write_text(" ".join(self._present) + "\n", encoding="ascii")

    def _load(self) -> list[str]:
        try:
            return self._file.read_text(encoding="ascii").split()
        except (OSError, ValueError):
            return []
