"""Tests of device login: `pistage login` shows a code that the user confirms in a browser.

They cover the lookup, expiry and limits of these codes. The terminal identifies itself with a separate secret.
"""

import re

import pytest

from pistage.errors import PistageError
from pistage.master.access import device_codes
from pistage.master.access.device_codes import DeviceCodes


def test_code_lookup_ignores_case_and_separators_but_the_code_cannot_replace_the_secret() -> None:
    codes = DeviceCodes(lambda: 0.0)
    made, secret = codes.add("192.0.2.1", None)
    assert re.fullmatch("[B-Z]{4}-[B-Z]{4}", made.code)
    for typed in (made.code, made.code.lower(), made.code.replace("-", " "), made.code.replace("-", "")):
        assert codes.unconfirmed(typed) is made
    assert codes.of_secret(secret) is made
    with pytest.raises(PistageError, match="the code has expired"):
        codes.of_secret(made.code)


def test_code_expires_after_ten_minutes() -> None:
    times = [0.0]
    codes = DeviceCodes(lambda: times[-1])
    made, secret = codes.add("192.0.2.1", None)
    times.append(599.0)
    assert codes.of_secret(secret) is made
    times.append(600.0)
    with pytest.raises(PistageError, match="no pending login has this code"):
        codes.unconfirmed(made.code)
    with pytest.raises(PistageError, match="the code has expired"):
        codes.of_secret(secret)


def test_address_with_the_most_codes_loses_one_at_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_codes, "CODES_MAX", device_codes.PER_ORIGIN_MAX + 1)
    codes = DeviceCodes(lambda: 0.0)
    modest, _ = codes.add("192.0.2.1", None)
    greedy = [codes.add("192.0.2.2", None)[0] for _ in range(device_codes.PER_ORIGIN_MAX)]
    with pytest.raises(PistageError, match="has requested 20 codes"):
        codes.add("192.0.2.2", None)
    codes.add("192.0.2.3", None)
    assert codes.unconfirmed(modest.code) is modest
    assert codes.unconfirmed(greedy[1].code) is greedy[1]
    with pytest.raises(PistageError, match="no pending login has this code"):
        codes.unconfirmed(greedy[0].code)
