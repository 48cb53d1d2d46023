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
from pistage.remedies import RemedyCode

_CONTENT: Final = """\
<div class="notice is-error"><div><p>{message}</p><p class="hint">{hint}</p></div></div>
<p>{links}</p>"""
_BACK: Final = '<a href="{top}/login">Back to the login</a>'
_TO_ACCOUNTS: Final = '<a class="button main" href="{top}/login#/accounts">Log in with your password</a>'
#: The remedies that begin with a password login, which then opens the user's linked accounts.
_AFTER_PASSWORD: Final = (RemedyCode.LINK_OWN_ACCOUNT.of().as_json(), RemedyCode.ALLOW_ACCOUNT_LOGIN.of().as_json())


@web.middleware
async def sso_error_page_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Render SSO errors as an HTML page for browsers, since no console script is running to display them."""
    try:
        return await handler(request)
    except PistageError as error:
        if not (request.path.startswith("/api/v1/sso/") and csrf.wants_html(request)):
            raise
        top = escape(csrf.path_prefix_of(request))
        template = _TO_ACCOUNTS if error.details.get("remedy") in _AFTER_PASSWORD else _BACK
        links = template.format(top=top)
        content = _CONTENT.format(links=links, message=_with_code(error.message), hint=_with_code(error.hint or ""))
        return plain_page(request, "Not logged in", content, status=error.http_status)


def _with_code(text: str) -> str:
    """Escape `text` for HTML, and turn the parts in backticks into <code> elements."""
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(text))
