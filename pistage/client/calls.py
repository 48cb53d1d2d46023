"""The base class of the API client, with its request helpers, URL quoting and pagination."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, cast
from urllib.parse import quote

from pistage.client import transport
from pistage.client.transport import Request, Transport
from pistage.core.values.json_writer import dumps
from pistage.core.wording import is_unknown_key, unknown_route
from pistage.errors import Code, PistageError

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.client.network import HttpNetwork

API = "/api/v1"
_PAGE = 500


class Calls:
    """Base class of the API client: an async context manager that sends requests to a cluster's masters.

    `servers` has the masters' URLs, and one reachable master is enough. A request that fails raises PistageError:
    either the master's error, or `unavailable` if retrying did not help. Requests are retried for `first_patience_s`
    seconds until a master has responded once, and for `patience_s` seconds after that.

    The client needs an event loop unless `network` is a blocking HTTP implementation. The callback `tell` receives a
    message for the user when a master disconnects during a stream. By default that message is logged.

    Requests apply to `project`. If `project` is None, they apply to the token's project, or else to the project
    `default`.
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
        """Return the URL of the master that is tried first."""
        return self._transport.server

    @property
    def network(self) -> HttpNetwork:
        """Return the HTTP implementation that this client uses."""
        return self._transport.network

    async def pause(self, seconds: float) -> None:
        """Sleep for `seconds`: on the event loop for an asyncio client, or by blocking the thread otherwise."""
        await self.network.sleep(seconds)

    async def __aenter__(self) -> Self:
        await self._transport.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._transport.__aexit__(kind, error, trace)

    async def _page(self, path: str, given: Mapping[str, object]) -> Page:
        """Fetch one page of a list. `given` has the query parameters, and those that are None are omitted."""
        parameters = {key: str(value) for key, value in given.items() if value is not None}
        return cast("Page", await self._get(path, parameters))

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
        """Delete an object that other resources may refer to, such as an action that a schedule runs.

        `path` is the object's API path. Return the resources that referred to the object. Unless `is_forced` is true,
        the deletion is rejected if any such resource exists.
        """
        parameters = {} if is_forced else {"unused": "1"}
        answer = await self._transport.fetch_json(Request(method="DELETE", path=API + path, parameters=parameters))
        return list((answer or {}).get("used_by", []))


@contextmanager
def needs_masters(release: str, feature: str, *keys: str) -> Iterator[None]:
    """Raise PistageError `usage` if a master does not know a request's route, or one of the `keys` in its body."""
    try:
        yield
    except PistageError as error:
        if unknown_route(error) or any(is_unknown_key(error, key) for key in keys):
            hint = f"upgrade the masters to {release}; `pistage cluster status` shows their versions"
            raise PistageError(Code.USAGE, f"this cluster is too old for {feature}", hint=hint) from None
        raise


def quoted(text: str) -> str:
    """Percent-encode a name as one URL path segment. Names may contain spaces, commas, slashes and `#`."""
    return quote(text, safe="", errors="surrogateescape")  # a command-line argument may not be valid UTF-8


def new_idempotency_key() -> str:
    """Return a random idempotency key. The id generator in `wire` is not used because it is slow to import."""
    return os.urandom(16).hex()


async def all_items(fetch: Callable[..., Awaitable[Page]]) -> list[Any]:
    """Fetch all pages of a list and return their items. `fetch` is a client method that takes `limit` and `cursor`."""
    page = await fetch(limit=_PAGE, cursor=None)
    items = list(page["items"])
    while (cursor := page["next"]) is not None:
        page = await fetch(limit=_PAGE, cursor=cursor)
        items += page["items"]
    return items
