"""Fuzz tests of the URLs and message templates with which notifications about runs are sent."""

import random
from urllib.parse import urlsplit

from yarl import URL

from pistage.core import limits
from pistage.core.definition.templates.notice_messages import body_of, problem_of_body
from pistage.core.notices import problem_of_url
from pistage.core.ssrf import literal_in
from tests.support.core.notices import TOLD


def test_accepted_urls_have_the_same_host_for_every_parser() -> None:
    rng = random.Random(3)
    pieces = [
        "http",
        "https",
        "://",
        "/",
        "@",
        ":",
        "?",
        "#",
        "\\",
        "[",
        "]",
        "%",
        "127.0.0.1",
        "::1",
        "a.example",
        "0x7f",
        "1",
        ".",
        "80",
        " ",
        "\t",
        "\u3002",
        "\uff0e",
        "&",
        ";",
        "\u00ad",
        "localhost",
        "%2f",
        "%40",
    ]
    passed = 0
    for _ in range(60_000):
        url = rng.choice(["http://", "https://", ""]) + "".join(rng.choices(pieces, k=rng.randrange(1, 8)))
        if problem_of_url(url) is None:
            passed += 1
            sent = URL(url, encoded=True)
            assert sent.raw_host == urlsplit(url).hostname, url
            assert sent.user is None and sent.scheme in {"http", "https"}
            literal_in(sent.raw_host or "")  # must not raise: the host is a name or an address
    assert passed > 1_000


def test_random_notification_templates_respect_the_size_limit() -> None:
    rng = random.Random(11)
    pieces = [
        "{{",
        "}}",
        "{%",
        "%}",
        "if",
        "endif",
        "else",
        " run",
        ".name",
        ".reason",
        " tasks",
        "[0]",
        "|",
        "tojson",
        "replace('a', run)",
        "~",
        "+",
        "(",
        ")",
        "'x'",
        " or ",
        "{% raw %}",
        "upper",
        "join(run.name)",
        "-",
    ]
    made = 0
    for _ in range(20_000):
        template = "".join(rng.choices(pieces, k=rng.randrange(1, 14)))
        if problem_of_body(template) is not None:
            continue
        assert len(body_of(TOLD, template)) <= limits.NOTICE_BODY_BYTES_MAX
        made += 1
    assert made > 500
