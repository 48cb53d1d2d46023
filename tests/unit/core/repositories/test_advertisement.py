"""The list of branches and tags that a Git server sends."""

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


def test_an_annotated_tag_stands_for_its_commit_and_other_refs_are_left_out() -> None:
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


def test_names_that_git_would_take_for_something_else_are_left_out() -> None:
    names = (b"a:b", b"a*", b"a b", b"a\nb", b"\xff", b"a~1")
    assert read_advertisement(an_answer(*(b"%b refs/heads/%b" % (A.encode(), name) for name in names))).commits == {}


def test_a_page_for_people_is_refused_with_a_hint() -> None:
    with pytest.raises(PistageError, match="not a complete list") as refused:
        read_advertisement(b"<!DOCTYPE html>")
    assert "git clone" in refused.value.hint


def test_any_list_is_read_back_and_one_that_is_cut_off_deletes_no_branch() -> None:
    chance = random.Random(27)
    for _ in range(200):
        names = ("".join(chance.choices("ab/-_.é漢$'{", k=chance.randint(1, 12))) for _ in range(chance.randint(1, 8)))
        commits = {f"refs/{chance.choice(('heads', 'tags'))}/{name}": chance.randbytes(20).hex() for name in names}
        answer = an_answer(*(f"{commit} {ref}" for ref, commit in commits.items()))
        assert read_advertisement(answer).commits == commits
        with pytest.raises(PistageError):
            read_advertisement(answer[: chance.randrange(len(answer))])


def test_damage_gives_a_list_or_a_refusal() -> None:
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
