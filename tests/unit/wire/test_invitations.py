"""Tests of reading join tokens as people paste them."""

import pytest

from pistage.errors import PistageError
from pistage.wire.invitations import Invitation, parse_join_token

INVITATION = Invitation(masters=("https://a.example:7700",), authority="", secret="???>>>~~~")


@pytest.mark.parametrize("pasted", ["{}", "'{}'", " {}\n", "{}.", "{}=="])
def test_characters_around_a_join_token_are_ignored(pasted: str) -> None:
    assert parse_join_token(pasted.format(INVITATION.line())) == INVITATION


@pytest.mark.parametrize("text", ["", "https://a.example/join", "a+b/c", "ü"])
def test_other_text_gets_only_an_error_that_says_what_to_copy(text: str) -> None:
    with pytest.raises(PistageError, match="not a join token"):
        parse_join_token(text)
