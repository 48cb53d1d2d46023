"""Tests of the limit on the nesting of JSON, and of the readers that rely on it."""

import json
from random import Random
from typing import Any

import pytest

from pistage.agent.runtimes.common.registry.go_json import decode_for
from pistage.agent.runtimes.common.registry.image_identity import is_same_image
from pistage.agent.runtimes.kubernetes.api.kubeconfig import _documents
from pistage.agent.tools.installation import _engine_in
from pistage.core import limits
from pistage.core.attempt_events import AttemptEnded, Finished
from pistage.core.definition.inputs.checking import _items_in
from pistage.core.definition.templates.notice_messages import _is_json
from pistage.core.model import State
from pistage.core.reasons import problem_in
from pistage.core.triggers.changes import changes_none_of
from pistage.core.values.json_depth import TooDeepError, bounded_loads
from pistage.core.values.nodes import UnreadableError
from pistage.core.values.parameters import loads
from pistage.master.audit.changes import _changes_of_setting
from pistage.master.repositories.forges.http import _error_message_in
from pistage.validation import InvalidValueError
from pistage.wire.shells import ShellAnswer, ShellFrame, error_in


def nested(depth: int) -> str:
    return "[" * depth + "]" * depth


TOO_DEEP = nested(limits.JSON_DEPTH_MAX + 1)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32-be"])
def test_limit_is_exact(encoding: str) -> None:
    assert bounded_loads(nested(limits.JSON_DEPTH_MAX).encode(encoding))
    with pytest.raises(TooDeepError, match="nested deeper than 1000 levels"):
        bounded_loads(TOO_DEEP.encode(encoding))


def test_siblings_and_brackets_in_strings_do_not_count() -> None:
    chance = Random(0)

    def text() -> str:
        return "".join(chance.choices('[]{}"\\é\x01', k=chance.randrange(6)))

    for depth in list(range(1, 11)) * 50:
        value: Any = text()
        for _ in range(depth):
            value = chance.choice([[text(), value, text()], {text(): value}])
        written = json.dumps([value, value], ensure_ascii=chance.random() < 0.5)
        assert bounded_loads(written, depth_max=depth + 1) == [value, value]
        with pytest.raises(TooDeepError):
            bounded_loads(written, depth_max=depth)


def test_parameters_are_refused_with_a_position() -> None:
    assert loads(nested(limits.JSON_DEPTH_MAX))
    with pytest.raises(UnreadableError, match="nested deeper than"):
        loads(TOO_DEEP)


def test_list_input_is_invalid() -> None:
    assert _items_in(TOO_DEEP) is None


def test_notification_body_is_not_json() -> None:
    assert not _is_json(TOO_DEEP.encode())


def test_commits_of_a_push_are_not_trusted_to_be_complete() -> None:
    assert not changes_none_of(["b"], f'{{"commits": [{{"added": ["a"], "x": {TOO_DEEP}}}]}}'.encode())


def test_problem_from_an_agent_is_ignored() -> None:
    assert problem_in(f'{{"detail": "", "hint": "", "remedy": {{"code": "x", "a": {nested(1_500)}}}}}') is None


def test_error_of_a_shell_is_unreadable() -> None:
    frame = ShellFrame(ShellAnswer.ERROR, f'{{"code": "invalid", "detail": "x", "a": {TOO_DEEP}}}'.encode())
    assert "cannot be read" in error_in(frame).message


def test_audited_setting_stays_text() -> None:
    text = '{"a":' * 999 + "1" + "}" * 999
    assert [change["field"] for change in _changes_of_setting("when", None, text)] == ["when"]


def test_outputs_from_an_agent_are_refused() -> None:
    result = AttemptEnded(state=State.SUCCEEDED)
    with pytest.raises(TooDeepError):
        Finished(at=0, attempt_id="a", fence=1, result=result, outputs=f'{{"a": {TOO_DEEP}}}')


def test_error_of_a_provider_has_no_message() -> None:
    assert _error_message_in(f'{{"message": {TOO_DEEP}}}'.encode(), "") == ""


def test_document_of_a_registry_is_invalid() -> None:
    with pytest.raises(InvalidValueError, match="expected JSON"):
        decode_for(list[str], TOO_DEEP.encode())


def test_images_are_not_the_same() -> None:
    documents = {"index": f'{{"a": {TOO_DEEP}}}'.encode()}
    assert not is_same_image(documents, documents)


def test_package_json_names_no_engine() -> None:
    assert _engine_in(f'{{"engines": {{"node": {TOO_DEEP}}}}}'.encode()) == ""


@pytest.mark.parametrize("text", [TOO_DEEP, "[" * 30_000], ids=["json", "unclosed"])
def test_kubeconfig_does_not_reach_libyaml(text: str) -> None:
    with pytest.raises(TooDeepError):
        _documents(text)
