"""Finding a cluster's repository from the addresses of a working tree's remotes."""

from typing import Any

import pytest

from pistage.cli.local.remotes import find_repository, remote_of
from pistage.errors import PistageError


def a_repository(name: str, home: str = "https://git.example.org", path: str = "shop/prices") -> Any:
    return {"name": name, "url": f"{home}/{path}.git", "page_url": f"{home}/{path}", "forge": "git", "path": path}


PRICES = a_repository("prices")


@pytest.mark.parametrize(
    ("home", "address"),
    [
        ("https://git.example.org", "https://git.example.org/shop/prices"),
        ("https://git.example.org", "https://ada:secret@GIT.example.org:443/Shop/Prices.git/"),
        ("https://git.example.org", "http://git.example.org/shop/prices.git"),
        ("https://git.example.org", "git@git.example.org:shop/prices.git"),
        ("https://git.example.org", "git.example.org:/shop/prices"),
        ("https://git.example.org", "ssh://git@git.example.org:2222/shop/prices.git"),
        ("https://git.example.org", "git://git.example.org/shop/prices"),
        ("http://[::1]:3000", "ssh://git@[::1]/shop/prices"),
        ("https://example.org:3000/git", "https://example.org:3000/git/shop/prices"),
        ("https://example.org:3000/git", "git@example.org:shop/prices.git"),
    ],
)
def test_each_spelling_of_an_address_matches(home: str, address: str) -> None:
    assert remote_of({"fork": ["git@elsewhere:a/b"], "team": [address]}, a_repository("prices", home)) == "team"


@pytest.mark.parametrize(
    "address",
    [
        "https://github.com/shop/prices",
        "https://git.example.org:8443/shop/prices",
        "https://git.example.org/ada/prices",
        "https://git.example.org/shop/prices-old",
        "https://git.example.org.evil.test/shop/prices",
        "git@alias:ada/prices.git",
        "C:/shop/prices",
        "../prices.git",
        "/srv/git.example.org/shop/prices",
        "C:\\shop\\prices",
    ],
)
def test_another_address_does_not_match_by_its_name(address: str) -> None:
    assert remote_of({"origin": [address]}, PRICES) == ""


@pytest.mark.parametrize("address", ["git@alias:shop/prices.git", "alias:shop/prices", "ssh://alias:22/shop/prices"])
def test_ssh_alias_finds_no_repository_but_is_the_remote_of_a_named_one(address: str) -> None:
    with pytest.raises(PistageError, match="--repo"):
        find_repository({"origin": [address]}, [PRICES])
    assert remote_of({"origin": ["git@alias:ada/prices"], "team": [address]}, PRICES) == "team"
    assert remote_of({"origin": [address], "team": [PRICES["url"]]}, PRICES) == "team"


def test_only_a_git_provider_ignores_the_case_of_paths() -> None:
    plain: Any = {"name": "prices", "url": "https://git.example.org/shop/prices", "page_url": "", "forge": ""}
    assert remote_of({"a": ["git@git.example.org:Shop/prices"], "b": ["git@git.example.org:shop/prices"]}, plain) == "b"


def test_none_or_several_matches_name_the_option_and_no_password() -> None:
    fork = a_repository("fork", path="ada/prices")
    both = {"origin": [fork["url"]], "upstream": [PRICES["url"]]}
    assert find_repository(both, [PRICES, a_repository("site", path="shop/site")]) is PRICES
    for remotes, repositories, expected in (
        (both, [fork, PRICES], "match several repositories (name one with --repo: fork, prices)"),
        ({"origin": ["https://ada:hunter2@github.com/a/b"]}, [PRICES], "origin https://github.com/a/b (name the"),
        ({}, [PRICES], "has no remote"),
        (both, [], "pistage repo add"),
    ):
        with pytest.raises(PistageError, match="--repo") as raised:
            find_repository(remotes, repositories)
        assert expected in str(raised.value)
