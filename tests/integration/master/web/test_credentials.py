"""Tests of how masters authenticate each other when TLS is enabled.

They use the cluster key, which only masters have. The cluster token, which agents also have, must not be enough to
impersonate a master.
"""

from pathlib import Path

import pytest

from pistage.client.tls import cluster_tls_context
from pistage.master.consensus.handshake import HELLO_PATH
from pistage.master.consensus.replica import Replica
from pistage.master.secrets.cluster_key import make_key_file, replace_key
from pistage.master.tls.certificates import read_authorities
from pistage.master.web.credentials import KEY_PROOFS, credential_of, headers_of_master
from tests.support.master.fakes import TOKEN, a_master


async def test_raft_routes_require_the_cluster_key_once_all_masters_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = make_key_file(tmp_path / "key"), replace_key(tmp_path / "key"), make_key_file(tmp_path / "foreign")
    old, new, foreign = (key.derive(f"masters {credential_of(TOKEN)}").hex() for key in keys)
    tls = cluster_tls_context(read_authorities(tmp_path / "key"))
    async with a_master(tmp_path / "m", tls="on", cluster_key_file=tmp_path / "key") as api:

        async def refusal(headers: dict[str, str]) -> str:
            async with api.session.get(api.url + HELLO_PATH, headers=headers, ssl=tls) as answer:
                return "" if answer.status == 200 else (await answer.json())["hint"]

        for proofs in ([old], [new], [foreign, new]):
            assert await refusal(headers_of_master(TOKEN, proofs)) == ""
        for proofs in ([], [foreign]):
            assert "the same cluster_key_file" in await refusal(headers_of_master(TOKEN, proofs))
        assert "only masters use /raft/" in await refusal({KEY_PROOFS: new})  # with the cluster token itself
        async with api.master.context.peers.http.get(api.url + HELLO_PATH) as answer:  # type: ignore[attr-defined]
            assert answer.status == 200
        monkeypatch.setattr(Replica, "command_version", 2)  # while one master still runs an earlier release
        assert await refusal(headers_of_master(TOKEN, [])) == ""
