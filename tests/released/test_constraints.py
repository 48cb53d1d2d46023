"""Tests that input validation stays backward compatible with earlier releases.

Settings, request bodies, documents and messages must accept and reject the same values as before.
"""

from pathlib import Path

import pytest

from tests.released.constraints import constraints

RECORDS = sorted(Path(__file__).parent.glob("constraints-*.txt"))
#: Fields of external documents that used to accept values that no program writes: non-ASCII base64 and an infinite
#: time.
STRICTER = {
    "agent.runtimes.kubernetes.api.kubeconfig.ServerEntry.certificate-authority-data",
    "agent.runtimes.kubernetes.api.kubeconfig.UserEntry.client-certificate-data",
    "agent.runtimes.kubernetes.api.kubeconfig.UserEntry.client-key-data",
    "agent.runtimes.oci.images.directory.LayerRecord.made_at",
}
#: The released name of a module that has moved, and its current name.
MOVED = ("agent.runtimes.oci.images.archives.", "agent.runtimes.common.registry.archives.")


@pytest.fixture(scope="module")
def today() -> dict[str, str]:
    return constraints()


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_every_field_accepts_the_same_values_as_the_release(record: Path, today: dict[str, str]) -> None:
    lines = record.read_text(encoding="ascii").replace(*MOVED).splitlines()
    stricter = STRICTER if record.stem == "constraints-a0cac2ee" else set()
    released = dict(line.split(" ", 1) for line in lines)
    assert len(released) > 400
    assert {name for name, text in released.items() if today.get(name) != text} == stricter
    for name in stricter:
        assert all(was == "x" for was, now in zip(released[name], today[name], strict=True) if now == "x"), name
