"""Serves the web console's static files, and its HTML page at every console URL."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
import importlib.resources
import re
from collections.abc import Callable
from functools import cache
from html import escape
from importlib.resources.abc import Traversable
from pathlib import PurePosixPath
from typing import Final

from aiohttp import web

from pistage.master.web.csrf import path_prefix_of, wants_html
from pistage.master.web.http import Handler
from pistage.value import Frozen

#: The Content Security Policy. It limits what pages may load, and prevents XSS by blocking every way to turn a string
#: into markup or script.
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
#: All of these paths return the same HTML document, which renders the page that matches its URL.
PAGES: Final = (
    "/",
    "/login",
    "/password",
    "/accounts",
    "/device",
    "/pipelines",
    "/pipelines/{name}",
    "/runs",
    "/runs/{id}",
    "/runs/{id}/log",
    "/repositories",
    "/repositories/{name}",
    "/environments",
    "/environments/{name}",
    "/start",
    "/approvals",
    "/schedules",
    "/schedules/{name}",
    "/actions",
    "/actions/{name}",
    "/triggers",
    "/triggers/{name}",
    "/queues",
    "/secrets",
    "/agents",
    "/agents/{id}",
    "/masters",
    "/audit",
    "/members",
    "/users",
    "/projects",
    "/tokens",
    "/search",
)
FILES: Final = "/console/{file:.+}"

_VERSION_CHARS: Final = 16
# Matches any version in a file's URL, including those from before an upgrade.
_VERSION: Final = re.compile(rf"[0-9a-f]{{{_VERSION_CHARS}}}")
#: Modules that a page imports lazily, possibly after an upgrade.
_PAGE_MODULES: Final = "pages/"
#: Maps console pages to the API request for the list that they show. Browsers preload that list and the session while
#: the page's modules are still loading.
_LISTS: Final = {"/": "statistics?limit=50&by_activity=1", "/runs": "runs?limit=50"}
#: In this template and in `_PLAIN_PAGE`, `top` is the path to the master's root; see `path_prefix_of`.
_PRELOAD: Final = "<{top}/api/v1/{path}>; rel=preload; as=fetch; crossorigin"
_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_PLAIN_PAGE: Final = """\
<!doctype html>
<html lang="en">
  <head>
    <meta charset="utf-8">
    <meta name="viewport" content="width=device-width, initial-scale=1">
    <meta name="color-scheme" content="light dark">
    <title>{title} · Pistage</title>
    <link rel="icon" href="{top}/console/icon.svg" type="image/svg+xml">
    <link rel="stylesheet" href="{top}/console/style.css">
  </head>
  <body>
    <main>
      <div class="login sheet">
        <h1>{title}</h1>
        {content}
      </div>
    </main>
  </body>
</html>
"""


class _File(Frozen, kw_only=False):
    content: bytes
    compressed: bytes
    content_type: str
    etag: str


class _Console(Frozen, kw_only=False):
    """The console's static files, by name. Their URLs include `version`, so browsers can cache them indefinitely."""

    version: str
    files: dict[str, _File]


def console_routes(is_outsider: Callable[[web.Request], bool] = lambda _: False) -> list[tuple[str, str, Handler]]:
    """Return the routes that serve the web console's pages and static files.

    These routes need no login, because all data comes from the authenticated API.

    Some pages are sent with a Link header that makes the browser preload their API data. The header is omitted if
    `is_outsider(request)` is true, meaning that the caller has no access to the default project. The API would reject
    that caller's preload.
    """

    async def send_page(request: web.Request) -> web.Response:
        response = await _send_page(request)
        if request.path_qs in _LISTS and not is_outsider(request):
            top = path_prefix_of(request)
            reads = (_LISTS[request.path_qs], "session")
            response.headers["Link"] = ", ".join(_PRELOAD.format(top=top, path=path) for path in reads)
        return response

    return [("GET", FILES, _send_file), *(("GET", path, send_page) for path in PAGES)]


