"""The HTML error page that explains to a user why an SSO login failed."""

from __future__ import annotations

import re
from html import escape
from typing import Final

from aiohttp import web

from pistage.errors import PistageError
from pistage.master.web import csrf
from pistage.master.web.console import plain_page
from pistage.master.web.http import Handler

_CONTENT: Final = """\
<div class="notice is-error"><div><p>{message}</p><p class="hint">{hint}</p></div></div>
<a href="{top}/login">Back to the login</a>"""


@web.middleware
async def sso_error_page_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Render SSO errors as an HTML page for browsers, since no console script is running to display them."""
    try:
        return await handler(request)
    except PistageError as error:
        if not (request.path.startswith("/api/v1/sso/") and csrf.wants_html(request)):
            raise
        top = escape(csrf.path_prefix_of(request))
        content = _CONTENT.format(top=top, message=_with_code(error.message), hint=_with_code(error.hint or ""))
        return plain_page(request, "Not logged in", content, status=error.http_status)


def _with_code(text: str) -> str:
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))
