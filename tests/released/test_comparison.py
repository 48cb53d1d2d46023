"""Tests of the comparison with the responses that earlier releases recorded."""

from tests.released.comparison import missing


def test_only_a_request_may_gain_a_form_and_none_may_lose_one() -> None:
    request = "/openapi.json.paths./api/v1/runs.post.requestBody.content.application/json.schema"
    response = request.replace("requestBody", "responses.201")
    old = {"anyOf": [{"$ref": "a"}, {"$ref": "b"}]}
    wider = {"anyOf": [{"$ref": "a"}, {"$ref": "new"}, {"$ref": "b"}]}
    assert missing(old, wider, request) == []
    assert missing(old, wider, response) != []
    assert missing(old, {"anyOf": [{"$ref": "a"}, {"$ref": "new"}]}, request) != []
