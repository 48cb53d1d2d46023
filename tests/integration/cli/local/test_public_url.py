"""Tests that the local cluster of `pistage dev` takes the public URL for webhooks and links from the environment.

The temporary cluster that a single command starts ignores that URL.
"""

from pathlib import Path

import aiohttp
import pytest

from pistage.cli.local import embedded
from pistage.cli.local.home import LocalDataDir


@pytest.mark.parametrize("is_lasting", [True, False])
async def test_only_a_long_running_cluster_uses_the_public_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_lasting: bool
) -> None:
    monkeypatch.setenv("PISTAGE_PUBLIC_URL", "https://ci.example.org")
    async with (
        embedded.cluster(LocalDataDir(tmp_path), choice=None, is_lasting=is_lasting) as cluster,
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {cluster.token}"}) as session,
        session.post(f"{cluster.url}/api/v1/session/links", json={}) as response,
    ):
        link = await response.json()
    assert link["url"].startswith("https://ci.example.org/" if is_lasting else cluster.url)
