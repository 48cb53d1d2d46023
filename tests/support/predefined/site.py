"""A web server with scripted responses, for tests of predefined actions."""

from __future__ import annotations

from http.server import BaseHTTPRequestHandler, HTTPServer


class Site(HTTPServer):
    """Responds to every request with `answer`, and records its method, path and body. Redirects lead to /page."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.answer = self.page = (200, "ok")
        self.answers: dict[str, tuple[int, str]] = {}  # exceptions, by method and path
        self.faults: dict[str, list[tuple[int, dict[str, str]]]] = {}  # statuses with headers, each used once before
        self.cuts = 0  # number of responses to truncate
        self.requests: list[tuple[str, str, str]] = []


class _Handler(BaseHTTPRequestHandler):
    server: Site

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        self.server.requests.append((self.command, self.path, body))
        status, text = self.server.page if self.path == "/page" else self.server.answer
        status, text = self.server.answers.get(f"{self.command} {self.path}", (status, text))
        faults = self.server.faults.get(f"{self.command} {self.path}")
        status, headers = faults.pop(0) if faults else (status, {})
        self.send_response(status)
        for name, value in {"Location": "/page", **headers}.items():
            self.send_header(name, value)
        if self.server.cuts:
            self.server.cuts -= 1
            self.send_header("Content-Length", str(len(text) + 1))
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815 - the names that http.server calls

    def log_message(self, *_: object) -> None:
        pass
