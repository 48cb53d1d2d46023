"""Built-in notification formats for Slack, Teams, Discord and Mattermost: their webhook URLs and payloads.

All of these services acknowledge a message with a 2xx status.

Most strings in a message can come from external contributors. Payloads therefore put them in fields where the service
parses no markup. Characters that would start a mention or a link even there are replaced.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote

from pistage.core.notices import NoticeFormat
from pistage.core.values.lines import short_line
from pistage.value import Frozen

#: Limit for a whole message, in UTF-16 units. Discord allows the least, 2,000; Slack allows 3,000 and Teams 28 KB.
_UNITS_MAX: Final = 1_900
_HEADLINE_CHARS_MAX: Final = 240
_LINE_CHARS_MAX: Final = 400
_OPEN: Final = "Open in Pistage"
#: Mattermost expands `<!channel>` and `<URL|text>` even in code blocks. A backtick would end the block.
_DEFUSED: Final = str.maketrans({"<": "\u2039", "`": "'", "@": "@\u200b"})
_SUPPRESS_EMBEDS: Final = 4  # a Discord message flag


class ChatMessage(Frozen):
    """A human-readable notification for a chat service. `url` links to its page in the console, or is ""."""

    headline: str
    lines: tuple[str, ...]
    url: str


class _Chat(Frozen, kw_only=False):
    """A chat service such as Slack: the pattern that recognizes its webhook URLs, and the function that builds its
    messages.

    `may_want_json` is true if the pattern also matches URLs of other servers, which may expect Pistage's generic JSON
    notification instead.
    """

    webhook: str
    payload: Callable[[ChatMessage], Mapping[str, object]]
    may_want_json: bool = False


def format_at(url: str, *, is_new: bool) -> NoticeFormat:
    """Detect a notification channel's format, such as Slack or plain JSON, from its webhook URL.

    If the URL is ambiguous, an existing channel (`is_new` is false) continues to receive plain JSON.
    """
    address = url.partition("?")[0]
    for name, chat in _CHATS.items():
        may_detect = is_new or not chat.may_want_json
        if may_detect and re.fullmatch(chat.webhook, address):
            return name
    return "json"


def payload_of(message: ChatMessage, chat: NoticeFormat) -> Mapping[str, object]:
    """Build the JSON payload for a chat service, omitting lines that would exceed the size limit."""
    url = quote(message.url, safe=":/?=%[]")
    harmless = ChatMessage(headline=_harmless(message.headline, _HEADLINE_CHARS_MAX), lines=(), url=url)
    room = _UNITS_MAX - _units(_markdown(harmless))
    lines = []
    for line in filter(None, (_harmless(one, _LINE_CHARS_MAX) for one in message.lines)):
        if _units(line) < room:
            lines.append(line)
            room -= _units(line) + 1  # the line and its newline
    return _CHATS[chat].payload(ChatMessage(headline=harmless.headline, lines=tuple(lines), url=url))


def _harmless(text: str, chars_max: int) -> str:
    """Shorten `text` to one line that starts no mention or link. A zero-width space breaks up `@name` and `://`."""
    return short_line(text, chars_max).translate(_DEFUSED).replace("://", ":\u200b//")[:chars_max]


def _units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2


def _markdown(message: ChatMessage) -> str:
    headline = re.sub(r"[!-/:-@\[-`{-~]", r"\\\g<0>", message.headline)  # escapes all ASCII punctuation
    code_block = "\n".join(["\n```", *message.lines, "```"]) if message.lines else ""
    link = f"\n[{_OPEN}]({message.url})" if message.url else ""
    return f"**{headline}**" + code_block + link


def _slack(message: ChatMessage) -> Mapping[str, object]:
    texts: list[dict[str, object]] = [
        {"type": "plain_text", "text": "\n".join([message.headline, *message.lines]), "emoji": False}
    ]
    if message.url:
        texts.append({"type": "mrkdwn", "text": f"<{message.url}|{_OPEN}>", "verbatim": True})
    blocks = [{"type": "section", "text": text} for text in texts]
    return {"text": message.headline, "mrkdwn": False, "unfurl_links": False, "blocks": blocks}


def _teams(message: ChatMessage) -> Mapping[str, object]:
    """Build a Teams card. It uses TextRun elements because, unlike a TextBlock, they do not parse Markdown."""
    runs = [{"text": message.headline, "weight": "Bolder"}, *({"text": line} for line in message.lines)]
    card = {
        "type": "AdaptiveCard",
        "version": "1.4",
        "body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", **run}]} for run in runs],
        "actions": [{"type": "Action.OpenUrl", "title": _OPEN, "url": message.url}] if message.url else [],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


_CHATS: Final[Mapping[NoticeFormat, _Chat]] = {
    "slack": _Chat(r"https://hooks\.slack(-gov)?\.com/services/.+", _slack),
    "teams": _Chat(r"https://[\w.-]+\.api\.powerplatform\.com(:443)?/powerautomate/.+", _teams, may_want_json=True),
    "discord": _Chat(
        r"https://(\w+\.)?discord(app)?\.com/api(/v\d+)?/webhooks/\d+/[\w-]+/?",
        lambda message: {"content": _markdown(message), "allowed_mentions": {"parse": []}, "flags": _SUPPRESS_EMBEDS},
    ),
    "mattermost": _Chat(r".+/hooks/[a-z0-9]{26}", lambda message: {"text": _markdown(message)}, may_want_json=True),
}
