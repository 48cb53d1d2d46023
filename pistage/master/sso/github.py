"""Login with GitHub, which has no OpenID Connect for users. Its OAuth flow and REST API give the same facts."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Annotated, Any, Final

from msgspec import Meta
from yarl import URL

from pistage.config.services import SingleSignOn
from pistage.errors import Code, PistageError
from pistage.master.sso.claims import ProviderUser
from pistage.master.sso.flows import SsoFlow
from pistage.master.sso.provider import IdentityProvider, StoredClient, refused_code
from pistage.validation import Model
from pistage.value import Hidden, replace

_PAGE_ITEMS: Final = 100
_PAGES_MAX: Final = 20
_GROUPS_S: Final = 30.0  # forwarding a login to the leader times out after a minute


class _Token(Model):
    """The response of GitHub's token endpoint. A rejected code also has the status 200, and sets `error`."""

    access_token: Hidden[Annotated[str, Meta(pattern=r"^[ -~]*$")]] = ""
    error: str = ""
    error_description: str = ""


class _Account(Model):
    id: int
    login: str


class _Membership(Model):
    state: str
    role: str
    organization: _Account


class _Team(Model):
    slug: str
    organization: _Account


class GitHubLogin(IdentityProvider):
    """An OAuth client of GitHub. A user's subject is the account's ID, and the access token is not kept."""

    def __init__(
        self, settings: SingleSignOn, public_url: str, stored: StoredClient | None = None, *, api_url: str
    ) -> None:
        super().__init__(settings, public_url, stored)
        self._oauth_url = settings.issuer.removesuffix("/") + "/login/oauth"
        self._api_url = api_url

    async def login_url(self, flow: SsoFlow, *, is_forced: bool = False) -> str:
        """Return the authorization URL. With `is_forced`, GitHub shows its account picker.

        GitHub has no option to make the user enter credentials again.
        """
        asked = self._authorization_query(flow) | {"scope": "read:org"}
        if is_forced:
            asked["prompt"] = "select_account"
        return str(URL(f"{self._oauth_url}/authorize").with_query(asked))

    async def logout_url(self, id_token: str) -> str | None:
        return None

    async def fetch_user(self, flow: SsoFlow, answer: Mapping[str, str]) -> ProviderUser:
        """Redeem the code in the callback's query `answer`, and return the user with organizations and teams."""
        form = {
            "client_id": self.settings.client_id,
            "client_secret": self._secret,
            "code": self._code_in(answer, issuer=self._oauth_url),
            "redirect_uri": self._redirect_uri,
            "code_verifier": flow.verifier,
        }
        token = await self._ask(_Token, "tokens", f"{self._oauth_url}/access_token", form=form)
        if token.error or not token.access_token:
            raise refused_code({"error": token.error, "error_description": token.error_description})
        headers = {"Authorization": f"Bearer {token.access_token}"}
        account = await self._ask(_Account, "the user", f"{self._api_url}/user", headers)
        user = ProviderUser(subject=str(account.id), name=account.login, groups=(), logins=(account.login,))
        try:
            async with asyncio.timeout(_GROUPS_S):
                return replace(user, groups=await self._fetch_groups(headers))
        except PistageError as error:
            return replace(user, why_no_groups=error.message)
        except TimeoutError:
            return replace(user, why_no_groups=f"GitHub did not list them within {_GROUPS_S:g} s")

    async def _fetch_groups(self, headers: Mapping[str, str]) -> tuple[str, ...]:
        """Return the user's organizations and teams, such as ("acme", "acme:backend")."""
        memberships = await self._fetch_all(list[_Membership], "organizations", "user/memberships/orgs", headers)
        teams = await self._fetch_all(list[_Team], "teams", "user/teams", headers)
        # Invited people and billing managers have a membership too, but do not count as members.
        joined = [one.organization for one in memberships if one.state == "active" and one.role in {"admin", "member"}]
        return (*(one.login for one in joined), *(f"{one.organization.login}:{one.slug}" for one in teams))

    async def _fetch_all(self, kind: type[list[Any]], what: str, path: str, headers: Mapping[str, str]) -> list[Any]:
        found: list[Any] = []
        for page in range(1, _PAGES_MAX + 1):
            found += await self._ask(kind, what, f"{self._api_url}/{path}?per_page={_PAGE_ITEMS}&page={page}", headers)
            if len(found) < page * _PAGE_ITEMS:  # this page was not full, so it is the last
                return found
        raise PistageError(Code.TOO_LARGE, f"you are in {len(found):,} or more {what}")
