"""Tests of the predefined actions (built-in reusable steps) for HTTP requests, chat and mail, against local servers.

An action may succeed only if its message or file was transferred unaltered.
"""

from __future__ import annotations

import email
import email.policy
import hashlib
from collections.abc import Iterator
from email.message import EmailMessage
from typing import Any

import pytest
from aiosmtpd.controller import Controller

from tests.support.ports import free_port
from tests.support.predefined.machine import ODD_NAMES, Machine
from tests.support.predefined.site import Site

CHATS = ("Post to Slack", "Post to Teams", "Post to Telegram")
STATUS = {"service": "gitlab", "repo": "a/b", "commit": "1" * 40}
QUERY = "/list?filter[kind]={a,b}"


def inputs_for(action: str, machine: Machine, site: Site) -> dict[str, Any]:
    machine.env |= {"SLACK_WEBHOOK_URL": site.url, "TEAMS_WEBHOOK_URL": site.url}
    machine.env |= {"TELEGRAM_BOT_TOKEN": "t", "GITLAB_TOKEN": "t"}
    special: dict[str, dict[str, Any]] = {
        "Post to Telegram": {"text": "x", "chat": "@a", "server": site.url},
        "Send Webhook": {"url": site.url},
        "Set Commit Status": STATUS | {"state": "pending", "api": site.url},
    }
    return special.get(action, {"text": "x"})


@pytest.mark.parametrize("action", [*CHATS, "Send Webhook", "Set Commit Status"])
def test_message_does_not_follow_a_redirect(action: str, machine: Machine, site: Site) -> None:
    site.answer = (302, "")
    assert machine.run(action, **inputs_for(action, machine, site)).has_failed_with("302")
    assert len(site.requests) == 1


@pytest.mark.parametrize("action", [*CHATS, "Set Commit Status"])
def test_html_response_does_not_count_as_delivery(action: str, machine: Machine, site: Site) -> None:
    site.answer = (200, "\n<!doctype html>Please log in")
    assert machine.run(action, **inputs_for(action, machine, site)).has_failed_with("answered")


def test_slack_error_with_status_200_fails(machine: Machine, site: Site) -> None:
    site.answer = (200, '{"ok":false,"error":"not_authed"}')
    assert machine.run("Post to Slack", **inputs_for("Post to Slack", machine, site)).has_failed_with("not_authed")


def test_already_pending_gitlab_status_is_not_an_error(machine: Machine, site: Site) -> None:
    given = inputs_for("Set Commit Status", machine, site)
    site.answer = (400, '{"message": "Cannot transition status via :enqueue from :pending"}')
    assert machine.output("Set Commit Status", **given) == "pistage: pending\n"
    site.answer = (400, '{"message": "target_url is blocked"}')
    assert machine.run("Set Commit Status", **given).has_failed_with("blocked")


@pytest.mark.parametrize("action", ["Fetch File", "Send Webhook", "Wait for URL"])
def test_url_is_requested_verbatim(action: str, machine: Machine, site: Site) -> None:
    machine.output(action, url=site.url + QUERY)
    assert [path for _, path, _ in site.requests] == [QUERY]
    assert machine.run(action, url="@urls").has_failed_with("begins with @")


def test_webhook_sends_the_exact_body_without_header_injection(machine: Machine, site: Site) -> None:
    assert machine.output("Send Webhook", url=site.url, body="@a\n$b é\n") == "ok"
    assert machine.run("Send Webhook", url=site.url, content_type="a\nB: c").has_failed_with("line break")
    assert site.requests == [("POST", "/", "@a\n$b é\n")]


def test_wait_for_url_fails_on_a_redirect_to_an_error(machine: Machine, site: Site) -> None:
    site.answer, site.page = (301, ""), (503, "")
    assert machine.run("Wait for URL", url=site.url, attempts=1).has_failed_with("no answer")


def test_fetched_file_may_have_any_name(either_machine: Machine, site: Site) -> None:
    digest = hashlib.sha256(b"ok").hexdigest().upper()
    for name in ODD_NAMES:
        either_machine.output("Fetch File", url=site.url, path=name, sha256=digest)
    either_machine.output("Fetch File", url=f"{site.url}/-b#c/d")
    assert either_machine.names() == sorted([*ODD_NAMES, "-b"])


def test_interrupted_download_is_retried_but_a_404_is_not(machine: Machine, site: Site) -> None:
    site.cuts = 1
    machine.output("Fetch File", url=site.url, path="file", sha256=hashlib.sha256(b"ok").hexdigest())
    site.answer = (404, "")
    assert machine.run("Fetch File", url=site.url, path="file").has_failed_with("404")
    assert len(site.requests) == 3


def test_failed_download_does_not_replace_the_existing_file(machine: Machine, site: Site) -> None:
    old = machine.write("file", "old")
    assert machine.run("Fetch File", url=site.url, path="file", sha256="0" * 64).has_failed_with("has the SHA-256")
    site.answer = (204, "")
    assert machine.run("Fetch File", url=site.url, path="file").has_failed_with("204")
    assert (machine.names(), old.read_text()) == (["file"], "old")


class Mailbox:
    def __init__(self) -> None:
        self.given = {"server": "127.0.0.1", "port": free_port(), "security": "none", "subject": "s"}
        self.given |= {"from": "a@example.org", "to": ["b@example.org"]}
        self.mails: list[EmailMessage] = []

    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802 - aiosmtpd API
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 kept"


@pytest.fixture
def mailbox() -> Iterator[Mailbox]:
    box = Mailbox()
    server = Controller(box, hostname="127.0.0.1", port=box.given["port"], ready_timeout=60)
    server.start()
    yield box
    server.stop()


def test_mail_has_standard_headers_and_correct_attachment_types(machine: Machine, mailbox: Mailbox) -> None:
    kinds = {"a.csv": "text/csv", "a.csv.gz": "application/gzip", "a.eml": "application/octet-stream"}
    machine.output("Send Mail", **mailbox.given, files=[machine.write(name, "x").name for name in kinds])
    (mail,) = mailbox.mails
    assert (mail["Date"].datetime.year >= 2025, mail["Message-ID"].endswith("@example.org>")) == (True, True)
    assert {file.get_filename(): file.get_content_type() for file in mail.iter_attachments()} == kinds


@pytest.mark.parametrize("subject", ["=?utf-8?q?a?= " * 9 + "é", "two  blanks " * 9 + "é"])
def test_mail_subject_and_text_arrive_unchanged(subject: str, machine: Machine, mailbox: Mailbox) -> None:
    machine.output("Send Mail", **mailbox.given | {"subject": subject, "text": "From here\n.\non"})
    (mail,) = mailbox.mails
    assert (mail["Subject"], mail.get_content().splitlines()) == (subject, ["From here", ".", "on"])


def test_malformed_recipient_fails_instead_of_being_dropped(machine: Machine, mailbox: Mailbox) -> None:
    given = mailbox.given | {"to": ["b@example.org c@example.org"]}
    assert machine.run("Send Mail", **given).has_failed_with("no valid address")
    assert mailbox.mails == []
