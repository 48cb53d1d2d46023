"""How a real master serves the static files of the web console: routes, path prefixes, caching and size."""

import gzip
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

import pistage
from pistage.master.web.console import PAGES, POLICY
from tests.support.master.fakes import a_master

CONSOLE = Path(pistage.__file__).parent / "console"


def files_of(compressed_page: bytes) -> set[str]:
    return set(re.findall(r'(?:href|src)="\.(/.+?)"', gzip.decompress(compressed_page).decode()))


@pytest.fixture
async def stranger(tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    """Yield an HTTP client without a token for a new master."""
    async with a_master(tmp_path) as api, aiohttp.ClientSession(api.url, auto_decompress=False) as session:
        yield session


async def test_every_page_url_serves_the_console_without_a_login(stranger: aiohttp.ClientSession) -> None:
    pages = set()
    for path in PAGES:
        async with stranger.get(re.sub(r"{\w+}", "a b", path), headers={"Accept-Encoding": "identity"}) as response:
            pages.add(re.sub(r'"[./]+/console/', "", await response.text()))
            assert (response.status, response.headers["Content-Security-Policy"]) == (200, POLICY)
    assert len(pages) == 1
    for path in ("/api/v1/runs", "/nowhere"):
        async with stranger.get(path) as response:
            assert response.status == 401


@pytest.mark.parametrize(
    ("path", "prefix", "top"),
    [
        ("/", "", "."),
        ("/runs/a%2Fb/log", "", "../.."),
        ("/runs/a", "/x/ci/", "/x/ci"),
        ("/runs/a", "//other.test", ".."),
        ("/runs", '/"><b', "."),
        ("/runs", "/../a", "."),
    ],
)
async def test_asset_urls_work_under_a_path_prefix(
    stranger: aiohttp.ClientSession, path: str, prefix: str, top: str
) -> None:
    async with stranger.get(path, headers={"X-Forwarded-Prefix": prefix, "Accept-Encoding": "identity"}) as response:
        assert set(re.findall(r'="([^"]*)/console/', await response.text())) == {top}
        assert response.headers.get("Link", f"<{top}/").startswith(f"<{top}/")


async def test_unknown_path_returns_html_to_browsers_and_json_to_others(
    stranger: aiohttp.ClientSession,
) -> None:
    person = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
    for path, headers, status, kind in (
        ("/rnus", person, 404, "text/html"),
        ("/runs/a/b/c/", person, 404, "text/html"),
        ("/rnus", {}, 401, "application/problem+json"),
        ("/api/v1/rnus", person, 401, "application/problem+json"),
    ):
        async with stranger.get(path, headers=headers) as response:
            assert (response.status, response.content_type) == (status, kind)
    async with stranger.post("/rnus", headers=person) as response:
        assert response.status == 401


async def test_assets_are_served_compressed_and_cacheable(stranger: aiohttp.ClientSession) -> None:
    async with stranger.get("/", headers={"Accept-Encoding": "identity"}) as response:
        (versioned,) = set(re.findall(r'src="\.(.+/reloads\.js)"', await response.text()))
    script = (CONSOLE / "reloads.js").read_bytes()
    other = re.sub(r"\w{16}", "0" * 16, versioned)  # the URL in a page that was opened before an upgrade
    for path, caching in ((versioned, "immutable"), (other, "no-cache"), ("/console/reloads.js", "no-cache")):
        async with stranger.get(path) as response:
            assert (response.content_type, gzip.decompress(await response.read())) == ("text/javascript", script)
            assert caching in response.headers["Cache-Control"]
    async with stranger.get("/console/reloads.js", headers={"If-None-Match": response.headers["ETag"]}) as response:
        assert (response.status, await response.read()) == (304, b"")
    foreign = other.replace("reloads.js", "pages/run.js")  # an open page must not load page modules of another version
    for path in (
        foreign,
        other.replace("reloads", "others"),
        "/console/none.js",
        "/console/%2e%2e/__init__.py",
        "/console/",
    ):
        async with stranger.get(path) as response:
            assert response.status in {401, 404}


async def test_run_list_page_preloads_its_assets_within_the_size_budget(
    stranger: aiohttp.ClientSession,
) -> None:
    async with stranger.get("/runs") as response:
        assert response.headers["Link"].startswith("<./api/v1/runs?")
        sent = [await response.read()]
    named = files_of(sent[0])
    modules = {CONSOLE / path.split("/", 3)[3] for path in named if path.endswith(".js")}
    assert modules == imported_by(CONSOLE / "main.js") | imported_by(CONSOLE / "pages/runs.js") | {
        CONSOLE / "reloads.js"
    }
    for path in named:
        async with stranger.get(path) as response:
            assert response.status == 200
            sent.append(await response.read())
    assert sum(map(len, sent)) < 45_000


def imported_by(module: Path) -> set[Path]:
    """Return `module` and all modules that it imports statically, including indirect imports."""
    paths = re.findall(r"^import [^']+'(.+?)'", module.read_text(encoding="utf-8"), re.MULTILINE)
    return {module}.union(*(imported_by(Path(os.path.normpath(module.parent / path))) for path in paths))


def test_console_files_use_no_external_urls_or_unsafe_apis() -> None:
    files = [file for file in CONSOLE.rglob("*") if file.is_file()]
    for file in files:
        text = file.read_text(encoding="utf-8")
        assert text.count("\n") <= 450, file
        assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function", text), (
            file
        )
        links = set(re.findall(r"https?://[^\s'\"<>)]+", text))
        assert links <= {"http://www.w3.org/2000/svg"}, file
        if file.suffix == ".js" and file.name != "time.js":
            assert not re.search(r"toLocale\w*String|Intl\.DateTimeFormat|getHours|toISOString", text), file
