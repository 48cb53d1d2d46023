"""The HTML error page that explains to a user why an SSO login failed."""

from __future__ import annotations

import re
from html import escape
from typing import Final

from aiohttp import web

from pistage.errors import PistageError
from pistage.master.web import csrf
from pistage.master.web.console import POLICY
from pistage.master.web.http import Handler

_PAGE: Final = """\
<!doctype html>
<html lang="en">
  <head>
    <meta charset="utf-8">
    <meta name="viewport" content="width=device-width, initial-scale=1">
    <meta name="color-scheme" content="light dark">
    <title>Not logged in · Pistage</title>
    <link rel="icon" href="{top}/console/icon.svg" type="image/svg+xml">
    <link rel="stylesheet" href="{top}/console/style.css">
  </head>
  <body>
    <main>
      <div class="login sheet">
        <h1>Not logged in</h1>
        <div class="notice is-error"><div><p>{message}</p><p class="hint">{hint}</p></div></div>
        <a href="{top}/login">Back to the login</a>
      </div>
    </main>
  </body>
</html>
"""
#: A callback URL contains an authorization code, which must not leak through referrers or caches.
_HEADERS: Final = {"Content-Security-Policy": POLICY, "Referrer-Policy": "no-referrer", "Cache-Control": "no-store"}


@web.middleware
async def sso_error_page_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Render SSO errors as an HTML page for browsers, since no console script is running to display them."""
    try:
        return await handler(request)
    except PistageError as error:
        if not (request.path.startswith("/api/v1/sso/") and csrf.wants_html(request)):
            raise
        top = escape(csrf.path_prefix_of(request))
        page = _PAGE.format(top=top, message=_with_code(error.message), hint=_with_code(error.hint or ""))
        return web.Response(text=page, status=error.http_status, content_type="text/html", headers=_HEADERS)


def _with_code(text: str) -> str:
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))
