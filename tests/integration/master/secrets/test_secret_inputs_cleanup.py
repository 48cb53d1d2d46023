"""Tests of when secret inputs are stored again or deleted, and when passwords must stay in a pipeline file."""

import asyncio
from pathlib import Path

from pistage import wire
from pistage.background import running
from pistage.core.commands import KeepGiven, versions
from pistage.errors import Code, PistageError
from pistage.master.secrets.cluster_key import ClusterKey
from pistage.master.secrets.secret_inputs import SecretInputStore
from pistage.master.secrets.store import SecretStore
from tests.support.core.machine.local_replica import LocalReplica

HOUR_MS = 3_600_000


def inputs_of(replica: LocalReplica) -> SecretInputStore:
    return SecretInputStore(replica, SecretStore(replica, [ClusterKey(bytes(32))]))


async def test_a_resubmitted_value_is_stored_again_only_if_its_deletion_is_near() -> None:
    inputs, now = inputs_of(replica := LocalReplica()), wire.now_ms()
    for name, age_hours in (("given:old", 13), ("given:recent", 11)):
        replica.now = now - age_hours * HOUR_MS
        await inputs.keep("default", {name: "value"}, "ada")
    replica.now, index = now, replica.index
    for _ in range(2):
        await inputs.keep("default", {"given:old": "value", "given:recent": "value"}, "ada")
    assert replica.db.execute("SELECT name FROM secret WHERE at = ?", (now,)).fetchall() == [("given:old",)]
    assert replica.index == index + 1


async def test_a_password_that_an_older_master_needs_is_remembered_for_later_encryption() -> None:
    inputs = inputs_of(replica := LocalReplica())
    assert inputs.has_passwords_left
    inputs.has_passwords_left, replica.command_version = False, versions.SINCE[KeepGiven] - 1
    for text in ("image: a\n", "image: a\nauthConfig:\n  username: u\n  password: hunter2\n"):
        assert await inputs.take_passwords(text, "default", "ada") == text
        assert inputs.has_passwords_left is ("password" in text)
    replica.command_version += 1
    assert await inputs.may_take_passwords()


async def test_a_daily_search_deletes_values_that_are_a_day_old_and_is_retried_after_an_hour(tmp_path: Path) -> None:
    inputs, start_ms, searches = inputs_of(LocalReplica()), wire.now_ms(), []

    async def forget(since: int) -> None:
        searches.append((round((wire.now_ms() - start_ms) / HOUR_MS), round((wire.now_ms() - since) / HOUR_MS)))
        if len(searches) == 1:
            raise PistageError(Code.UNAVAILABLE, "no quorum")

    inputs.forget = forget
    async with running(inputs.serve(tmp_path)):
        await asyncio.sleep(30 * 3_600)
    assert searches == [(1, 24), (2, 24), (26, 24)]  # the time and the minimum age, in hours
