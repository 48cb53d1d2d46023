"""End-to-end test of the autoscaling recipe: a burst scales from zero and back while agents and the leader are killed.

The results are checked against files that the steps and the machines write themselves.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager, suppress

from tests.support import nightly, program
from tests.support.e2e.fleets import a_fleet, all_ended, attempts_of, submit_batch
from tests.support.e2e.masters import asking
from tests.support.e2e.processes import until
from tests.support.paths import ROOT

TASKS = nightly.seeds(8, 200)
DOOMED = range(2, TASKS, 20)  # the agents of their first attempts are killed
STEP = """
echo {{ .n }} $PISTAGE_AGENT >>DIR/begun
if [ {{ .doomed }}$PISTAGE_ATTEMPT = 11 ]; then kill -9 $(cat DIR/$PISTAGE_AGENT.pid); sleep 5; exit 1; fi
sleep 1
echo {{ .n }} $PISTAGE_AGENT >>DIR/ended
"""
MACHINE = f"""
[ -z "$PISTAGE_TOKEN$PISTAGE_TOKEN_FILE" ] || exit 99
echo $$ >$PISTAGE_NAME.pid
exec {shlex.join(program.PISTAGE)} serve --role agent --runtime host --allow-host-runtime --data-dir $PISTAGE_NAME
"""


def machines_in(directory):
    """Return the agents' process IDs and exit codes, by name."""
    log = (directory / "scaler.log").read_text()
    return (dict(re.findall(rf"agent=(\S+) {words}(-?\d+)", log)) for words in ("started pid=", "exited with "))


@contextmanager
def scaling(fleet, token):
    (fleet.directory / "token").write_bytes(token)
    options = ["--max", str(nightly.seeds(4, 10)), "--label", "pool=burst", "--idle", "5s", "--every", "0.5"]
    command = [sys.executable, ROOT / "conf/deploy/autoscale.py", *options, "--", "sh", "-c", MACHINE]
    env = fleet.environ | {"PISTAGE_TOKEN_FILE": "token"}
    with (
        (fleet.directory / "scaler.log").open("wb") as log,
        subprocess.Popen(command, env=env, cwd=fleet.directory, stderr=log) as scaler,
    ):
        try:
            yield
        finally:
            scaler.kill()
            started, exited = machines_in(fleet.directory)
            for name in started.keys() - exited.keys():
                with suppress(ProcessLookupError):
                    os.kill(int(started[name]), signal.SIGKILL)
            print((fleet.directory / "scaler.log").read_text()[-6000:])


async def test_single_use_agents_serve_a_burst_and_scale_back_to_zero(tmp_path):
    def written(name):
        return [tuple(line.split()) for line in (tmp_path / name).read_text().splitlines()]

    (tmp_path / "begun").touch()
    definition = {"name": "Burst", "agent": "pool=burst", "run": STEP.replace("DIR", str(tmp_path))}
    async with a_fleet(tmp_path, masters=3, master_flags=("--lease", "30s")) as (fleet, api), asking(fleet) as ask:

        async def is_empty():
            started, exited = machines_in(tmp_path)
            return started.keys() == exited.keys() and (await api.call("GET", "/api/v1/agents"))[1].get("items") == []

        other = await api.submit("name: Other\nagent: pool=other\nrun: x")
        run_ids = await submit_batch(api, definition, ({"n": n, "doomed": int(n in DOOMED)} for n in range(TASKS)))
        await fleet.cli("user", "add", "scaler", "--service", "--operator")
        _, token, _ = await fleet.cli(
            "token", "create", "--user", "scaler", "--scope", "autoscaler", "--label", "pool=burst"
        )
        with scaling(fleet, token):
            await until(lambda: len(written("begun")) >= TASKS // 2, 900)
            fleet.kill(await ask.leader())
            await until(lambda: len(written("begun")) >= TASKS + len(DOOMED), 900)
            api.url = fleet.urls[await ask.leader()]
            runs = await all_ended(api, run_ids)
            await until(is_empty)
        assert (await api.run(other["id"]))["state"] == "queued"

    assert {run["state"] for run in runs} == {"succeeded"}
    assert set(Counter(agent for _, agent in written("begun")).values()) == {1}
    assert set(Counter(one["agent_id"] for run in runs for one in attempts_of(run)).values()) == {1}
    assert sorted(int(n) for n, _ in written("ended")) == list(range(TASKS))
    cut_off = set(written("begun")) - set(written("ended"))
    assert sorted(int(n) for n, _ in cut_off) == list(DOOMED)
    _, exited = machines_in(tmp_path)
    assert {name: code for name, code in exited.items() if code != "0"} == {agent: "-9" for _, agent in cut_off}
