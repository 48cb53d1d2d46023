"""No push or schedule stops merely because time has passed, without a week's warning whose remedy works.

The provider knows when its tokens and CA really expire, and TLS checks certificates against the moved clock.
"""

from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.master.fakes import Api
from tests.support.year.certificates import check_dates_by_virtual_clock, moved_now
from tests.support.year.team import Team, a_team, call

WEEK = timedelta(days=7)
PRICES, WEB, NOTES = "shop/prices", "shop/web", "lead/notes"


@pytest.fixture(autouse=True)
def moved_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    check_dates_by_virtual_clock(monkeypatch)


async def test_a_team_works_for_five_years_from_the_console(tmp_path: Path) -> None:
    async with a_team(tmp_path, token_days=90, authority_days=365) as team:
        members = team.github.teams
        members |= {"lead": ("owners",), "dev": ()}
        await team.add_repository("lead", PRICES)
        await assert_working(team, "dev", PRICES)

        await live_until(team, days=8)  # nobody has logged in for over a week
        await assert_working(team, "dev", PRICES)

        members["newcomer"] = ("owners",)
        await team.add_repository("newcomer", WEB)
        await live_until(team, days=100)
        await assert_working(team, "newcomer", PRICES, WEB)

        del members["lead"], members["dev"]
        await live_until(team, days=396)
        await assert_working(team, "newcomer", PRICES, WEB)

        members.clear()
        members["successor"] = ()
        await live_until(team, days=5 * 365 + 2)
        await assert_working(team, "successor", PRICES, WEB)
        async with team.browser() as browser:
            assert await team.log_in(browser, "dev") == 403
            assert await team.log_in(browser, "successor") == 200


async def test_a_personal_repository_is_announced_a_week_before_it_stops(tmp_path: Path) -> None:
    async with a_team(tmp_path, token_days=90, authority_days=365) as team:
        team.github.teams["lead"] = ("owners",)
        await team.add_repository("lead", NOTES)
        assert await follow_warnings(team) == ["take_over_or_remove"]
        await team.move_to(team.began + timedelta(days=8))
        await assert_working(team, "lead", NOTES)


@pytest.mark.parametrize(
    ("days", "remedies"),
    [
        ({"token_days": 90, "authority_days": 365}, ["reconnect_provider"] * 2),
        ({"token_days": 365, "authority_days": 90}, ["replace_provider_ca"]),
    ],
)
async def test_a_team_that_ignores_a_warning_can_still_follow_it_later(
    tmp_path: Path, days: dict[str, int], remedies: list[str]
) -> None:
    async with a_team(tmp_path, **days) as team:
        team.github.teams["lead"] = ("owners",)
        await team.add_repository("lead", PRICES)
        await assert_working(team, "lead", PRICES)
        await team.move_to(team.began + timedelta(days=100))
        async with team.console_of("admin") as console:
            status, _ = await console.call("GET", "/api/v1/forges/git/repositories")
            assert status >= 400  # the provider really is out of reach
            assert all(" expired on " in one["message"] for one in await warnings_of(console))
        assert await follow_warnings(team) == remedies
        await assert_working(team, "lead", PRICES)


async def live_until(team: Team, *, days: int) -> None:
    """Move to a day after the set-up. Only `admin` logs in meanwhile, a week before each expiry at the provider."""
    end = team.began + timedelta(days=days)
    while (expiry := next_expiry(team)) - WEEK < end:
        await team.move_to(expiry - WEEK)
        assert await follow_warnings(team), f"nothing warns of the expiry at {expiry}"
        assert next_expiry(team) > expiry
    await team.move_to(end)


def next_expiry(team: Team) -> datetime:
    return min(team.github.tokens_end, team.github.authority.ends)


async def assert_working(team: Team, pusher: str, *paths: str) -> None:
    for path in paths:
        state, description = await team.push(path, pusher)
        assert state == "success", (moved_now() - team.began, description)
        state, reason = await team.next_night(path)
        assert state == "succeeded", (moved_now() - team.began, reason)


async def warnings_of(console: Api) -> list[dict[str, Any]]:
    """Return the warnings of the home page."""
    return (await call(console, "GET", "stops"))["items"]


async def follow_warnings(team: Team) -> list[str]:
    """Do what each warning on the home page says, and nothing else. Return the codes of the remedies."""
    async with team.console_of("admin") as console:
        remedies = [one["remedy"] for one in await warnings_of(console)]
        for remedy in remedies:
            match remedy:
                case {"code": "take_over_or_remove", "repository": name}:
                    await call(console, "POST", f"takeovers/{quote(name, safe='')}", kind="repository")
                case {"code": "reconnect_provider", "provider": "git"}:
                    await team.connect_provider(console, token_days=366)
                case {"code": "replace_provider_ca", "provider": "git"}:
                    team.github.renew_authority(days=1000)
                    await team.connect_provider(console, token_days=366)
                case _:
                    pytest.fail(f"the console cannot follow {remedy}")
        assert await warnings_of(console) == []
    return [one["code"] for one in remedies]
