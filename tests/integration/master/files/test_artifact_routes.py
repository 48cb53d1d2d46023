"""The artifacts API of a real master: listing, downloading, viewing and removing the artifacts of a run."""

import io
import tarfile
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from yarl import URL

from tests.support.master.fakes import Api, a_master
from tests.support.master.files.bundles import a_run_with, store_bundle

FILES = {
    "index.html": b"<a href='pages/one.html'>one</a>",
    "pages": None,
    "pages/one.html": b"one" * 1000,
    "pages/empty": b"",
    "latest": "pages/one.html",
    "a name/with # and ?\udcff": b"odd",
}


async def get(api: Api, path: str, **headers: str) -> tuple[int, bytes, Any]:
    given = {name.replace("_", "-"): value for name, value in headers.items()}
    async with api.session.get(api.url + path, headers=given) as answer:
        return answer.status, await answer.read(), answer.headers


async def test_a_run_shows_its_artifacts_and_their_files(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(
            api, {"report": await store_bundle(api, FILES), "b": await store_bundle(api, {"x": b""})}
        )
        base = f"/api/v1/runs/{run}/artifacts"
        _, listed = await api.call("GET", base)
        assert [(one["task"], one["name"], one["files"]) for one in listed["items"]] == [
            ("main", "b", 1),
            ("main", "report", 6),
        ]
        _, first = await api.call("GET", f"{base}?limit=1")
        _, second = await api.call("GET", f"{base}?limit=1&cursor={first['next']}")
        assert first["items"] + second["items"] == listed["items"]
        assert second["next"] is None
        _, shown = await api.call("GET", f"{base}/main/report")
        assert [one["path"] for one in shown["items"]] == list(FILES)
        assert shown["next"] is None
        assert (await api.call("GET", f"{base}/main/other"))[0] == 404
        assert (await api.call("GET", f"{base}/other/report"))[0] == 404


async def test_file_can_be_downloaded_whole_or_by_range(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"report": await store_bundle(api, FILES, block_bytes=700)})
        base = f"/api/v1/runs/{run}/artifacts/main/report"
        status, data, headers = await get(api, f"{base}/pages/one.html")
        assert (status, data) == (200, FILES["pages/one.html"])
        assert headers["Content-Disposition"].startswith('attachment; filename="one.html"')
        etag = headers["ETag"]
        assert (await get(api, f"{base}/pages/one.html", If_None_Match=etag))[0] == 304
        status, data, headers = await get(api, f"{base}/pages/one.html", Range="bytes=1000-2000", If_Range=etag)
        assert (status, data) == (206, (b"one" * 1000)[1000:2001])
        assert headers["Content-Range"] == "bytes 1000-2000/3000"
        assert (await get(api, f"{base}/pages/one.html", Range="bytes=-10"))[1] == (b"one" * 1000)[-10:]
        assert (await get(api, f"{base}/pages/one.html", Range="bytes=10-", If_Range='"x"'))[:2] == (200, b"one" * 1000)
        assert (await get(api, f"{base}/pages/one.html", Range="bytes=3000-"))[0] == 416
        assert (await get(api, f"{base}/a%20name/with%20%23%20and%20%3F%FF"))[:2] == (200, b"odd")
        assert (await get(api, f"{base}/pages/empty"))[:2] == (200, b"")
        assert (await get(api, f"{base}/pages"))[0] == 404


async def test_tar_download_contains_all_files_but_no_outer_links(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"report": await store_bundle(api, FILES, 700, {"python": "/usr/bin/python3"})})
        status, data, headers = await get(api, f"/api/v1/runs/{run}/artifacts/main/report?as=tar")
        assert (status, headers["Content-Type"]) == (200, "application/x-tar")
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            found: dict[str, Any] = {}
            for one in archive.getmembers():
                content = archive.extractfile(one) if one.isreg() else None
                found[one.name] = content.read() if content else one.linkname or None
        assert found == FILES


async def test_html_report_is_served_in_a_sandbox(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"report": await store_bundle(api, FILES)})
        base = f"/api/v1/runs/{run}/artifacts/main/report"
        async with api.session.get(f"{api.url}{base}?view=1") as page:
            assert await page.read() == FILES["index.html"]
            assert page.headers["Content-Type"] == "text/html"
            assert page.headers["Content-Security-Policy"].startswith("sandbox")
            assert "allow-same-origin" not in page.headers["Content-Security-Policy"]
            link = page.url
        # A sandboxed page has no origin and sends no credentials, but its relative links must still work.
        async with api.session.get(link.parent / "pages/one.html", headers={"Authorization": ""}) as other:
            assert await other.read() == FILES["pages/one.html"]
        ticket = link.path.split("/")[2]
        for bad in ("x", ticket[:-2] + "AA", ticket[:10]):
            assert (await get(api, f"/files/{bad}/index.html"))[0] == 403


async def test_a_removed_artifact_is_gone(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"report": await store_bundle(api, FILES)})
        path = f"/api/v1/runs/{run}/artifacts/main/report"
        assert (await api.call("DELETE", path))[0] == 204
        assert (await api.call("GET", path))[0] == 404
        _, events = await api.call("GET", f"/api/v1/runs/{run}/events")
        assert events["items"][-1]["kind"] == "artifact_removed"


@pytest.mark.parametrize("cursor", ["x", "1", "0.-1", "9.9.9"])
async def test_invalid_cursor_returns_400(tmp_path: Path, cursor: str) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"report": await store_bundle(api, {"x": b"1"})})
        assert (await api.call("GET", f"/api/v1/runs/{run}/artifacts/main/report?cursor={cursor}"))[0] == 400


async def test_files_with_special_characters_can_be_downloaded(tmp_path: Path) -> None:
    names = ["a\nb", "ends\n", "\r", "{x}", "a%2Fb", "tab\t", "a;b=c", "a+b"]
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"{d}": await store_bundle(api, {name: name.encode() for name in names})})
        for name in names:
            for query in ("", "?view=1"):
                url = URL(f"{api.url}/api/v1/runs/{run}/artifacts/main/%7Bd%7D/{quote(name)}{query}", encoded=True)
                async with api.session.get(url) as answer:
                    assert await answer.read() == name.encode()


@pytest.mark.parametrize("removed", ["", "/artifacts/main/report"])
async def test_report_url_stops_working_when_its_artifact_is_removed(tmp_path: Path, removed: str) -> None:
    async with a_master(tmp_path) as api:
        run = await a_run_with(api, {"report": await store_bundle(api, FILES)})
        async with api.session.get(f"{api.url}/api/v1/runs/{run}/artifacts/main/report?view=1") as page:
            assert page.status == 200
        assert (await api.call("DELETE", f"/api/v1/runs/{run}{removed}"))[0] == 204
        assert (await get(api, page.url.path))[0] == 404
