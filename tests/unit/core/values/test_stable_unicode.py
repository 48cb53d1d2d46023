"""Tests of the string operations that ignore the interpreter's Unicode version. Expected values are Python 3.13's."""

import re
import zlib

from pistage.core.values.stable_unicode import mask_unassigned, stable_casefold, stable_lower, stable_repr


def checksum_of(text: str) -> int:
    return zlib.crc32(text.encode("utf-8", "surrogatepass"))


def test_repr_escapes_only_newer_characters() -> None:
    assert stable_repr("é😀\U0001fae9\u1b4e\n") == r"'é😀\U0001fae9\u1b4e\n'"
    assert stable_repr("it's") == '"it\'s"'


def test_newer_capital_letters_keep_their_case() -> None:
    assert stable_lower("É\ua7cbΟΣ\U00010d50") == "é\ua7cbος\U00010d50"
    assert stable_casefold("Straße\ua7cb") == "strasse\ua7cb"


def test_every_character_is_treated_as_in_unicode_15_1() -> None:
    """This also fails if a later Python changes a property of an old character."""
    text = " ".join(map(chr, [*range(0x40000), *range(0xE0000, 0xE1000)]))  # the other planes have no characters
    masked = mask_unassigned(text)
    assert checksum_of(stable_repr(text)) == 0xFAA43F15
    assert checksum_of(stable_lower(text)) == 0x80EA44DA
    assert checksum_of(stable_casefold(text)) == 0x663628D
    assert checksum_of("".join(filter(str.isprintable, masked))) == 0x8EB5835B
    assert checksum_of(re.sub(r"\W", "", masked)) == 0xC368DCCD
    assert checksum_of(re.sub(r"\D", "", masked)) == 0x63E27E36
    assert checksum_of(re.sub(r"\S", "", text)) == 0x1FBED8C4  # so `strip` and `split` need no mask
