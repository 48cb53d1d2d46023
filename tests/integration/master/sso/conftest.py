"""Fixtures for the single sign-on tests: a fake OIDC provider, a master that trusts it, and an HTTP client that acts as
a browser.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.master.sso import documents
from pistage.master.sso import provider as requests
from tests.support.master.api.browsers import a_browser
from tests.support.master.fakes import Api
from tests.support.master.sso.fake_provider import FakeProvider, a_provider
from tests.support.master.sso.logins import a_master_for


@pytest.fixture
async def provider(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeProvider]:
    """Start a fake OIDC provider. The master reads its configuration again at each login, without a delay."""
    monkeypatch.setattr(requests, "_ALIVE_S", 0.0)
    monkeypatch.setattr(documents, "_PAUSE_S", 0.0)
    async with a_provider(tmp_path) as provider:
        yield provider


@pytest.fixture
async def api(provider: FakeProvider, tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master_for(provider, tmp_path) as api:
        yield api


@pytest.fixture
async def browser(api: Api) -> AsyncIterator[Api]:
    async with a_browser(api.url) as browser:
        yield browser
