"""The checks of a Git provider's tokens."""

from tests.support.forges.organizations import GitLabGroups
from tests.support.forges.servers import a_forge, a_master_of
from tests.support.forges.site import READER, TOKEN


async def test_tokens_with_wrong_scopes_get_a_warning(tmp_path) -> None:
    async with a_forge(GitLabGroups, tmp_path / "forge") as forge, a_master_of(forge, tmp_path) as api:

        async def put(**body):
            return (await api.call("PUT", "/api/v1/forges/git", json=forge.body | body))[1]

        assert (await put(clone_token=READER))["warnings"] == []
        assert (await put(clone_token=TOKEN))["warnings"][0].startswith("the clone token can write")
        assert (await put(clone_token="mistyped"))["warnings"][0].startswith("the clone token was rejected")
        forge.may_write = False
        assert (await put())["warnings"][0].startswith("the token cannot write")
        assert "on Gitea" in (await put(token="", username="bot", password="a password"))["detail"]
