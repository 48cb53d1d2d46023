"""Tests of secret encryption: a value decrypts only with its own key and associated data."""

import base64

import pytest

from pistage.errors import Code, PistageError
from pistage.master.secrets.encryption import seal, unseal

KEY, OTHER = b"k" * 32, b"o" * 32


def test_encrypted_value_round_trips() -> None:
    sealed = seal(KEY, b"open sesame", "default", "name", 3)
    assert b"sesame" not in base64.b64decode(sealed)
    assert unseal(KEY, sealed, "default", "name", 3) == b"open sesame"
    assert seal(KEY, b"open sesame", "default", "name", 3) != sealed


@pytest.mark.parametrize(
    ("key", "about"),
    [(OTHER, ("default", "name", 3)), (KEY, ("default", "name", 4)), (KEY, ("default", "other", 3)), (KEY, ())],
)
def test_wrong_key_or_associated_data_fails_to_decrypt(key: bytes, about: tuple[str | int, ...]) -> None:
    sealed = seal(KEY, b"open sesame", "default", "name", 3)
    with pytest.raises(PistageError) as refusal:
        unseal(key, sealed, *about)
    assert refusal.value.code is Code.STORAGE


@pytest.mark.parametrize("damaged", ["", "no base64", base64.b64encode(b"short").decode()])
def test_corrupt_value_is_a_storage_error(damaged: str) -> None:
    with pytest.raises(PistageError) as refusal:
        unseal(KEY, damaged, "name")
    assert refusal.value.code is Code.STORAGE
