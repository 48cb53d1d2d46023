"""Password hashing with Argon2id, and the queue that limits and orders concurrent password checks."""

import asyncio
import sys
import threading
from collections.abc import Iterator

import pytest

from pistage.errors import Code, PistageError
from pistage.master.access import passwords
from pistage.master.access.login_throttle import FREE_TRIES
from pistage.master.access.passwords import AT_ONCE, WAITING_MAX, Passwords
from tests.support.waiting import until

RIGHT = "correct horse battery"


class HeldChecks:
    """A fake Argon2id check that records each password and blocks until the test releases it."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.may_end = threading.Semaphore(0)

    def __call__(self, password: str, stored: str | None) -> bool:
        self.begun.append(password)
        assert self.may_end.acquire(timeout=120)
        return password == stored


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> Iterator[HeldChecks]:
    monkeypatch.setattr(passwords, "verify_password", checks := HeldChecks())
    yield checks
    checks.may_end.release(1000)


async def outcome_of(work: Passwords, user: str, password: str, address: str) -> bool | Code:
    try:
        return await work.check(user, password, RIGHT, address)
    except PistageError as refusal:
        return refusal.code


async def test_password_is_normalized_and_hashed_with_salted_argon2id() -> None:
    work, composed = Passwords(), "caf\u00e9 au lait, please"
    stored = await work.hash(composed)
    assert stored.startswith("$argon2id$v=19$m=19456,t=2,p=1$")
    assert stored != await work.hash(composed)
    assert await work.check("ada", "cafe\u0301 au lait, please", stored, "here")
    assert not await work.check("ada", "cafe au lait, please", stored, "here")


@pytest.mark.parametrize("password", ["", "x" * 11, "e\u0301" * 11, "x" * 257])
async def test_new_password_must_have_12_to_256_characters(password: str) -> None:
    with pytest.raises(PistageError, match="a password must have 12 to 256 characters"):
        await Passwords().hash(password)


def test_missing_password_hash_is_replaced_by_an_equally_slow_dummy() -> None:
    real, stand_in = passwords.hash_of(RIGHT).split("$"), passwords._hash_of_nothing().split("$")
    assert (real[:4], [len(part) for part in real]) == (stand_in[:4], [len(part) for part in stand_in])
    assert not any(passwords.verify_password(password, stored) for password in ("", RIGHT) for stored in ("", None))


def test_other_threads_run_while_a_password_is_checked() -> None:
    """The switch interval is too long for Python to preempt a thread, so this thread continues only if the library
    releases the GIL.
    """
    stored, checked = passwords.hash_of(RIGHT), []
    passwords.verify_password(RIGHT, stored)  # warm up: its imports also release the GIL
    is_seen = False

    def check() -> None:
        while not is_seen and len(checked) < 200:
            checked.append(passwords.verify_password(RIGHT, stored))

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    try:
        (thread := threading.Thread(target=check)).start()
        is_seen = True
        thread.join()
    finally:
        sys.setswitchinterval(interval_s)
    assert len(checked) < 200


@pytest.mark.real_clock("polls while a thread is blocked")
async def test_login_flood_does_not_starve_other_addresses(held: HeldChecks) -> None:
    work = Passwords()
    async with asyncio.TaskGroup() as tasks:
        flood = [tasks.create_task(outcome_of(work, f"user-{n}", "guess", "192.0.2.1")) for n in range(200)]
        refused = 200 - AT_ONCE - WAITING_MAX
        await until(lambda: sum(one.done() for one in flood) == refused and len(held.begun) == AT_ONCE)
        own = tasks.create_task(outcome_of(work, "user-0", RIGHT, "192.0.2.2"))
        await until(lambda: sum(one.done() for one in flood) == refused + 1)
        held.may_end.release(2)
        await until(lambda: len(held.begun) == AT_ONCE + 2)
        assert RIGHT in held.begun
        held.may_end.release(1000)
    assert own.result() is True
    assert {one.result() for one in flood} == {False, Code.UNAVAILABLE}


async def test_concurrent_password_guesses_are_throttled(held: HeldChecks) -> None:
    work = Passwords(lambda: 0.0)
    held.may_end.release(1000)
    outcomes = await asyncio.gather(*(outcome_of(work, "ada", "guess", "192.0.2.1") for _ in range(50)))
    assert (outcomes.count(False), outcomes.count(Code.FORBIDDEN)) == (FREE_TRIES, 50 - FREE_TRIES)


@pytest.mark.real_clock("polls while a thread is blocked")
async def test_disconnected_clients_free_their_queue_slots(held: HeldChecks) -> None:
    work = Passwords()
    async with asyncio.TaskGroup() as tasks:
        gone = [tasks.create_task(outcome_of(work, f"user-{n}", "guess", "192.0.2.1")) for n in range(10)]
        await until(lambda: len(held.begun) == AT_ONCE)
        for one in gone:
            one.cancel()
        await until(lambda: sum(one.done() for one in gone) == 10 - AT_ONCE)  # a thread cannot be interrupted
        held.may_end.release(AT_ONCE)
    async with asyncio.TaskGroup() as tasks:
        later = [tasks.create_task(outcome_of(work, "ada", RIGHT, "192.0.2.1")) for _ in range(AT_ONCE)]
        await until(lambda: len(held.begun) == 2 * AT_ONCE)
        held.may_end.release(AT_ONCE)
    assert all(one.result() is True for one in later)
