"""Tests of when secret inputs are stored again, and when passwords must stay in a pipeline file."""

from pistage import wire
from pistage.core.commands import KeepGiven, versions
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
