"""Tests that a master with TLS refuses a cluster key that is unrelated to the one it has recorded.

The cluster key is the file from which the CA and the encryption keys are derived. The check applies even if no secret
depends on the key.
"""

from pathlib import Path

import pytest

from pistage.config.services import MasterConfig
from pistage.errors import PistageError
from pistage.master import recovery
from pistage.master.secrets.cluster_key import make_key_file, replace_key
from pistage.master.service import Master
from pistage.master.tls.certificates import RecordedKeyFingerprints


async def test_cluster_key_can_be_rotated_but_not_replaced_by_an_unrelated_key(tmp_path: Path) -> None:
    async def start_with(file: Path) -> None:
        async with Master(
            MasterConfig(data_dir=tmp_path / "m", listen="127.0.0.1:0", tls="on", cluster_key_file=file), token=None
        ):
            pass

    own, other = tmp_path / "own", tmp_path / "other"
    make_key_file(own)
    make_key_file(other)
    await start_with(own)
    newer = replace_key(own)
    await start_with(own)
    own.write_text(own.read_text().split()[0])
    await start_with(own)
    with pytest.raises(PistageError, match=f"are derived from the cluster key {newer.fingerprint}"):
        await start_with(other)


def test_rejoining_master_accepts_the_current_cluster_key(tmp_path: Path) -> None:
    def last_keys(key: str) -> RecordedKeyFingerprints:
        return RecordedKeyFingerprints(
            MasterConfig(data_dir=tmp_path / "m"), [make_key_file(tmp_path / key).fingerprint]
        )

    (tmp_path / "m").mkdir()
    last_keys("former").remember()
    with recovery.hold(tmp_path / "m"):
        recovery.join(tmp_path / "m", recovery.GroupDescription(group_id="g", members={}), is_replaced=True)
    last_keys("present").refuse_others()
