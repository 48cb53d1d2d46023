"""Offline checks of a state file: which cluster keys its secrets need, and whether given keys decrypt them.

Secrets are encrypted with data keys. The state stores each data key encrypted with a cluster key (`wrapped`), together
with the fingerprint of that cluster key (`wrapped_by`).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.store import open_data_key
from pistage.master.state.queries import secret_queries


def needed_keys(state: Path) -> tuple[str, ...]:
    """Return the fingerprints of the cluster keys needed to decrypt the state's secrets, or () if it has none."""
    return tuple(sorted({wrapped_by for _, _, wrapped_by in secret_queries.data_keys_in(state)}))


def try_keys(state: Path, keys: Sequence[ClusterKey], *, lost: Sequence[str] = ()) -> None:
    """Check that the cluster keys `keys` can decrypt the secrets in the state database at `state`, and raise
    PistageError `usage` if not.

    `lost` lists the fingerprints of lost keys. Secrets that need those keys are skipped.
    """
    known = {key.fingerprint: key for key in keys}
    for key_id, wrapped, wrapped_by in secret_queries.data_keys_in(state):
        if wrapped_by not in lost:
            open_data_key(known, key_id, wrapped, wrapped_by)
