"""`doctor` reports what expires soon, and fails once something has expired."""

import json
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest

from pistage.cli.commands import doctor
from pistage.core import commands as c
from pistage.core.repositories.settings import Repository
from tests.support.cli.served_master import Served, Verb
from tests.support.master.repositories import NOWHERE
from tests.support.master.users import propose
from tests.support.year.certificates import DatedAuthority, moved_now


@pytest.mark.parametrize(("days", "verdict"), [(10, "note"), (-1, "bad")])
def test_doctor_names_an_expiry_and_its_remedy(
    served: Served,
    verb: Verb,
    monkeypatch: pytest.MonkeyPatch,
    days: int,
    verdict: str,
) -> None:
    async def no_runtimes(*_: object) -> AsyncIterator[doctor.Check]:
        yield doctor.Check(name="engine", verdict="note", text="not looked for")

    monkeypatch.setattr(doctor, "_runtimes", no_runtimes)
    authority = DatedAuthority("Shop CA", moved_now() + timedelta(days=days), age_days=100)
    settings = Repository(url=NOWHERE, authority=authority.pem)
    command = c.PutRepository(id="r", project="default", owner="cluster", name="tools", repository=settings)
    served.do(propose(served.api, command))
    (check,) = [one for one in json.loads(verb("doctor -o json").out) if one["name"] == "expiry"]
    fact = f"the CA certificate CN=Shop CA of the repository tools {'expires' if days > 0 else 'expired'}"
    assert (check["verdict"], check["text"]) == (verdict, f"{fact} on {authority.ends:%F} (UTC)")
    assert "`pistage repo add tools --url " in check["hint"]
