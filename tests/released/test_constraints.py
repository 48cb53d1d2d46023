"""Settings, bodies, documents and messages accept and refuse what they did in the release that used pydantic."""

from pathlib import Path

from tests.released.constraints import constraints

#: Fields of foreign documents that also took what no program writes: base64 beyond ASCII, an infinite time.
STRICTER = {
    "agent.runtimes.kubernetes.api.kubeconfig.ServerEntry.certificate-authority-data",
    "agent.runtimes.kubernetes.api.kubeconfig.UserEntry.client-certificate-data",
    "agent.runtimes.kubernetes.api.kubeconfig.UserEntry.client-key-data",
    "agent.runtimes.oci.images.directory.LayerRecord.made_at",
}


def test_every_field_accepts_and_refuses_the_same() -> None:
    lines = Path(__file__).with_name("constraints-a0cac2ee.txt").read_text(encoding="ascii").splitlines()
    released, today = dict(line.split(" ", 1) for line in lines), constraints()
    assert len(released) > 400
    assert {name for name, text in released.items() if today.get(name) != text} == STRICTER
    for name in STRICTER:
        assert all(was == "x" for was, now in zip(released[name], today[name], strict=True) if now == "x"), name
