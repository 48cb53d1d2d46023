"""CSRF and DNS rebinding protection: which browser requests a master rejects, based on their origin and host name."""

import pytest
from aiohttp.test_utils import make_mocked_request

from pistage.errors import PistageError
from pistage.master.web import csrf

OWN = {"Origin": "http://pistage.example:8470"}
OTHER_PORT = {"Origin": "http://pistage.example:3000"}
OTHER_HOST = {"Origin": "https://evil.example"}
HIDDEN = {"Origin": "null"}  # a sandboxed frame, or a file
SOCKET = {"Upgrade": "websocket", "Connection": "Upgrade"}
EVENTS = {"Accept": "text/event-stream"}


def site(where: str) -> dict[str, str]:
    return {"Sec-Fetch-Site": where}


def is_refused(method: str, headers: dict[str, str], *, is_by_cookie: bool) -> bool:
    request = make_mocked_request(method, "/api/v1/runs", headers={"Host": "pistage.example:8470"} | headers)
    try:
        csrf.reject_cross_origin(request, is_by_cookie=is_by_cookie)
    except PistageError as refusal:
        assert (refusal.http_status, bool(refusal.hint)) == (403, True)
        return True
    return False


@pytest.mark.parametrize(
    ("method", "headers", "by_cookie", "without_token"),
    [  # the last two values: rejected with a session cookie, and rejected on a master without a token
        ("POST", OWN, False, False),
        ("POST", site("same-origin"), False, False),
        ("POST", site("same-origin") | OTHER_HOST, False, False),  # a proxy has changed the host
        ("POST", {"Origin": "http://PISTAGE.example:8470"}, False, False),
        ("POST", {"Origin": "https://ci.example", "X-Forwarded-Host": "ci.example"}, False, False),
        ("POST", {}, True, False),  # not a browser
        ("POST", site("none"), True, False),
        ("POST", OTHER_PORT, True, True),
        ("POST", OTHER_HOST, True, True),
        ("POST", HIDDEN, True, True),
        ("POST", {"Origin": "http://["}, True, True),
        ("POST", site("same-site") | OWN, True, True),
        ("POST", site("cross-site"), True, True),
        ("PUT", OTHER_PORT, True, True),
        ("DELETE", OTHER_PORT, True, True),
        ("GET", {}, False, False),
        ("GET", OTHER_HOST, False, False),  # read-only, and the browser hides the response from that page
        ("GET", site("cross-site"), False, False),  # a link to a run
        ("GET", EVENTS, False, False),  # from a page of this master, without TLS
        ("GET", EVENTS | site("same-origin"), False, False),
        ("GET", EVENTS | site("same-site"), True, True),
        ("GET", EVENTS | OTHER_PORT, True, True),
        ("GET", SOCKET | OWN, False, False),
        ("GET", SOCKET, True, False),
        ("GET", SOCKET | OTHER_PORT, True, True),
    ],
)
def test_cross_origin_writes_and_streams_are_rejected(
    method: str, headers: dict[str, str], by_cookie: bool, without_token: bool
) -> None:
    assert is_refused(method, headers, is_by_cookie=True) is by_cookie
    assert is_refused(method, headers, is_by_cookie=False) is without_token


@pytest.mark.parametrize(
    ("host", "is_known"),
    [
        ("127.0.0.1:8470", True),
        ("localhost:8470", True),
        ("LOCALHOST", True),
        ("[::1]:8470", True),
        ("[::1]", True),
        ("127.0.0.2", True),
        ("ci.localhost:8470", True),
        ("localhost.", True),
        ("ci.example:8470", True),
        ("", True),
        ("evil.example:8470", False),
        ("127.0.0.1.evil.example", False),
        ("localhost.evil.example", False),
        ("192.0.2.1:8470", False),
        ("not ci.example", False),
    ],
)
def test_browser_request_for_an_unknown_host_is_rejected(host: str, is_known: bool) -> None:
    for headers in ({"Accept-Language": "en"}, {"User-Agent": "Mozilla/5.0"}, {"Origin": "http://a"}, site("none")):
        request = make_mocked_request("GET", "/api/v1/runs", headers={"Host": host} | headers)
        if is_known:
            csrf.reject_unknown_host(request, {"ci.example"})
        else:
            with pytest.raises(PistageError, match="rejects browser requests for the host"):
                csrf.reject_unknown_host(request, {"ci.example"})
    csrf.reject_unknown_host(make_mocked_request("GET", "/api/v1/runs", headers={"Host": host}), set())  # not a browser
