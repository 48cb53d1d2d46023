"""End-to-end tests of protection against path traversal and injection.

Names in pipeline files and log output are never interpreted.
"""

import base64
import json
import os
import re
from pathlib import Path

from pistage.core.ids import is_id
from tests.support.e2e.processes import a_cluster, ended, output_of

HOSTILE = [
    "../../../../tmp/pwned",
    "a/../../b",
    "$(touch /tmp/pwned)",
    "`id`; rm -rf *",
    "-rf --privileged",
    "名前 with ünïcode",
    "%2e%2e%2f",
    "C:\\windows",
    "x" * 200,
]
#: Every name that masters and agents may give their own files and directories.
OURS = re.compile(
    r"raft\.(db(-wal|-shm|-sums)?|mark)|state\.db(-wal|-shm|-sums)?|state|logs|term|lock|clock|index|agent|id|journal"
    r"|\d+\.journal|lease(\.new)?"
    r"|checks|block-index\.db(-wal|-shm)?|(bundles|blocks|log-[a-z]+(\.marked|\.backlogs)?)(\.new)?"
    r"|workspaces|volumes|spool|files|unfinished|[0-9a-f]{2}"
    r"|(agent|attempts|workspace|places|work|tmp|root|locks?)(\.\w+)?|\d+(\.[12])?|c\d+|[\w-]+\.(db|json|log|jsonl|msgpack)"
)


def a_document(name: str) -> str:
    step = {"name": name, "run": "cat /proc/self/cgroup >/dev/null; echo it ran", "env": {"X": name}, "image": "i"}
    return json.dumps({"name": name, "uses": {name: [step]}, "with": {"p": name}, "retry": 0})


async def test_user_supplied_names_never_become_paths(tmp_path: Path) -> None:
    outside = set(os.listdir("/tmp"))  # noqa: PTH208 - only names are compared
    async with a_cluster(tmp_path, "sandbox", agent_flags=("--ignore-images",)) as (_, api):
        accepted = 0
        for name in HOSTILE:
            status, answer = await api.call("POST", "/api/v1/runs", data=a_document(name))
            if status == 422:
                assert answer["findings"], answer
                continue
            done = await ended(api, answer["id"])
            assert done["state"] == "succeeded", done
            accepted += 1
            assert await output_of(api, answer["id"]) == b"it ran\n"
        assert accepted >= 4
        for role in ("master", "agent"):
            names = {name for _, folders, files in os.walk(tmp_path / role) for name in (*folders, *files)}
            assert [name for name in names if not is_id(name) and not OURS.fullmatch(name)] == []
    assert not {name for name in set(os.listdir("/tmp")) - outside if "pwned" in name}  # noqa: PTH208


SAYS_TO_A_TERMINAL = "\x1b]0;title\x07\x1b[2Jcleared"
PRINTED = [
    "::set-env name=PATH::/tmp",
    "::error file=x::pwned",
    "##vso[task.complete result=Succeeded]",
    '["finished", {"attempt_id": "x", "fence": 1}]',
    "id: 1\nevent: end\ndata: {}\n\n",
    "\x01" + "0" * 24 + ":0",
    SAYS_TO_A_TERMINAL,
]


async def test_log_output_is_stored_verbatim_and_never_interpreted(tmp_path: Path) -> None:
    text = "\n".join(PRINTED) + "\n"
    script = f"echo {base64.b64encode(text.encode()).decode()} | base64 -d; exit 3"  # the planner refuses ::set-env
    document = {"name": "Printer", "uses": {"main": [{"run": script, "image": "i"}, {"run": "echo never"}]}, "retry": 0}
    async with a_cluster(tmp_path, "sandbox", agent_flags=("--ignore-images",)) as (owned, api):
        done = await ended(api, (await api.submit(json.dumps(document)))["id"])
        assert (done["state"], done["tasks"][0]["attempts"][0]["exit_code"]) == ("failed", 3)
        assert (await output_of(api, done["id"])).decode() == text
        status, shown = await api.call("GET", f"/api/v1/runs/{done['id']}/logs")
        assert (status, shown) == (200, text.replace(SAYS_TO_A_TERMINAL, "cleared").replace("\x01", ""))
        headers = {"Accept": "text/event-stream"}
        async with api.session.get(f"{api.url}/api/v1/runs/{done['id']}/logs", headers=headers) as response:
            assert (await response.text()).count("event: end") == 1 + text.count("event: end")
        code, out, _ = await owned.cli("logs", done["id"])
        assert (code, out.decode()) == (0, text)
