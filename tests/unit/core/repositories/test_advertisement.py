"""Tests of parsing a Git server's ref advertisement, its list of branches and tags."""

import random

import pytest

from pistage.core.repositories.advertisement import Advertisement, read_advertisement
from pistage.errors import Code, PistageError

A, B = "a" * 40, "b" * 40


def an_answer(*lines: str | bytes, capabilities: str = "symref=HEAD:refs/heads/main agent=git/2") -> bytes:
    packets = [line if isinstance(line, bytes) else line.encode() for line in lines]
    packets[:1] = [first + b"\0" + capabilities.encode() for first in packets[:1]]
    listed = b"".join(b"%04x%b\n" % (len(packet) + 5, packet) for packet in packets)
    return b"001e# service=git-upload-pack\n0000" + listed + b"0000"


def test_annotated_tags_are_peeled_and_other_refs_are_ignored() -> None:
    lines = (
        f"{A} HEAD",
        f"{A} refs/heads/main",
        f"{A} refs/pull/1/head",
        f"{B} refs/tags/v1",
        f"{A} refs/tags/v1^{{}}",
    )
    assert read_advertisement(an_answer(*lines)) == Advertisement(
        commits={"refs/heads/main": A, "refs/tags/v1": A}, default_branch="main"
    )


def test_an_empty_repository_has_no_default_branch() -> None:
    nothing = Advertisement(commits={}, default_branch="")
    assert read_advertisement(an_answer()) == read_advertisement(an_answer(f"{'0' * 40} capabilities^{{}}")) == nothing


def test_invalid_ref_names_are_ignored() -> None:
    names = (b"a:b", b"a*", b"a b", b"a\nb", b"\xff", b"a~1")
    assert read_advertisement(an_answer(*(b"%b refs/heads/%b" % (A.encode(), name) for name in names))).commits == {}


def test_html_page_is_rejected_with_a_hint() -> None:
    with pytest.raises(PistageError, match="not a complete list") as refused:
        read_advertisement(b"<!DOCTYPE html>")
    assert "git clone" in refused.value.hint


def test_random_list_round_trips_and_truncation_is_rejected() -> None:
    chance = random.Random(27)
    for _ in range(200):
        names = ("".join(chance.choices("ab/-_.é漢$'{", k=chance.randint(1, 12))) for _ in range(chance.randint(1, 8)))
        commits = {f"refs/{chance.choice(('heads', 'tags'))}/{name}": chance.randbytes(20).hex() for name in names}
        answer = an_answer(*(f"{commit} {ref}" for ref, commit in commits.items()))
        assert read_advertisement(answer).commits == commits
        with pytest.raises(PistageError):
            read_advertisement(answer[: chance.randrange(len(answer))])


def test_corrupt_list_is_parsed_or_cleanly_rejected() -> None:
    chance, refusals = random.Random(28), set()
    for _ in range(2_000):
        answer = bytearray(an_answer(f"{A} HEAD", f"{A} refs/heads/main", f"{B} refs/tags/v1"))
        for _ in range(chance.randint(1, 4)):
            answer[chance.randrange(len(answer))] = chance.choice(b"0123f\0\n \xff")
        try:
            assert all(len(commit) == 40 for commit in read_advertisement(bytes(answer)).commits.values())
        except PistageError as refusal:
            refusals.add(refusal.code)
    assert refusals == {Code.INVALID}
