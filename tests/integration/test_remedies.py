"""Tests that each remedy has a hint, a view in the console and a row in the reference."""

import re

from pistage.errors import Code, PistageError
from pistage.remedies import RemedyCode
from tests.support.paths import ROOT

REFERENCE = (ROOT / "docs/reference/remedies.md").read_text(encoding="utf-8")
#: The documented fields of each code. What follows a field in parentheses describes it.
FIELDS = {
    code: re.findall(r"`(\w+)`", re.sub(r"\([^)]*\)", "", fields))
    for code, fields in re.findall(r"^\| `(\w+)` \|.*\|([^|]*)\|$", REFERENCE, re.MULTILINE)
}


def test_console_and_reference_know_exactly_the_declared_codes():
    views = (ROOT / "pistage/console/remedies.js").read_text(encoding="utf-8").split("const VIEWS = {")[1]
    shown = re.findall(r"^  (\w+)[:(,]", views.split("\n}\n")[0], re.MULTILINE)
    assert sorted(shown) == sorted(FIELDS) == sorted(RemedyCode)


def test_documented_fields_are_enough_for_each_hint():
    for code in RemedyCode:
        assert code.of(**dict.fromkeys(FIELDS[code], "x")).hint


def test_remedy_of_an_error_reaches_the_client_as_a_hint_and_as_data():
    remedy = RemedyCode.ADD_AGENT.of()
    sent = PistageError(Code.UNPLACEABLE, "no agent", remedy=remedy).to_problem()
    received = PistageError.from_problem(sent)
    assert received.hint == remedy.hint
    assert received.to_problem() == sent
    assert sent["remedy"] == {"code": "add_agent"}
