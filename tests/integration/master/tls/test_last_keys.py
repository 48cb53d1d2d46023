"""A master with TLS keeps to its cluster key, also where no secret needs it."""

from pathlib import Path

import pytest

from pistage.config.services import MasterConfig
from pistage.errors import PistageError
from pistage.master import recovery
from pistage.master.secrets.cluster_key import make_key_file, replace_key
from pistage.master.service import Master
from pistage.master.tls.certificates import RecordedKeyFingerprints


async def test_a_key_may_be_replaced_in_turn_but_not_swapped(tmp_path: Path) -> None:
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


def test_a_master_with_tls_can_join_anew_and_with_the_key_that_the_group_has_then(tmp_path: Path) -> None:
    def last_keys(key: str) -> RecordedKeyFingerprints:
        return RecordedKeyFingerprints(
            MasterConfig(data_dir=tmp_path / "m"), [make_key_file(tmp_path / key).fingerprint]
        )

    (tmp_path / "m").mkdir()
    last_keys("former").remember()
    with recovery.hold(tmp_path / "m"):
        recovery.join(tmp_path / "m", recovery.GroupDescription(group_id="g", members={}), is_replaced=True)
    last_keys("present").refuse_others()
