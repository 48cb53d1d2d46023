"""End-to-end test of following live logs while the leader of three masters is killed.

It uses `pistage run` and `pistage logs -f`.
"""

from pathlib import Path

from tests.support.e2e.fleets import Fleet
from tests.support.e2e.masters import asking
from tests.support.e2e.processes import until
from tests.support.e2e.terminals import in_a_terminal, said

COUNT = """
name: Count
retry: 0
run: seq 1 100; until [ -e {gate} ]; do sleep 0.1; done; seq 101 200
"""


async def test_followed_logs_arrive_exactly_once_across_a_leader_kill(tmp_path: Path) -> None:
    masters = Fleet(tmp_path, masters=3)
    definition, gate, of_run, of_logs = (tmp_path / name for name in ("count.yaml", "gate", "run.log", "logs.log"))
    definition.write_text(COUNT.format(gate=gate))
    try:
        for name in masters.founders:
            masters.serve(name)
        masters.start_agent()
        async with asking(masters) as asked:
            leader = await asked.leader()
        async with in_a_terminal(masters.environ, of_run, "run", str(definition)) as run:
            await said(run, of_run, "100\n")
            async with in_a_terminal(masters.environ, of_logs, "logs", "-f", "Count#1") as logs:
                await said(logs, of_logs, "100\n")
                masters.kill(leader)
                gate.touch()
                await until(lambda: None not in {run.poll(), logs.poll()})
        for process, log in ((run, of_run), (logs, of_logs)):
            printed = [line.rpartition(" | ")[2] for line in log.read_text().splitlines()]
            assert [int(text) for text in printed if text.isdigit()] == list(range(1, 201)), log.read_text()
            assert process.returncode == 0, log.read_text()
    finally:
        masters.stop_all()
