"""Tests of the cluster key file, from which the masters derive their encryption keys.

It is created once, never overwritten, rotated in two steps, and never shown in an error.
"""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import ClusterKey, make_key_file, read_cluster_keys, replace_key


@pytest.mark.parametrize("length", [8, 32, 48, 100])
def test_key_derivation_matches_hkdf(length: int) -> None:
    secret = bytes(range(32))
    other = HKDF(algorithm=hashes.SHA256(), length=length, salt=None, info=b"pistage something")
    assert ClusterKey(secret).derive("something", length) == other.derive(secret)


def test_key_file_is_private_and_never_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "key"
    made = make_key_file(file)
    assert file.stat().st_mode & 0o777 == 0o600
    assert [key.fingerprint for key in read_cluster_keys(file)] == [made.fingerprint]
    with pytest.raises(PistageError) as refusal:
        make_key_file(file)
    assert refusal.value.code is Code.CONFLICT
    assert read_cluster_keys(file)[0].fingerprint == made.fingerprint
    assert list(tmp_path.iterdir()) == [file]


def test_rotation_keeps_the_old_key_on_the_second_line_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "key"
    old, new = make_key_file(file), replace_key(file)
    assert [key.fingerprint for key in read_cluster_keys(file)] == [new.fingerprint, old.fingerprint]
    with pytest.raises(PistageError, match="two keys"):
        replace_key(file)


@pytest.mark.parametrize("text", ["", "hunter2hunter2\n", "AAAA\n", "{key}\n{key}\n{key}\n", "{key}\nhunter2\n"])
def test_invalid_key_file_is_rejected_without_showing_its_content(tmp_path: Path, text: str) -> None:
    file = tmp_path / "key"
    make_key_file(file)
    key = file.read_text().strip()
    file.write_text(text.format(key=key))
    with pytest.raises(PistageError) as refusal:
        read_cluster_keys(file)
    assert refusal.value.code is Code.USAGE
    assert "hunter2" not in str(refusal.value)
    assert key not in str(refusal.value)


def test_missing_key_file_error_explains_how_to_create_one(tmp_path: Path) -> None:
    with pytest.raises(PistageError, match="pistage cluster key"):
        read_cluster_keys(tmp_path / "none")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_key_file_saved_on_windows_yields_the_same_key(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "key"
    made = make_key_file(file)
    file.write_text(file.read_text(), encoding=encoding, newline="\r\n")
    assert [key.fingerprint for key in read_cluster_keys(file)] == [made.fingerprint]
