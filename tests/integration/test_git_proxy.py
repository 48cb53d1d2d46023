"""Git on masters and agents uses the same proxy as their other requests, and never shows its password."""

from pathlib import Path

import pytest

from pistage.git.program import GitError, run_git
from tests.support.master.fake_receiver import a_receiver


@pytest.fixture(autouse=True)
def no_other_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


async def test_git_uses_the_uppercase_variable_except_for_localhost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_receiver(statuses=[404]) as proxy, a_receiver(statuses=[404]) as server:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        for url in (server.url, server.url.replace("127.0.0.1", "127.0.0.2")):
            with pytest.raises(GitError, match="not found"):
                await run_git(tmp_path, "ls-remote", url)
    assert (len(proxy.got), len(server.got)) == (1, 1)


async def test_error_does_not_show_the_password_of_the_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://ann:s3cret/word@127.0.0.1:1")  # the slash makes the URL invalid
    with pytest.raises(GitError) as failure:
        await run_git(tmp_path, "ls-remote", "http://127.0.0.2:1/x")
    assert "s3cret" not in str(failure.value)


async def test_empty_login_does_not_garble_the_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://:@127.0.0.1:1")  # makes Git use Kerberos
    with pytest.raises(GitError, match=r"unable to access 'http://127\.0\.0\.2:1/x"):
        await run_git(tmp_path, "ls-remote", "http://127.0.0.2:1/x")
