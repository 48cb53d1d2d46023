"""Tests of evaluating an incoming webhook's payload: whether it starts a run, with which inputs, and with what trust.

An untrusted run, such as one from a fork, has restricted access. A delivery is one incoming request.
"""

import json
import random
from typing import Any

import pytest

from pistage.core.trigger_settings import Webhook
from pistage.core.triggers.webhooks import (
    inputs_from,
    is_untrusted,
    parse_webhook,
    reason_to_skip,
    relevant_payload,
    skips_as_deletion,
)
from pistage.errors import Code, PistageError
from tests.support.cases import each


@pytest.mark.parametrize(
    ("wanted", "payload", "is_run"),
    [
        (1, {"a": 1}, True),
        (1, {"a": 1.0}, True),
        (1, {"a": True}, False),
        (True, {"a": 1}, False),
        (True, {"a": True}, True),
        (1, {"a": "1"}, False),
        (None, {}, True),
        (None, {"a": None}, True),
        (None, {"a": 0}, False),
        ("x", {"a": ["x"]}, False),
        ("x", {"a": {"x": 1}}, False),
    ],
)
def test_conditions_compare_values_like_json(wanted: Any, payload: dict[str, Any], is_run: bool) -> None:
    webhook = Webhook(when={"a": (wanted,)})
    assert (reason_to_skip(webhook, payload, None) is None) is is_run


def test_all_conditions_must_match_one_of_their_values() -> None:
    webhook = Webhook(when={"a": (1, 2), "b": ("x",)})
    assert reason_to_skip(webhook, {"a": 2, "b": "x"}, None) is None
    assert reason_to_skip(webhook, {"a": 2, "b": "y"}, None) == (
        "b is the string 'y', which does not match the webhook's 'when'"
    )
    assert reason_to_skip(webhook, {"b": "x"}, None) == "a is nothing, which does not match the webhook's 'when'"


@pytest.mark.parametrize(
    ("untrusted", "payload", "expected"),
    [
        (True, {}, True),
        (False, {"fork": True}, False),
        ({"pr.fork": True}, {"pr": {"fork": True}}, True),
        ({"pr.fork": True}, {"pr": {"fork": False}}, False),
        ({"pr.fork": True}, {"other": 1}, True),
        ({"pr.fork": True}, {"pr": None}, True),
        ({"pr.fork": True}, {"pr": {"fork": None}}, True),
        ({"pr.fork": True}, {"pr": {"fork": "true"}}, True),
        ({"pr.fork": True}, {"pr": {"fork": {}}}, True),
        ({"pr.fork": True, "by": ["x"]}, {"pr": {"fork": False}}, True),
        ({"pr.fork": True, "by": ["x"]}, {"pr": {"fork": False}, "by": "y"}, False),
        ({"pr.fork ?? false": True}, {}, False),
        ({"member": None}, {"member": "ada"}, False),
        ({"pr.fork": True, "by": ["x", "y"]}, {"by": "y"}, True),
    ],
)
def test_delivery_is_trusted_only_if_all_conditions_for_distrust_are_false(
    untrusted: Any, payload: dict[str, Any], expected: bool
) -> None:
    webhook = parse_webhook(inputs={}, parameters={}, when={}, events=[], window_s=None, untrusted=untrusted)
    kept = json.loads(relevant_payload(webhook, json.dumps(payload | {"more": 1}).encode()))
    assert is_untrusted(webhook, kept) is expected
    assert "more" not in kept


def test_inputs_of_a_webhook_come_only_from_the_payload() -> None:
    webhook = Webhook(inputs={"a": "x.y", "b": 'z ?? "{{ x }}"', "c": "no ?? null", "l": "l"}, parameters={"d": 1})
    assert inputs_from(webhook, {"x": {"y": False}, "l": ["{{ a }}", 2, None], "d": 2}) == {
        "a": False,
        "b": "{{ x }}",
        "l": ["{{ a }}", 2, None],
        "d": 1,
    }


def test_all_errors_in_a_webhook_are_reported_at_once() -> None:
    with pytest.raises(PistageError) as refused:
        parse_webhook(
            inputs={"a": "", "b": "c"},
            parameters={"b": 1},
            when={"d e": [[]], "f": []},
            events=["x" * 101],
            window_s=1e7,
            untrusted={"g": {}},
        )
    findings: Any = refused.value.details["findings"]
    assert [one["code"] for one in findings] == [
        "bad-events",
        "bad-expression",
        "same-name",
        "bad-expression",
        "bad-when",
        "bad-when",
        "bad-when",
        "bad-window",
    ]


@pytest.mark.parametrize(
    ("said", "code"),
    [
        ({"inputs": {f"i{n}": "a" for n in range(101)}}, "too-many"),
        ({"events": ["push"] * 101}, "bad-events"),
        ({"parameters": {"a": "x" * 70_000}}, "too-large"),
        ({"parameters": {"a": float("nan")}}, "bad-number"),
        ({"when": {"a": list(range(201))}}, "bad-when"),
    ],
)
def test_the_size_of_a_webhook_is_limited(said: dict[str, Any], code: str) -> None:
    given: dict[str, Any] = {"inputs": {}, "parameters": {}, "when": {}, "events": [], "window_s": None}
    with pytest.raises(PistageError) as refused:
        parse_webhook(**(given | said))
    findings: Any = refused.value.details["findings"]
    assert code in {one["code"] for one in findings}


