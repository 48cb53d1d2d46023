"""Downloading the installer of `tools` from a channel on loopback."""

from hashlib import sha256
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.tools import micromamba
from pistage.agent.tools.micromamba import MicromambaBuild, fetch_micromamba
from tests.support.agent.conda_channel import tar_bz2

PACKAGE = tar_bz2({"bin/micromamba": b"program"})
BUILD = MicromambaBuild("linux-64", sha256(PACKAGE).hexdigest(), sha256(b"program").hexdigest())


@pytest.mark.parametrize("has_proxy", [False, True])
async def test_only_the_pinned_program_is_accepted_and_it_is_downloaded_once(tmp_path: Path, has_proxy: bool) -> None:
    answers = [{"status": 404}, {"body": tar_bz2({"bin/micromamba": b"other"})}, {"body": PACKAGE}]

    async def answer(request: web.BaseRequest) -> web.Response:
        assert request.path == "/mirror/linux-64/micromamba-2.9.0-0.tar.bz2"
        assert request.headers["Authorization"] == "Basic YTpi"
        return web.Response(**answers.pop(0))

    (tmp_path / "micromamba-linux-64").write_bytes(b"prog")
    async with RawTestServer(answer) as server:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("http_proxy", f"http://127.0.0.1:{server.port}" * has_proxy)
            channel = f"http://a:b@{'mirror.invalid' if has_proxy else f'127.0.0.1:{server.port}'}/mirror"
            for problem in ("HTTP status 404", "wrong checksum"):
                with pytest.raises(ExecutionError, match=problem):
                    await fetch_micromamba(BUILD, tmp_path, channel, b"")
            assert [await fetch_micromamba(BUILD, tmp_path, channel, b"") for _ in range(2)] == [b"program"] * 2


async def test_without_a_mirror_the_program_comes_from_its_release(tmp_path: Path, monkeypatch) -> None:
    bodies = [b"other", b"program"]

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/2.9.0-0/micromamba-linux-64":
            raise web.HTTPFound("/asset")
        assert request.path == "/asset"
        return web.Response(body=bodies.pop(0))

    async with RawTestServer(answer) as server:
        monkeypatch.setattr(micromamba, "_RELEASES_URL", f"http://127.0.0.1:{server.port}")
        with pytest.raises(ExecutionError, match="wrong checksum"):
            await fetch_micromamba(BUILD, tmp_path, "conda-forge", b"")
        assert [await fetch_micromamba(BUILD, tmp_path, "conda-forge", b"") for _ in range(2)] == [b"program"] * 2
