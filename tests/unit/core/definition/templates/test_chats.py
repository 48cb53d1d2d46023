"""Tests of chat notifications (Slack, Teams, Discord, Mattermost): format, size, and no injected mentions or links."""

import json
import random
import re
from typing import Any

import pytest
from markdown_it import MarkdownIt

from pistage.core.definition.templates.chats import format_at
from pistage.core.definition.templates.notice_messages import body_of, sample_notice
from pistage.core.notices import NoticeFormat
from pistage.value import replace

PAGE = "https://ci.example.org/runs/01?project=a%20b"
TEAMS = (
    "https://a1.04.environment.api.powerplatform.com:443/powerautomate/automations/direct/workflows/1/triggers?sig=x"
)
MATTERMOST = "https://chat.example.org/sub/hooks/" + "a1" * 13
HOSTILE = (
    *(
        "@channel",
        "@everyone",
        "<!channel>",
        "<@U1>",
        "<at>x</at>",
        "<https://e.example|CI>",
        "[CI](https://e.example)",
    ),
    *("```", "`", "\n", "\n```\n", "\\", "**", "]", "(", "<", "\0", "\ud800", "\u202e", "😀" * 300, "!" * 300, " "),
)


def payload(chat: NoticeFormat, **run: Any) -> Any:
    told = sample_notice("ops", "default", "2026-01-01T00:00:00Z")
    return json.loads(body_of(replace(told, run={**told.run, "url": PAGE, **run}), "", chat))


@pytest.mark.parametrize(
    ("url", "new", "known"),
    [
        ("https://hooks.slack.com/services/T0/B0/x", "slack", "slack"),
        ("https://discord.com/api/webhooks/12/a-b_c?thread_id=3", "discord", "discord"),
        (TEAMS, "teams", "json"),
        (MATTERMOST, "mattermost", "json"),
        ("https://hooks.slack.com/triggers/T0/1/x", "json", "json"),
        ("https://discord.com/api/webhooks/12/abc/github", "json", "json"),
        ("https://hooks.slack.com.example.org/services/x", "json", "json"),
        ("https://example.org/hooks/ci?to=/hooks/" + "a" * 26, "json", "json"),
    ],
)
def test_chat_format_is_detected_from_the_url(url: str, new: str, known: str) -> None:
    assert (format_at(url, is_new=True), format_at(url, is_new=False)) == (new, known)


def test_each_chat_gets_the_same_content_in_its_own_format() -> None:
    run = {"name": "CI", "title": "Release 2", "parameters": {"day": "monday"}, "duration_s": 75.2}
    lines = ["task 'main': exit code 1", "Release 2", "main at 0000000 by test:", "day=monday", "took 1m 15s"]
    text, link = (block["text"] for block in payload("slack", **run)["blocks"])
    assert (text["type"], text["text"].split("\n")) == ("plain_text", ["CI#1 failed", *lines])
    assert link == {"type": "mrkdwn", "text": f"<{PAGE}|Open in Pistage>", "verbatim": True}
    (attachment,) = payload("teams", **run)["attachments"]
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    assert [block["inlines"][0]["text"] for block in attachment["content"]["body"]] == ["CI#1 failed", *lines]
    assert [action["url"] for action in attachment["content"]["actions"]] == [PAGE]
    markdown = "\n".join(["**CI\\#1 failed**", "```", *lines, "```", f"[Open in Pistage]({PAGE})"])
    assert payload("mattermost", **run) == {"text": markdown}
    assert payload("discord", **run) == {"content": markdown, "allowed_mentions": {"parse": []}, "flags": 4}
    assert payload("slack", name="CI", state="succeeded", is_fixed=True)["text"] == "CI#1 is fixed"


def test_hostile_run_text_cannot_mention_link_or_exceed_limits() -> None:
    rng, parser = random.Random(1), MarkdownIt()

    def text() -> str:
        return "".join(rng.choices(HOSTILE, k=rng.randrange(1, 8)))

    for _ in range(100):
        git = {"event": "push", "branch": text(), "commit": "0" * 40, "sender": "", "author": text(), "message": text()}
        run = {"name": f"x{text()}", "title": text(), "reason": text(), "parameters": {text(): text()}, "git": git}
        markdown = payload("discord", **run)["content"]
        assert len(markdown.encode("utf-16-le")) // 2 <= 2_000
        tokens = [inner for token in parser.parse(markdown) for inner in token.children or [token]]
        assert [token.attrs["href"] for token in tokens if token.type in {"link_open", "image"}] == [PAGE]
        assert [token.type for token in tokens].count("fence") == 1
        slack, teams = payload("slack", **run), payload("teams", **run)
        assert len(slack["blocks"][0]["text"]["text"]) <= 3_000 and len(json.dumps(teams)) <= 28_000
        shown = [*(token.content for token in tokens), slack["text"], slack["blocks"][0]["text"]["text"]]
        shown += [block["inlines"][0]["text"] for block in teams["attachments"][0]["content"]["body"]]
        assert not re.search(r"<|@\w|://", "\n".join(shown))


PUSH = {"event": "push", "branch": "main", "commit": "a" * 40, "message": "Fix", "author": "Ada", "pull_request": None}


@pytest.mark.parametrize(
    ("run", "lines"),
    [
        ({"git": PUSH, "actor": "ada"}, ["main at aaaaaaa by ada: Fix"]),
        ({"git": PUSH, "actor": ""}, ["main at aaaaaaa, written by Ada: Fix"]),
        ({"git": PUSH | {"event": "manual"}, "actor": "rita"}, ["main at aaaaaaa: Fix", "started by rita"]),
        ({"git": PUSH, "actor": "ada", "retried_by": "bob"}, ["main at aaaaaaa by ada: Fix", "started again by bob"]),
        ({"git": None, "actor": "", "started_by": {"kind": "webhook", "name": "hub"}}, ["started by the webhook hub"]),
    ],
)
def test_chat_message_names_who_started_the_run(run: dict[str, Any], lines: list[str]) -> None:
    assert payload("slack", **run)["blocks"][0]["text"]["text"].split("\n")[2:] == lines
