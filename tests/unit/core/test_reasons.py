"""Reasons as codes with fields: their stored form, their sentences and their reference page."""

import re
from random import Random
from types import SimpleNamespace

import pytest

from pistage.core import commands as c
from pistage.core.machine.stored_reasons import RELEASED_TEXT
from pistage.core.model import Result, State
from pistage.core.reason_sentences import SENTENCES, cause_of, sentence_of
from pistage.core.reasons import JSON_MARK, Reason, ReasonCode
from pistage.core.wording import WORDINGS, displayed
from tests.support.core.machine.cluster import Cluster
from tests.support.paths import ROOT

ROWS = re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", (ROOT / "docs/reference/reasons.md").read_text(), re.MULTILINE)
FIELDS = {code: re.findall(r"`(\w+)`", fields) for code, fields in ROWS}
SAMPLES = {"count": 2, "more": 1, "total": 9, "timeout_s": 1.5, "every_s": 60, "run": "CI#3"}


@pytest.mark.parametrize("code", ReasonCode)
def test_the_documented_fields_give_the_released_sentence(code: ReasonCode) -> None:
    fields = SimpleNamespace(**{name: SAMPLES.get(name, name) for name in FIELDS[code]})
    assert "message" in FIELDS[code] or SENTENCES[code](fields)
    if code in RELEASED_TEXT:
        assert SENTENCES[code](fields) == displayed(RELEASED_TEXT[code](fields))


def test_the_tables_of_released_text_do_not_grow() -> None:
    assert (len(WORDINGS), len(RELEASED_TEXT)) == (96, 27), "add a ReasonCode with a sentence instead"


def test_any_text_survives_as_a_message_and_can_be_shown() -> None:
    rng, parts = Random(0), [JSON_MARK, '{"code":"kept"', '{"code":"text"', ',"message":1', "}", "[", "é\\"]
    for _ in range(3000):
        text = JSON_MARK * rng.randrange(2) + "".join(rng.choices(parts, k=rng.randrange(4)))
        reason = ReasonCode.TEXT.of(message=text)
        assert Reason.load(ReasonCode.TASK_ENDED.of(task="a", cause=reason).dump()).fields["cause"] == reason
        assert sentence_of(text) == sentence_of(reason.dump()) == text


def test_old_rows_have_the_codes_that_the_console_needs() -> None:
    assert cause_of("reused from CI#3") == {"code": "reused", "run": "CI#3"}
    assert cause_of("task 'a': no") == {"code": "task_ended", "task": "a", "cause": {"code": "text", "message": "no"}}


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize(
    "fields", ['"text"', '"reused"', '"text","message":1', '"no_failure"', '"kept","a":NaN', r'"kept","a":"\ud800"']
)
def test_text_that_resembles_a_code_cannot_stop_or_split_a_mixed_cluster(fields: str, is_upgraded: bool) -> None:
    cluster, text = Cluster(), f'{JSON_MARK}{{"code":{fields}}}'
    cluster.apply(c.RaiseVersion(command_version=6))
    cluster.register()
    cluster.submit()
    fence = cluster.assign().value["fence"]
    cluster.apply(c.CancelRun(run_id="r1", owner="ada", reason=text))
    cluster.apply(c.RaiseVersion(command_version=6 + is_upgraded))
    cluster.finish("t1", fence, Result(state=State.CANCELLED, reason=text))
    [(state, stored)] = cluster.db.execute("SELECT state, reason FROM run")
    assert state == "cancelled" and cause_of(stored) and (is_upgraded or stored == text)
