"""Tests of the HTTP notifications that are sent about runs: URLs, headers, bodies, signatures and retry delays.

A channel is a configured destination for notifications ("notices" in identifiers).
"""

import hashlib
import hmac
import json

import pytest

from pistage.core.definition.templates.notice_messages import (
    NoticeContent,
    body_of,
    headers_of,
    mistake_in_body,
    problem_of_body,
    signature,
)
from pistage.core.notices import (
    End,
    NoticeState,
    Receiver,
    problem_of_headers,
    problem_of_secret,
    problem_of_url,
    redacted_url,
    retry_delay_ms,
    state_after_answer,
)
from pistage.core.ssrf import AddressRules
from pistage.errors import PistageError
from tests.support.core.notices import RUN, TOLD


@pytest.mark.parametrize(
    "url",
    [
        "https://example.org/",
        "http://example.org:8080/a/b?c=d&e=%20",
        "https://hooks.example.org/T/B/x-y_z~",
        "http://10.0.0.1/",
        "http://[2001:db8::1]:99/",
        "https://xn--bcher-kva.example/",
        "http://a_b/",
    ],
)
def test_valid_url_is_accepted(url: str) -> None:
    assert problem_of_url(url) is None


@pytest.mark.parametrize(
    "url",
    [
        "",
        "example.org",
        "//example.org",
        "ftp://example.org",
        "file:///etc/passwd",
        "https://",
        "https:///x",
        "https://u@example.org/",
        "https://u:p@example.org/",
        "https://example.org@169.254.169.254/",
        "http://a#b",
        "http://a b/",
        "http://a\r\nHost: b/",
        "http://a/\r\nX: y",
        "http://a\\b",
        "http://a/<x>",
        "http://bücher.example/",
        "http://１２７.0.0.1/",
        "http://127.0.0.1%00.example.org/",
        "http://%31%32%37.0.0.1/",
        "http://127.1/",
        "http://2130706433/",
        "http://0x7f.1/",
        "http://0177.0.0.1/",
        "http://a:0/",
        "http://a:99999/",
        "http://a:x/",
        "http://[::1",
        "http://[fe80::1%25eth0]/",
        "http://[::ffff:127.1]/",
        "gopher://a/",
        "https://a/" + "x" * 2_000,
        "http://" + "a" * 64 + ".example/",
        "javascript:alert(1)",
        "http://a/\x00",
        "http://{{ x }}/",
    ],
)
def test_invalid_url_is_rejected_with_a_reason(url: str) -> None:
    assert problem_of_url(url)


def test_redacted_url_shows_only_the_host() -> None:
    assert redacted_url("https://hooks.example.org:8443/T000/secret?x=y") == "https://hooks.example.org:8443/…"
    assert redacted_url("https://example.org?secret") == "https://example.org/…"
    assert redacted_url("https://example.org/") == redacted_url("https://example.org") == "https://example.org/"


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "a"},
        {"content-length": "3"},
        {"Transfer-Encoding": "chunked"},
        {"X-Pistage-Delivery": "x"},
        {"x-pistage-anything": "x"},
        {"Proxy-Authorization": "x"},
        {"A": "b\r\nC: d"},
        {"A\n": "b"},
        {"": "b"},
        {"A B": "c"},
        {"A": "ü"},
        {"A": "b", "a": "c"},
        {f"A{n}": "b" for n in range(21)},
        {"A": "b" * 5_000},
    ],
)
def test_headers_that_could_smuggle_a_request_are_refused(headers: dict[str, str]) -> None:
    assert problem_of_headers(headers)
    assert problem_of_headers({"Authorization": "Bearer x", "Content-Type": "a/b", "X-Key": ""}) is None


def test_signing_secret_must_have_a_valid_length() -> None:
    assert problem_of_secret("") is problem_of_secret("12345678") is problem_of_secret("x" * 200) is None
    assert all(map(problem_of_secret, ("1234567", "x" * 201, "12345678\n")))


def test_retry_delays_grow_to_ten_minutes_or_up_to_an_hour_on_request() -> None:
    assert [retry_delay_ms(tries, 0.5) for tries in range(1, 9)] == [
        1_000,
        4_000,
        16_000,
        64_000,
        256_000,
        600_000,
        600_000,
        600_000,
    ]
    assert (retry_delay_ms(1, 0.0), retry_delay_ms(1, 1.0), retry_delay_ms(1_000_000, 1.0)) == (800, 1_200, 720_000)
    assert (retry_delay_ms(1, 0.5, 30_000), retry_delay_ms(6, 0.5, 1), retry_delay_ms(1, 0.5, 10**15)) == (
        30_000,
        600_000,
        3_600_000,
    )


def test_only_temporary_errors_are_retried() -> None:
    again = {status for status in range(600) if state_after_answer(status) is NoticeState.WAITING}
    assert again == {408, 425, 429, *range(500, 600)}
    assert {status for status in range(600) if state_after_answer(status) is NoticeState.DELIVERED} == set(
        range(200, 300)
    )


def test_the_signature_passes_the_check_in_the_manual() -> None:
    body, at_s, secret = b'{"a": 1}', 1_767_225_600, "a secret"
    expected = hmac.new(secret.encode(), str(at_s).encode() + b"." + body, hashlib.sha256).hexdigest()
    assert signature(secret, at_s, body) == f"sha256={expected}"
    assert signature(secret, at_s + 1, body) != signature(secret, at_s, body) != signature(secret, at_s, body + b" ")


