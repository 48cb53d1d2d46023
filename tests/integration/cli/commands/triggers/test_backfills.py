"""Tests of the CLI commands for backfills, which run a schedule for a range of past dates.

They run `cron backfill`, `cron show` and `cron run --at` against a real master. `ps` can filter runs by the event that
started them, such as a backfill.
"""

import json

import pytest

from pistage.cli.screen import terminal
from pistage.core.plans.git import GitEvent
from tests.support.cli.served_master import Served, Verb, served, verb  # noqa: F401 - fixtures

ORDERS = """
name: Orders
schedule: {cron: '30 2 * * *', timezone: Europe/Berlin, enabled: false}
with: {skip: true}
image: busybox
uses: {load: {when: not .skip or .schedule.date == '2025-03-31', run: load}}
"""
RANGE = "cron backfill Orders --from 2025-03-29 --to"


def test_a_backfill_is_previewed_followed_shown_and_cancelled(served: Served, verb: Verb) -> None:  # noqa: F811
    served.do(served.api.call("POST", "/api/v1/runs", data=ORDERS))
    assert verb("cron backfill Orders --from 2025-03-29")[0] == 2
    assert "has had no backfill" in verb("cron backfill Orders").err
    assert verb(f"{RANGE} 2025-03-30 --dry-run").out == "2025-03-29T02:30:00+01:00\n2025-03-30T03:00:00+02:00\n"
    code, _, err = verb(f"{RANGE} 2025-03-30")
    assert (code, "finished (2 of 2 succeeded, 0 failed, 0 running)" in err) == (0, True)
    assert json.loads(verb(f"{RANGE} 2025-03-31 --only missing --parallel 2 --detach --json").out)["total"] == 1
    assert "backfill  by cluster, 2025-03-29 to 2025-03-31 running (0 of 1" in verb("cron show Orders").out
    assert "its backfill continues" in verb("cron pause Orders").err
    assert "cluster cancelled the backfill" in verb("cron backfill Orders --cancel").err
    code, _, err = verb("cron backfill Orders")
    assert (code, "to continue: pistage schedule backfill Orders --resume" in err) == (1, True)
    assert verb("cron backfill Orders --resume --dry-run").out == "2025-03-31T02:30:00+02:00\n"
    for option, parallel in (("", 2), (" --parallel 1", 1)):
        assert json.loads(verb(f"cron backfill Orders --resume --dry-run --json{option}").out)["parallel"] == parallel
    assert "gaps      2025-03-30T03:00:00+02:00 to 2025-03-31T02:30:00+02:00 cancelled" in verb("cron show Orders").out
    advice = "to run the failed times: pistage schedule backfill Orders --from 2025-03-31 --to 2025-03-31 --only failed"
    assert advice in verb("cron show Orders").err
    assert "backfill Orders --from 2025-04-01 --to " in verb("cron resume Orders").err
    verb("cron pause Orders")
    run = json.loads(verb("cron run Orders --at 2025-03-01 --with skip=false --json").out)
    assert (run["state"], run["started_by"]["nominal"]) == ("queued", "2025-03-01T01:30:00.000Z")
    assert "by hand, as a backfill of schedule Orders" in verb("show Orders#1").out


def test_show_names_awaited_runs_and_retry_asks_after_a_correction(
    served: Served,  # noqa: F811
    verb: Verb,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    revenue = (
        ORDERS.replace("Orders", "Revenue").partition("uses")[0] + "uses: {w: {wait: {runs: Orders, timeout: 1h}}}"
    )
    for text in (ORDERS, revenue):
        served.do(served.api.call("POST", "/api/v1/runs", data=text))
    for name in ("Orders", "Revenue", "Orders"):
        run = json.loads(verb(f"schedule run {name} --at 2025-03-01 --json").out)
        served.do(served.api.ended(run["id"]))
    shown = verb("show Revenue#1").out
    assert "accepted Orders#1 of 2025-03-01 (replaced)" in shown
    assert "pistage retry 'Revenue#1' --from w" in shown

    code, _, err = verb("retry Orders#1 --yes --detach")
    assert code != 0 and "Orders#2 is a newer run" in err and "pistage schedule run Orders --at 2025-03-01" in err
    assert verb("retry Revenue#1 --detach").code == 0

    served.do(served.api.call("PUT", "/api/v1/actions/Tax", data="name: Tax\ntasks: {old: {wait: 0s}}"))
    _, run = served.do(served.api.call("POST", "/api/v1/runs", json={"action": "Tax"}))
    served.do(served.api.ended(run["id"]))
    served.do(served.api.call("PUT", "/api/v1/actions/Tax", data="name: Tax\ntasks: {new: {wait: 0s}}"))
    monkeypatch.setattr(terminal, "is_interactive", lambda: True)
    monkeypatch.setattr(terminal, "confirms", lambda _: False)
    assert "nothing was retried" in verb("retry Tax#1 --detach").err
    code, _, err = verb("retry Tax#1 --yes --detach")
    assert (code, err.count("warning: this retry uses the old code")) == (0, 1)


def test_ps_filters_by_every_event(verb: Verb) -> None:  # noqa: F811
    assert {verb(f"ps --event {event}")[0] for event in GitEvent} == {0}
