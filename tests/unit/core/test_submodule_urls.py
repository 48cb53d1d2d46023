"""Tests of resolving submodule addresses to HTTP(S) URLs without credentials."""

import random
from urllib.parse import urlsplit

import pytest

from pistage.core.repositories.submodule_urls import is_same_repository, is_same_server, submodule_url

PARENT = "https://git.example.org:3000/shop/prices.git"
SERVER = "https://git.example.org:3000"


@pytest.mark.parametrize(
    ("written", "url"),
    [
        ("../lib.git", f"{SERVER}/shop/lib.git"),
        ("../../../../other/lib", f"{SERVER}/other/lib"),
        ("../größe.git", f"{SERVER}/shop/gr%C3%B6%C3%9Fe.git"),
        ("git+ssh://git@git.example.org/shop/lib.git", f"{SERVER}/shop/lib.git"),
        ("./lib", f"{PARENT}/lib"),
        ("git@Git.example.org:shop/lib.git", f"{SERVER}/shop/lib.git"),
        ("ssh://git@git.example.org:22/shop/lib.git", f"{SERVER}/shop/lib.git"),
        ("https://ada:word@Example.org:443/lib/", "https://example.org/lib"),
        ("git@example.org:shop/lib.git", None),
        ("https://example.org\\@git.example.org/a?b", None),
        ("../a\nb", None),
        ("ext::true", None),
        ("lib", None),
    ],
)
def test_an_address_is_resolved(written: str, url: str | None) -> None:
    assert submodule_url(written, PARENT) == url


def test_same_repository_requires_the_same_server_and_path() -> None:
    assert is_same_repository(PARENT, f"{SERVER}/shop/prices/")
    others = (
        f"{SERVER}/shop/prices2",
        f"{PARENT}/../lib",
        PARENT.replace("https", "http"),
        PARENT.replace("3000", "3"),
    )
    assert not any(is_same_repository(PARENT, other) for other in others)


def test_random_address_resolves_to_an_unambiguous_server() -> None:
    chance = random.Random(1)
    pieces = [*"/:@.?#\\ \n%-", "..", "../", "https://", "ssh://", "git.example.org", "evil.org", ":3000", "a", "é"]
    for _ in range(20_000):
        url = submodule_url("".join(chance.choices(pieces, k=chance.randint(1, 8))), PARENT)
        if url is not None:
            parts = urlsplit(url)
            assert (parts.scheme, parts.username, parts.query, parts.fragment) == ("https", None, "", ""), url
            assert is_same_server(url, PARENT) == (parts.netloc == "git.example.org:3000"), url
            assert submodule_url(url, PARENT) == url


def test_ssh_address_resolves_under_the_provider_base_url() -> None:
    written, forge = "git@git.example.org:shop/lib.git", f"{SERVER}/code"
    assert submodule_url(written, f"{forge}/shop/prices.git", forge) == f"{forge}/shop/lib.git"
    assert submodule_url(written, PARENT, "https://other.example.org/code") == f"{SERVER}/shop/lib.git"


def test_path_case_is_ignored_only_on_request() -> None:
    other = f"{SERVER}/Shop/Prices.GIT"
    assert (is_same_repository(PARENT, other), is_same_repository(PARENT, other, ignores_case=True)) == (False, True)
