"""Which requests of browsers a master refuses, by the page that they come from and the name that they ask."""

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
    [  # whether the request is refused: with a session's cookie, and where nobody needs a token
        ("POST", OWN, False, False),
        ("POST", site("same-origin"), False, False),
        ("POST", site("same-origin") | OTHER_HOST, False, False),  # a proxy has changed the host
        ("POST", {"Origin": "http://PISTAGE.example:8470"}, False, False),
        ("POST", {"Origin": "https://ci.example", "X-Forwarded-Host": "ci.example"}, False, False),
        ("POST", {}, True, False),  # a program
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
        ("GET", OTHER_HOST, False, False),  # changes nothing, and the browser keeps the answer from that page
        ("GET", site("cross-site"), False, False),  # a link to a run
        ("GET", EVENTS, False, False),  # of a page of this master, without TLS
        ("GET", EVENTS | site("same-origin"), False, False),
        ("GET", EVENTS | site("same-site"), True, True),
        ("GET", EVENTS | OTHER_PORT, True, True),
        ("GET", SOCKET | OWN, False, False),
        ("GET", SOCKET, True, False),
        ("GET", SOCKET | OTHER_PORT, True, True),
    ],
)
def test_only_pages_of_this_master_may_change_something(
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
def test_without_a_token_browsers_are_answered_at_known_names_only(host: str, is_known: bool) -> None:
    for headers in ({"Accept-Language": "en"}, {"User-Agent": "Mozilla/5.0"}, {"Origin": "http://a"}, site("none")):
        request = make_mocked_request("GET", "/api/v1/runs", headers={"Host": host} | headers)
        if is_known:
            csrf.reject_unknown_host(request, {"ci.example"})
        else:
            with pytest.raises(PistageError, match="rejects browser requests for the host"):
                csrf.reject_unknown_host(request, {"ci.example"})
    csrf.reject_unknown_host(make_mocked_request("GET", "/api/v1/runs", headers={"Host": host}), set())  # a program
