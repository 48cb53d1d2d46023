"""End-to-end tests of single sign-on with real Keycloak and real Firefox, behind each load balancer."""

from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest

from tests.support.console.firefox import FirefoxTab, a_firefox
from tests.support.e2e.balancers import BALANCERS, behind
from tests.support.e2e.processes import until
from tests.support.ports import free_port
from tests.support.real_programs import serving
from tests.support.suite.needs import require

pytestmark = [
    pytest.mark.keycloak,
    pytest.mark.firefox,
    pytest.mark.nginx,
    pytest.mark.haproxy,
    pytest.mark.nightly("tests/integration/master/sso/test_logout.py"),
]

SECRET = "the-secret-of-the-client"
GROUPS = {"claim.name": "groups", "full.path": "true", "id.token.claim": "true"}
MAPPER = {"name": "groups", "protocol": "openid-connect", "protocolMapper": "oidc-group-membership-mapper"}
REALM = {
    "realm": "shop",
    "enabled": True,
    "groups": [{"name": "staff"}],
    "clients": [
        {"clientId": "ci", "secret": SECRET, "redirectUris": ["*"], "protocolMappers": [MAPPER | {"config": GROUPS}]}
    ],
    "users": [
        {"username": name, "firstName": name, "lastName": name, "email": f"{name}@example.org", "enabled": True}
        | {"groups": ["/staff"], "credentials": [{"type": "password", "value": f"password of {name}"}]}
        for name in ("ada", "bob")
    ],
}
# The log's text differs from the step's script, which the page shows too.
PIPELINE = "name: Live\nretry: 0\nrun: echo line $((40+1)); until test -e GATE; do sleep 0.1; done; echo line $((40+2))"


@pytest.fixture(scope="module")
def keycloak(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start Keycloak with an in-memory database, and yield its URL. Its host is not the console's site."""
    directory, port = tmp_path_factory.mktemp("keycloak"), free_port()
    words = [require("keycloak"), "start", "--optimized", "--cache=local", "--http-enabled=true"]
    words += ["--http-host=127.0.0.1", f"--http-port={port}", f"--hostname=http://127.0.0.1:{port}"]
    words += ["--db-url=jdbc:h2:mem:keycloak;DB_CLOSE_DELAY=-1;NON_KEYWORDS=VALUE"]
    with serving(words, directory / "log", KC_BOOTSTRAP_ADMIN_USERNAME="admin", KC_BOOTSTRAP_ADMIN_PASSWORD=SECRET):
        yield f"http://127.0.0.1:{port}"


async def add_realm(keycloak: str) -> str:
    """Wait until Keycloak has started, add the realm unless it exists, and return its issuer."""
    form = {"grant_type": "password", "client_id": "admin-cli", "username": "admin", "password": SECRET}
    async with aiohttp.ClientSession(keycloak) as http:

        async def token() -> str | None:
            async with http.post("/realms/master/protocol/openid-connect/token", data=form) as answer:
                return (await answer.json())["access_token"] if answer.ok else None

        headers = {"Authorization": f"Bearer {await until(token, 600)}"}
        async with http.post("/admin/realms", json=REALM, headers=headers) as added:
            assert added.status in {201, 409}, await added.text()
    return f"{keycloak}/realms/shop"


async def log_in(tab: FirefoxTab, name: str) -> None:
    await tab.click("Log in with Keycloak")
    await tab.fill("#username:not([disabled], [readonly])", name)
    await tab.fill("#password", f"password of {name}")
    await tab.click("Sign In")
    await tab.until(f"document.querySelector('[aria-label=\"User menu for {name}\"]')")


@pytest.mark.parametrize("balancer", BALANCERS)
async def test_after_a_logout_another_user_logs_in_with_their_own_password(
    balancer: str, keycloak: str, tmp_path: Path
) -> None:
    issuer = await add_realm(keycloak)
    (tmp_path / "secret").write_text(SECRET)
    sso = {"issuer": issuer, "client_id": "ci", "client_secret_file": str(tmp_path / "secret"), "label": "Keycloak"}
    sso |= {"scopes": ["profile"], "groups": {"/staff": {"default": "viewer"}}}
    async with behind(balancer, tmp_path, sso=sso) as masters, masters.client() as client, a_firefox(tmp_path) as tab:
        await masters.join_agent()
        run = await client.submit_run({"definition": PIPELINE.replace("GATE", str(tmp_path / "gate"))})
        await tab.open(f"{masters.url}/runs/{run['id']}")
        await log_in(tab, "ada")
        await tab.shows("line 41")
        (tmp_path / "gate").touch()
        await tab.shows("line 42")

        await tab.click("Log out")
        await tab.shows("You are logged out")  # Keycloak's page
        await tab.open(
            f"{issuer}/protocol/openid-connect/auth?client_id=ci&response_type=code&scope=openid&prompt=none"
            f"&redirect_uri={masters.url}/livez"
        )
        await tab.until("location.search.includes('error=login_required')")

        await tab.open(f"{masters.url}/runs/{run['id']}")
        await log_in(tab, "bob")
        await tab.shows("line 42")
