"""Tests of validating the URLs, paths and names of Git providers and repositories."""

import random
from contextlib import suppress
from urllib.parse import quote, urlsplit

import pytest

from pistage.core.repositories.addresses import check_name, checked_path, checked_url
from pistage.core.repositories.settings import ForgeKind
from pistage.errors import PistageError

PIECES = [*"/./:@?#%\\ \n-_aZ9é*", "..", "git", "example.org", "[::1]", ":8443", ":99999"]


def texts(seed: int) -> list[str]:
    rng = random.Random(seed)
    return ["".join(rng.choices(PIECES + ["a", "/b"] * 8, k=rng.randrange(7))) for _ in range(3000)]


@pytest.mark.parametrize("url", ["https://example.org/~ada/a%20b.git", "http://[::1]:3000", "http://git_1:3000/git"])
def test_url_loses_only_its_trailing_slash(url: str) -> None:
    assert checked_url(url + "/") == url


def test_accepted_url_has_a_host_and_no_credentials_or_query() -> None:
    passed = []
    for text in texts(1):
        with suppress(PistageError):
            passed.append(urlsplit(checked_url(f"https://{text}")))
    assert len(passed) > 100
    assert all(one.hostname and one.port != 0 and not (one.username or one.query or one.fragment) for one in passed)


def test_accepted_path_or_name_allows_no_path_traversal() -> None:
    passed = []
    for text in texts(2):
        with suppress(PistageError):
            passed.append(checked_path(text, ForgeKind.GITLAB))
        with suppress(PistageError):
            check_name(text, "a repository", has_slashes=True)
            passed.append(text)
    assert len(passed) > 100
    assert all(quote(one, safe="/+") == one and not {"", ".", ".."} & set(one.split("/")) for one in passed)


def test_only_gitlab_allows_nested_groups() -> None:
    assert checked_path("shop/web/.prices.git", ForgeKind.GITLAB) == "shop/web/.prices"
    with pytest.raises(PistageError, match="OWNER/REPOSITORY"):
        checked_path("shop/web/prices", ForgeKind.GITHUB)
