"""The base of the client: requests to the routes of the API."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, cast
from urllib.parse import quote

from pistage.client import transport
from pistage.client.transport import Request, Transport
from pistage.core.values.json_writer import dumps

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.client.network import HttpNetwork

API = "/api/v1"
_PAGE = 500


class Calls:
    """A client for the masters at `servers`; one that answers is enough. An async context manager.

    Every method raises PistageError: the master's error, or `unavailable` once patience is over. It needs an event loop
    unless another `network` is given. `tell` is called when a master goes away in the middle of a stream; by default
    that is logged. Requests are in `project`; without one, in that of the token, else in `default`.
    """

    def __init__(
        self,
        servers: Sequence[str],
        token: str | None = None,
        *,
        first_patience_s: float = transport.FIRST_PATIENCE_S,
        patience_s: float = transport.PATIENCE_S,
        network: HttpNetwork | None = None,
        tell: Callable[[str], None] | None = None,
        tls_ca: str = "",
        project: str | None = None,
    ) -> None:
        self._token = token
        self.project = project
        self._transport = Transport(
            servers,
            token,
            first_patience_s=first_patience_s,
            patience_s=patience_s,
            network=network,
            tell=tell,
            tls_ca=tls_ca,
            project=project,
        )

    @property
    def server(self) -> str:
        """The master that is tried first."""
        return self._transport.server

    @property
    def network(self) -> HttpNetwork:
        """The network that this client uses."""
        return self._transport.network

    async def pause(self, seconds: float) -> None:
        """Sleep, with or without an event loop."""
        await self.network.sleep(seconds)

    async def __aenter__(self) -> Self:
        await self._transport.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._transport.__aexit__(kind, error, trace)

    async def _page(self, path: str, given: Mapping[str, object]) -> Page:
        asked = {key: str(value) for key, value in given.items() if value is not None}
        return cast("Page", await self._get(path, asked))

    async def _get(self, path: str, parameters: Mapping[str, str] | None = None) -> Any:
        return await self._transport.fetch_json(
            Request(method="GET", path=API + path, parameters=parameters or {}, headers={"Accept": "application/json"})
        )

    async def _post(
        self,
        path: str,
        body: Mapping[str, Any],
        *,
        headers: Mapping[str, str] | None = None,
        parameters: Mapping[str, str] | None = None,
    ) -> Any:
        return await self._send("POST", path, body, headers=headers, parameters=parameters)

    async def _send(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any],
        *,
        headers: Mapping[str, str] | None = None,
        parameters: Mapping[str, str] | None = None,
    ) -> Any:
        return await self._transport.fetch_json(
            Request(
                method=method,
                path=API + path,
                parameters=parameters or {},
                headers={"Content-Type": "application/json"} | dict(headers or {}),
                body=dumps(body).encode(),
            )
        )

    async def _delete(self, path: str, parameters: Mapping[str, str] | None = None) -> None:
        await self._transport.fetch_text(Request(method="DELETE", path=API + path, parameters=parameters or {}))

    async def _delete_used(self, path: str, *, is_forced: bool) -> list[dict[str, Any]]:
        """Delete something; unless `is_forced`, only if it is unused. Returns what used it."""
        parameters = {} if is_forced else {"unused": "1"}
        answer = await self._transport.fetch_json(Request(method="DELETE", path=API + path, parameters=parameters))
        return list((answer or {}).get("used_by", []))


def quoted(text: str) -> str:
    """Quote user text as one segment of a path: names may contain spaces, commas, slashes and `#`."""
    return quote(text, safe="", errors="surrogateescape")  # an argument need not be UTF-8


def fresh_key() -> str:
    """A unique request key. Made here because importing `wire`, which makes ids, takes longer."""
    return os.urandom(16).hex()


async def all_items(fetch: Callable[..., Awaitable[Page]]) -> list[Any]:
    """Fetch the items of all pages. `fetch` is a method with `limit` and `cursor`."""
    page = await fetch(limit=_PAGE, cursor=None)
    items = list(page["items"])
    while (cursor := page["next"]) is not None:
        page = await fetch(limit=_PAGE, cursor=cursor)
        items += page["items"]
    return items
