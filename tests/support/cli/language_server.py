"""A minimal Language Server Protocol client, which opens files in the real yaml-language-server as an editor does."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.suite.needs import require

#: Without these settings, the server downloads catalogs of schemas.
_SETTINGS = {"validate": True, "hover": True, "schemaStore": {"enable": False}, "kubernetesCRDStore": {"enable": False}}


class Editor:
    """The client's end of a connection to a language server."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._send(id=0, method="initialize", params={"capabilities": {"workspace": {"configuration": True}}})
        self._receive(id=0)
        self._send(method="initialized", params={})

    def diagnostics(self, file: Path) -> list[str]:
        """Open a file and return the messages of its diagnostics."""
        document = {"uri": file.as_uri(), "languageId": "yaml", "version": 1, "text": file.read_text(encoding="utf-8")}
        self._send(method="textDocument/didOpen", params={"textDocument": document})
        while (published := self._receive(method="textDocument/publishDiagnostics")["params"])["uri"] != file.as_uri():
            pass
        return [one["message"] for one in published["diagnostics"]]

    def hover(self, file: Path, line: int) -> str:
        """Return the help for the key at the start of a line of an open file. The first line is 0."""
        place = {"textDocument": {"uri": file.as_uri()}, "position": {"line": line, "character": 1}}
        self._send(id=1, method="textDocument/hover", params=place)
        return str(self._receive(id=1, method=None)["result"]["contents"]["value"])

    def _send(self, **message: Any) -> None:
        assert self._process.stdin is not None
        body = json.dumps({"jsonrpc": "2.0", **message}).encode()
        self._process.stdin.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        self._process.stdin.flush()

    def _receive(self, **wanted: Any) -> dict[str, Any]:
        """Return the next message with the `wanted` fields, and answer the server's requests meanwhile."""
        stream = self._process.stdout
        assert stream is not None
        while True:
            size = int(stream.readline().removeprefix(b"Content-Length:"))
            stream.readline()
            message: dict[str, Any] = json.loads(stream.read(size))
            if message.get("method") == "workspace/configuration":
                sections = [_SETTINGS if one["section"] == "yaml" else {} for one in message["params"]["items"]]
                self._send(id=message["id"], result=sections)
            elif "method" in message and "id" in message:
                self._send(id=message["id"], result=None)
            elif all(message.get(key) == value for key, value in wanted.items()):
                return message


@contextmanager
def an_editor() -> Iterator[Editor]:
    words = [require("yaml_language_server"), "--stdio"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield Editor(process)
        finally:
            process.kill()
