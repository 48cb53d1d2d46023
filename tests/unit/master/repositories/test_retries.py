"""Which failed statuses or comments a round retries, and how long rounds are apart."""

from pistage.errors import Code, PistageError
from pistage.master.repositories.retries import RetryProbes, retry_delay_s

REFUSAL, OUTAGE = PistageError(Code.CONFLICT, "refused"), PistageError(Code.UNAVAILABLE, "down")


def tried_in_round(probes: RetryProbes, outcomes: dict[str, PistageError | None]) -> str:
    tried = ""
    for key in probes.begin_round(outcomes):
        if probes.admits(key):
            probes.note(key, outcomes[key])
            tried += key
    return tried


def test_refused_posts_take_turns_as_the_probe() -> None:
    probes = RetryProbes()
    assert [tried_in_round(probes, dict.fromkeys("abc", REFUSAL)) for _ in range(5)] == ["abc", "a", "b", "c", "a"]
    assert (tried_in_round(probes, dict.fromkeys("abc")), probes.problem) == ("bca", None)


def test_new_and_temporarily_failed_posts_do_not_wait_behind_refused_ones() -> None:
    probes, refused = RetryProbes(), dict.fromkeys("abc", REFUSAL)
    tried_in_round(probes, refused)
    assert (tried_in_round(probes, refused | {"d": OUTAGE}), probes.problem) == ("da", OUTAGE)
    assert (tried_in_round(probes, refused | {"d": None}), probes.problem) == ("bd", REFUSAL)


def test_a_lasting_refusal_is_repeated_less_often_than_an_outage() -> None:
    assert retry_delay_s(20, OUTAGE) == 120
    assert 480 <= retry_delay_s(20, REFUSAL) <= 720
