"""Compares HTTP requests and responses with GitHub's published OpenAPI description."""

import json
import re
from collections.abc import Iterator
from typing import Any

from jsonschema import Draft4Validator
from jsonschema.exceptions import best_match
from yarl import URL

from tests.support.forges.github_permissions import match_path

#: Any endpoint can answer with these, whether or not the description lists them.
_GENERAL_STATUSES = {301, 304, 307, 401, 403, 404}


class GitHubDescription:
    """`reached` has the method and path template of each operation that `problems_of` has seen."""

    def __init__(self, text: bytes) -> None:
        self._all = json.loads(text, object_hook=_with_null)
        self.reached: set[tuple[str, str]] = set()

    def problems_of(self, method: str, url: URL, sent: bytes, status: int, answer: bytes) -> list[str]:
        """Return the differences between one exchange and the description."""
        # GitHub redirects from a renamed repository to its ID, but does not describe these paths.
        path = re.sub(r"^/repositories/\d+", "/repos/owner/name", url.path.removeprefix("/api/v3"))
        paths, verb = self._all["paths"], method.lower()
        near = (one for one in paths if verb in paths[one] and path.startswith(one.partition("{")[0]))
        template = min((one for one in near if match_path(one, path)), key=lambda one: one.count("{"), default=None)
        if template is None:
            return [f"{method} {path}: no such operation"]
        self.reached.add((method, template))
        operation = paths[template][verb]
        given = {("path", name): text for name, text in match_path(template, path).groupdict().items()}
        given |= {("query", name): text for name, text in url.query.items()}
        problems = [*self._of_parameters(operation, given), *self._of_request(operation, sent)]
        return [f"{method} {template}: {one}" for one in (*problems, *self._of_answer(operation, status, answer))]

    def problems_of_event(self, name: str, payload: object) -> list[str]:
        """Return the differences between a webhook's payload and the description."""
        schema = self._schema_in(self._all["x-webhooks"][name]["post"]["requestBody"])
        return list(self._of_value(schema, payload, f"event {name}"))

    def _of_parameters(self, operation: Any, given: dict[tuple[str, str], str]) -> Iterator[str]:
        known = {(one["in"], one["name"]): one for one in map(self._resolved, operation.get("parameters", ()))}
        yield from (f"missing parameter {key[1]}" for key in known.keys() - given.keys() if known[key].get("required"))
        yield from (f"unknown parameter {key[1]}" for key in given.keys() - known.keys())
        for key in given.keys() & known.keys():
            schema, text = self._resolved(known[key]["schema"]), given[key]
            is_number = schema.get("type") == "integer" and text.isdecimal()
            yield from self._of_value(schema, int(text) if is_number else text, key[1])

    def _of_request(self, operation: Any, sent: bytes) -> Iterator[str]:
        body = operation.get("requestBody", {})
        if sent and (schema := self._schema_in(body)):
            yield from self._of_value(schema, value := json.loads(sent), "request")
            yield from (f"unknown field {name}" for name in value if name not in schema["properties"])
        elif (sent and not body) or (not sent and body.get("required")):
            yield "unexpected body" if sent else "missing body"

    def _of_answer(self, operation: Any, status: int, answer: bytes) -> Iterator[str]:
        if (response := operation["responses"].get(str(status))) is None:
            yield from () if status in _GENERAL_STATUSES else [f"unknown status {status}"]
        elif schema := self._schema_in(response):
            yield from self._of_value(schema, json.loads(answer), "answer")

    def _of_value(self, schema: Any, value: object, what: str) -> Iterator[str]:
        whole = {"allOf": [schema], "components": self._all["components"]}
        for error in Draft4Validator(whole).iter_errors(value):
            cause = best_match([error])
            yield f"{what} at {cause.json_path}: {cause.message[-200:]}"

    def _schema_in(self, message: Any) -> Any:
        return self._resolved(self._resolved(message).get("content", {}).get("application/json", {}).get("schema", {}))

    def _resolved(self, node: Any) -> Any:
        if "$ref" not in node:
            return node
        *_, kind, name = node["$ref"].split("/")
        return self._all["components"][kind][name]


def _with_null(node: dict[str, Any]) -> dict[str, Any]:
    """Translate `nullable` of OpenAPI 3.0 to JSON Schema."""
    if node.get("nullable") is not True:
        return node
    if "type" in node and not node.keys() & {"enum", "allOf", "anyOf", "oneOf"}:
        return node | {"type": [node["type"], "null"]}
    return {"anyOf": [node, {"type": "null"}]}