def plain_page(
    request: web.Request, title: str, content: str, *, status: int = 200, has_form: bool = False
) -> web.Response:
    """Build a page in the console's style, without scripts. The caller escapes `title` and `content`.

    With `has_form`, the policy lets the page send a form to any site. Naming only the form's target would not do: that
    site may redirect to another one for a login, and browsers apply the policy to the redirect too.
    """
    page = _PLAIN_PAGE.format(top=escape(path_prefix_of(request)), title=title, content=content)
    policy = POLICY.replace("form-action 'none'; ", "") if has_form else POLICY
    # The URL may contain an authorization code, which must not leak through referrers or caches.
    referrer = "strict-origin" if has_form else "no-referrer"
    headers = {"Content-Security-Policy": policy, "Referrer-Policy": referrer, "Cache-Control": "no-store"}
    return web.Response(text=page, status=status, content_type="text/html", headers=headers)


async def _send_page(request: web.Request) -> web.Response:
    console = await _loaded()
    top = path_prefix_of(request)
    page = console.files["index.html"].content.replace(b'"/console/', b'"%b/console/' % top.encode())
    return _answer(request, _file("index.html", page), is_immutable=False)


@web.middleware
async def serve_not_found_page(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Serve the console's not-found page when a browser requests an unknown path. Other clients get a JSON error."""
    is_unknown = request.match_info.http_exception is not None and request.method in {"GET", "HEAD"}
    is_person = wants_html(request) and not request.path.startswith("/api/")
    if not (is_unknown and is_person):
        return await handler(request)
    response = await _send_page(request)
    response.set_status(404)
    return response


async def _send_file(request: web.Request) -> web.Response:
    """Serve a static file at /console/NAME or /console/VERSION/NAME. Only the current version is cached for good."""
    console = await _loaded()
    name = request.match_info["file"]
    version, _, rest = name.partition("/")
    file = console.files.get(name)
    if file is None and _VERSION.fullmatch(version):
        file = console.files.get(rest)
    # A browser tab that was opened before an upgrade must not mix its old modules with new ones. When it imports
    # another page's module under the old version, it gets a 404, which makes it reload.
    is_from_outdated_tab = rest.startswith(_PAGE_MODULES) and version != console.version
    if file is None or is_from_outdated_tab:
        raise web.HTTPNotFound
    return _answer(request, file, is_immutable=version == console.version)


async def _loaded() -> _Console:
    """Return the console's files. The first call reads and compresses them in a thread."""
    is_cached = _console.cache_info().currsize > 0
    return _console() if is_cached else await asyncio.to_thread(_console)


def _answer(request: web.Request, file: _File, *, is_immutable: bool) -> web.Response:
    headers = {
        "ETag": file.etag,
        "Cache-Control": "max-age=31536000, immutable" if is_immutable else "no-cache",
        "Content-Security-Policy": POLICY,
        "Referrer-Policy": "no-referrer",
        "Vary": "Accept-Encoding",
        "X-Content-Type-Options": "nosniff",
    }
    if file.etag in request.headers.get("If-None-Match", ""):
        return web.Response(status=304, headers=headers)
    is_compressed = "gzip" in request.headers.get("Accept-Encoding", "")
    if is_compressed:
        headers["Content-Encoding"] = "gzip"
    return web.Response(
        body=file.compressed if is_compressed else file.content,
        content_type=file.content_type,
        charset="utf-8",
        headers=headers,
    )


@cache
def _console() -> _Console:
    """Read all files, derive the version from their names and contents, and put it into the URLs in index.html."""
    contents: dict[str, bytes] = {}
    _collect(importlib.resources.files("pistage") / "console", "", contents)
    names_and_contents = b"".join(b"%s\0%s\0" % (name.encode(), contents[name]) for name in sorted(contents))
    version = hashlib.sha256(names_and_contents).hexdigest()[:_VERSION_CHARS]
    contents["index.html"] = contents["index.html"].replace(b'"/console/', b'"/console/%b/' % version.encode())
    return _Console(version=version, files={name: _file(name, content) for name, content in contents.items()})


def _file(name: str, content: bytes) -> _File:
    return _File(
        content=content,
        compressed=gzip.compress(content, mtime=0),
        content_type=_TYPES[PurePosixPath(name).suffix],
        etag=f'"{hashlib.sha256(content).hexdigest()[:32]}"',
    )


def _collect(folder: Traversable, prefix: str, contents: dict[str, bytes]) -> None:
    for entry in folder.iterdir():
        if entry.is_dir():
            _collect(entry, f"{prefix}{entry.name}/", contents)
        elif PurePosixPath(entry.name).suffix in _TYPES:
            contents[prefix + entry.name] = entry.read_bytes()
