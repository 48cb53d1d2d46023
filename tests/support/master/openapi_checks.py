"""An API client that validates every request and response against the master's own OpenAPI document."""

from __future__ import annotations

import json
import re
from datetime import datetime
from functools import cache
from typing import Any
from urllib.parse import parse_qs, urlsplit

from jsonschema import Draft202012Validator, FormatChecker
from jsonschema.exceptions import best_match

from tests.support.master.fakes import Api

FORMATS = FormatChecker(formats=())
FORMATS.checks("date-time", raises=ValueError)(
    lambda value: not isinstance(value, str) or datetime.fromisoformat(value).tzinfo is not None
)
#: Schemas that may have additional keys.
OPEN = {"RunEvent", "Problem"}


def closed(schemas: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas with additional keys forbidden, so that every response key must be documented."""

    def close(value: Any) -> Any:
        if isinstance(value, list):
            return [close(item) for item in value]
        if not isinstance(value, dict):
            return value
        made = {key: close(item) for key, item in value.items()}
        if "properties" in made and made.get("type") == "object":
            made.setdefault("additionalProperties", False)
        return made

    return {
        name: schema if name in OPEN or name.startswith("JsonDefinition") else close(schema)
        for name, schema in schemas.items()
    }


class Exchanges:
    """The OpenAPI document, and the operations that have been validated against it."""

    def __init__(self, document: dict[str, Any]) -> None:
        self.document = document
        self.seen: set[str] = set()
        self._components = {"components": {"schemas": closed(document["components"]["schemas"])}}
        self._validator = cache(self._made)

    def _made(self, schema: str) -> Draft202012Validator:
        return Draft202012Validator({**self._components, **json.loads(schema)}, format_checker=FORMATS)

    def operation(self, method: str, url: str) -> tuple[str, dict[str, Any]]:
        """Find a request's operation by its path template, preferring templates without placeholders."""
        path = urlsplit(url).path
        for template in sorted(self.document["paths"], key=lambda template: template.count("{")):
            expression = re.sub(r"\\{\w+\\}", "[^/]+", re.escape(template))
            if re.fullmatch(expression, path) and method.lower() in self.document["paths"][template]:
                item = self.document["paths"][template]
                heeded = [one for one in item.get("parameters", ()) if method in one["description"]]
                return f"{method} {template}", item[method.lower()] | {"query": heeded}
        raise AssertionError(f"{method} {path} is not in the document")

    def check(self, content: dict[str, Any], media: str, value: Any, what: str) -> None:
        assert media in content, f"{what}: {media} is not in the document"
        schema = closed({"": content[media]["schema"]})[""]
        error = best_match(self._validator(json.dumps(schema)).iter_errors(value))
        causes = [] if error is None else [error, *(error.context or ())]
        assert error is None, [f"{what} {cause.json_path}: {cause.message[-300:]}" for cause in causes]

    def check_request(self, operation: dict[str, Any], body: Any, query: set[str], what: str) -> None:
        named = {one["name"] for one in operation["query"]}
        assert query <= named, f"{what}: {query - named} are not in the document"
        if body in (None, b"", ""):
            assert not operation.get("requestBody", {}).get("required"), f"{what}: the document asks for a body"
            return
        content = operation["requestBody"]["content"]
        if "application/octet-stream" in content:
            assert isinstance(body, bytes), f"{what}: the document asks for bytes"
            return
        text = body if isinstance(body, str) else body.decode()
        if text.lstrip()[:1] in ("{", "[") or "application/yaml" not in content:
            self.check(content, "application/json", json.loads(text), what)
        else:
            self.check(content, "application/yaml", text, what)

    def check_answer(self, operation: dict[str, Any], status: int, media: str, text: str, what: str) -> None:
        responses = operation["responses"]
        if status >= 400:
            self.check(responses["default"]["content"], media, json.loads(text), what)
            return
        assert str(status) in responses, f"{what}: {status} is not in the document"
        content = responses[str(status)].get("content")
        if content is None:
            assert text == "", f"{what}: {status} has a body"
        elif media == "application/x-ndjson":
            for line in text.splitlines():
                self.check(content, media, json.loads(line), what)
        else:
            self.check(content, media, json.loads(text) if "json" in media else text, what)


class CheckedApi(Api):
    """An `Api` that raises AssertionError for anything that contradicts the OpenAPI document."""

    exchanges: Exchanges

    async def call(self, method: str, path: str, **given: Any) -> tuple[int, Any]:
        what, operation = self.exchanges.operation(method, path)
        async with self.session.request(method, self.url + path, **given) as response:
            data = await response.read()
            status, media = response.status, response.content_type
        text = data.decode("utf-8", "replace")
        if status < 400:  # otherwise the request may be invalid on purpose
            body = json.dumps(given["json"]) if "json" in given else given.get("data")
            self.exchanges.check_request(operation, body, set(parse_qs(urlsplit(path).query)), what)
            self.exchanges.seen.add(what)
        self.exchanges.check_answer(operation, status, media, text, what)
        return status, json.loads(text) if "json" in media and "ndjson" not in media else text
