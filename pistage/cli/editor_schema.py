"""The `yaml-language-server` line with which `init` and `import` point editors to the JSON Schema of pipeline files.

The line names the configured server if an editor can load the schema from it. Otherwise it names a copy next to
the file.
"""

from __future__ import annotations

import json
import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final
lazy import http.client
lazy import urllib.error
lazy import urllib.request

from pistage.cli.arguments.options import load_client
from pistage.cli.screen import stdio, terminal
from pistage.errors import PistageError
lazy from pistage.client.tls import system_tls_context
lazy from pistage.core.definition.keys.json_schema import definition_schema

SCHEMA_FILE: Final = "pistage.schema.json"
_ROUTE: Final = "/api/v1/schema/definition"
_TIMEOUT_S: Final = 2.0
_BYTES_MAX: Final = 4 * 1024 * 1024


class EditorSchema:
    """The schema that new pipeline files refer to. Creating one sends a request to the configured server, if any."""

    def __init__(self) -> None:
        self._url = _served_url()
        self.line = f"# yaml-language-server: $schema={self._url or SCHEMA_FILE}\n"

    def provide_for(self, file: Path) -> None:
        """Write the schema next to the new pipeline `file`, unless the server provides it or a copy exists."""
        copy = file.with_name(SCHEMA_FILE)
        if self._url or os.path.lexists(copy):
            return
        name = terminal.clean(shlex.quote(str(copy)))
        try:
            with copy.open("x", encoding="utf-8", newline="\n") as stream:
                stream.write(json.dumps(definition_schema(), separators=(",", ":")) + "\n")
        except OSError as error:
            stdio.print_message(f"warning: cannot write {name}, which editors need: {error.strerror}")
        else:
            stdio.print_message(f"wrote {name} for editors; after an upgrade, replace it with `pistage schema`")


def _served_url() -> str | None:
    """Return the schema's URL on the first configured master, or None if an editor could not load it from there.

    An editor has no token and does not know the cluster's own CA, so the test request uses neither. It also fails on
    masters older than 0.5.0, which require a token.
    """
    with suppress(PistageError, OSError, ValueError, http.client.HTTPException):
        servers = load_client(None, {}).settings.server
        if not servers:
            return None
        url = servers[0].rstrip("/") + _ROUTE
        may_have_password = "@" in url  # it must not be written into the pipeline file
        if may_have_password or not url.startswith(("http://", "https://")):
            return None
        try:
            with urllib.request.urlopen(url, timeout=_TIMEOUT_S, context=system_tls_context()) as response:
                schema = json.loads(response.read(_BYTES_MAX))
        except urllib.error.HTTPError as refusal:
            refusal.close()  # the error holds the open response
            return None
        if isinstance(schema, dict) and schema.get("title") == "Pistage":
            return url
    return None