def test_headers_have_defaults_that_a_channel_can_override() -> None:
    def made(receiver: Receiver, body: bytes) -> dict[str, str]:
        return headers_of(receiver, TOLD, body, delivery="r-1", at_s=5, agent="Pistage/0")

    plain = made(Receiver(url="https://a"), b"{}")
    assert (plain["Content-Type"], plain["X-Pistage-Delivery"], plain["X-Pistage-Timestamp"]) == (
        "application/json",
        "r-1",
        "5",
    )
    assert "X-Pistage-Signature-256" not in plain
    assert made(Receiver(url="https://a", body="x"), b"no json")["Content-Type"].startswith("text/plain")
    assert made(Receiver(url="https://a", body="x"), b"[1]")["Content-Type"] == "application/json"
    own = made(Receiver(url="https://a", headers={"content-type": "a/b", "User-Agent": "me"}), b"{}")
    assert (own["content-type"], own["User-Agent"], "Content-Type" in own) == ("a/b", "me", False)


def test_default_body_is_json_with_all_fields() -> None:
    assert json.loads(body_of(TOLD, "")) == TOLD.to_plain()


def test_values_in_a_body_template_are_not_rendered_again() -> None:
    assert json.loads(body_of(TOLD, '{"t": {{ run.name | tojson }}, "r": {{ run.reason | tojson }}}')) == {
        "t": RUN["name"],
        "r": RUN["reason"],
    }
    assert json.loads(body_of(TOLD, "{{ run | tojson }}")) == RUN
    assert body_of(TOLD, "{{ run.name }}").decode() == RUN["name"]
    assert body_of(TOLD, "{% if tasks[0].state == 'failed' %}{{ tasks[0].name }}{% endif %}") == b"main"


@pytest.mark.parametrize(
    "template",
    [
        "{{ ",
        "{% for x in tasks %}{% endfor %}",
        "{{ run.__class__() }}",
        "{{ nope }}",
        "{{ 'a' * 10 }}",
        "{% if %}",
        "x" * 16_385,
        "{{ run.name | nope }}",
    ],
)
def test_invalid_body_template_is_rejected(template: str) -> None:
    assert problem_of_body(template)
    assert problem_of_body("{{ run.name }} {{ tasks }} {{ event }} {{ tasks_left_out }}") is None


@pytest.mark.parametrize(
    ("template", "mistake"),
    [
        ("{{ run.urll }}", "uses 'run.urll', which no notification has; did you mean 'url'?"),
        ("{% if event == 'x' %}{{ tasks[3].log | tojson }}{% endif %}", "uses 'tasks.3.log'"),
        ("{{ run.git.pull_request.number.x }}", "uses 'run.git.pull_request.number.x'"),
        ("{{ run }}" * 1_000, "produces more than 65536 bytes"),
    ],
)
def test_template_that_can_never_render_is_detected(template: str, mistake: str) -> None:
    assert problem_of_body(template) is None
    assert mistake in (mistake_in_body(template) or "")


@pytest.mark.parametrize(
    ("template", "body"),
    [
        ('{"t": {{ (run.state ~ " on " ~ run.git.branch) | tojson }}}', '{"t": "failed on "}'),
        ("{{ run.git.branch }}{% if run.git %}git{% else %}none{% endif %}", "none"),
        ("{{ run.git.pull_request.title | tojson }} {{ run.git | tojson }}", '"" null'),
        ("{{ tasks[0].name ~ tasks[5].name }}{{ approval.task }}{{ schedule.name }}", "main"),
        ("{{ run.parameters.day }}|{{ run.parameters.day | default('today') }}", "|today"),
        ("{{ run.later | default('-') }}{% if run.soon is defined %}{{ run.soon }}{% endif %}", "-"),
        ("{{ run.state | int | tojson }}{% if run.state | int > 1 %}x{% endif %}", '""'),
        ("{{ run.title }}", "a\ufffd?"),
        ("{{ run.reason }}" * 40, "x" * 8_000),
    ],
)
def test_accepted_template_renders_for_any_run(template: str, body: str) -> None:
    assert (problem_of_body(template), mistake_in_body(template)) == (None, None)
    run = RUN | {"reason": "x" * 2_000, "git": None, "parameters": {}, "title": "a\0\ud800"}
    assert body_of(NoticeContent(event="run.ended", run=run, tasks=TOLD.tasks), template).decode() == body


def test_a_shortened_body_counts_the_tasks_that_it_leaves_out() -> None:
    told = NoticeContent(event="run.ended", run=RUN, tasks=[{"reason": "x" * 2_000}] * 100, tasks_left_out=5)
    body = json.loads(body_of(told, '{"tasks": {{ tasks | tojson }}, "more": {{ tasks_left_out }}}'))
    assert (len(body["tasks"]), body["more"]) == (20, 85)


def test_body_that_is_too_large_after_shortening_is_an_error() -> None:
    with pytest.raises(PistageError, match="its body is larger"):
        body_of(TOLD, "{{ run }}" * 1_500)


def test_channels_filter_by_result_and_pipeline() -> None:
    every, some, none = (Receiver(url="https://a", pipelines=names) for names in (None, ("a",), ()))
    assert every.is_told_of("b", End.LOST) and some.is_told_of("a", End.FAILED)
    assert not every.is_told_of("b", End.SUCCEEDED) and not some.is_told_of("b", End.FAILED)
    assert not none.is_told_of("a", End.FAILED)
    assert "https" not in repr(Receiver(url="https://a", secret="12345678", headers={"A": "b"}))
    assert AddressRules() == AddressRules.of([])