def test_exclusion_pattern_in_changes_is_rejected() -> None:
    with pytest.raises(PistageError, match="excludes files"):
        parse_webhook(inputs={}, parameters={}, when={}, events=[], window_s=None, changes=["web/", "!web/*.md"])


@each("seed", range(300))
def test_random_payloads_give_values_or_are_refused(seed: int) -> None:
    rng = random.Random(seed)

    def made(depth: int) -> Any:
        if depth > 4 or rng.random() < 0.3:
            return rng.choice([None, True, 0, 1e308, -1, "", "x" * 100, "\ud800", "{{ a }}", 10**100])
        if rng.random() < 0.5:
            return [made(depth + 1) for _ in range(rng.randrange(3))]
        return {rng.choice("abc"): made(depth + 1) for _ in range(3)}

    webhook = Webhook(
        inputs={"one": "a.b[0]", "two": "a", "three": "b.c ?? 1"}, when={"c": (None, 0)}, events=("push",)
    )
    payload = {key: made(0) for key in "abc"}
    reason_to_skip(webhook, payload, rng.choice(["push", None, "\udcff"]))
    try:
        values = inputs_from(webhook, payload)
    except PistageError as refusal:
        assert refusal.code is Code.INVALID
    else:
        assert set(values) <= {"one", "two", "three"}
        assert not any(isinstance(value, dict) for value in values.values())


def test_payload_with_a_duplicate_used_key_is_rejected() -> None:
    webhook = Webhook(inputs={"publish": "a"})
    assert relevant_payload(webhook, b'{"a": false, "b": 1, "b": 2}') == '{"a":false}'
    with pytest.raises(PistageError, match="has the key 'a' twice"):
        relevant_payload(webhook, b'{"a": false, "\\u0061": true}')


@pytest.mark.parametrize(
    ("event", "payload", "expected"),
    [
        ("push", {"ref": "refs/heads/main"}, False),
        ("tag_push", {}, False),
        ("push", {"pull_request": {"head": {"repo": None}}}, True),
        ("pull_request", {"pull_request": {"head": {"repo": None}}}, True),  # the fork was deleted
        ("merge_request", {"object_attributes": {"id": 1}}, True),
        (None, {}, True),
    ],
)
def test_payload_without_fork_data_is_trusted_only_for_a_push(event: str | None, payload: Any, expected: bool) -> None:
    rule = {"pull_request.head.repo.fork": True}
    webhook = parse_webhook(inputs={}, parameters={}, when={}, events=[], window_s=None, untrusted=rule)
    assert is_untrusted(webhook, json.loads(relevant_payload(webhook, json.dumps(payload).encode())), event) is expected


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        ({"label": "docs", "repo": {"id": 7, "fork": False}}, False),
        # A branch of the repository that this one was forked from.
        ({"label": "docs", "repo": {"id": 3, "fork": False}}, True),
        ({"label": "docs", "repo": {"fork": False}}, True),
        # Gitea: a user with read access pushed to refs/for/main.
        ({"label": "", "repo": {"id": 7, "fork": False}}, True),
    ],
)
def test_fork_rule_trusts_only_branches_of_the_repository_itself(head: Any, expected: bool) -> None:
    webhook = Webhook(untrusted={"pull_request.head.repo.fork": (True,)})
    payload = json.dumps({"pull_request": {"head": head, "base": {"repo": {"id": 7}}}}).encode()
    assert is_untrusted(webhook, json.loads(relevant_payload(webhook, payload)), "pull_request") is expected


@pytest.mark.parametrize(
    ("payload", "inputs", "when", "expected"),
    [
        ({"after": "0" * 40, "deleted": True}, {"commit": "after"}, {}, True),
        ({"before": "7" * 64, "after": "0" * 64}, {}, {}, True),
        ({"before": "0" * 40, "after": "7" * 40}, {}, {}, False),  # a new branch
        ({"after": {"id": "0" * 40}}, {}, {}, False),
        ({"after": "0" * 40, "deleted": True}, {}, {"deleted": True}, False),
        ({"after": "0" * 40, "deleted": True}, {"gone": "deleted"}, {}, False),
        ({"after": "0" * 40}, {}, {"after": "0" * 40}, False),
    ],
)
def test_branch_deletion_is_skipped_unless_the_webhook_reads_the_deleted_field(
    payload: Any, inputs: dict[str, str], when: dict[str, Any], expected: bool
) -> None:
    webhook = parse_webhook(inputs=inputs, parameters={}, when=when, events=[], window_s=None)
    assert skips_as_deletion(webhook, json.dumps(payload, indent=1).encode()) is expected
