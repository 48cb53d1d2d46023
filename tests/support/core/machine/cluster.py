"""A replicated state machine that a test drives directly with commands, without Raft."""

from dataclasses import replace
from typing import cast

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.features import Feature
from pistage.core.model import AgentInfo, Capacity, Result, State
from pistage.core.plans.plan import FailureClass, Plan
from pistage.errors import Code, PistageError
from tests.support.core.plans import a_plan
from tests.support.databases import open_database

FAILED = Result(state=State.FAILED, failure=FailureClass.FAILURE, exit_code=1, reason="exit code 1")
DONE = Result(state=State.SUCCEEDED, exit_code=0)


class Cluster:
    """A state machine with a log index and a clock that only this class moves."""

    def __init__(self) -> None:
        self.db = open_database()
        machine.create_tables(self.db)
        self.index = 0
        self.now = 1_000

    def apply(self, command: c.Command) -> machine.Outcome:
        self.index += 1
        self.db.execute("BEGIN")
        outcome = machine.apply(self.db, self.index, command)
        machine.set_position(self.db, machine.Position(index=self.index))
        self.db.execute("COMMIT")
        return outcome

    def submit(self, plan: Plan | None = None, run_id: str = "r1", **fields: object) -> machine.Outcome:
        return self.apply(
            c.SubmitRun(
                at=self.now, run_id=run_id, project="default", owner="o", plan=plan or a_plan(), source="", **fields
            )
        )

    def register(self, agent_id: str = "a1", incarnation: str = "i1", **capacity: int) -> int:
        room = Capacity(**({"cpus_milli": 4000, "memory_bytes": 1 << 30, "slots": 4} | capacity))
        info = AgentInfo(
            id=agent_id,
            name=agent_id,
            incarnation=incarnation,
            version="1",
            runtimes=("docker",),
            capacity=room,
            features=tuple(Feature),
        )
        outcome = self.apply(c.RegisterAgent(at=self.now, info=info))
        return int(str(outcome.value["epoch"]))

    def assign(self, task: str = "main", attempt_id: str = "t1", run_id: str = "r1", epoch: int = 1) -> machine.Outcome:
        """Assign one task, and return the outcome as if the assignment were its own command."""
        row = self.db.execute("SELECT position FROM task WHERE run_id = ? AND name = ?", (run_id, task)).fetchone()
        wanted = c.Assignment(
            attempt_id=attempt_id, run_id=run_id, position=row[0] if row else 99, agent_id="a1", agent_epoch=epoch
        )
        outcome = self.apply(c.AssignTasks(at=self.now, assignments=(wanted,)))
        refused = cast(dict[str, str], outcome.value["refused"])
        if attempt_id in refused:
            return replace(outcome, error=PistageError(Code.CONFLICT, refused[attempt_id]))
        return outcome

    def report(self, *events: c.AttemptEvent) -> machine.Outcome:
        return self.apply(c.RecordEvents(at=self.now, events=events))

    def finish(self, attempt_id: str, fence: int, result: Result = DONE) -> machine.Outcome:
        return self.report(
            c.Accepted(at=self.now, attempt_id=attempt_id, fence=fence, runtime="docker"),
            c.Finished(at=self.now, attempt_id=attempt_id, fence=fence, result=result),
        )

    def run_to(self, task: str, result: Result, run_id: str = "r1") -> machine.Outcome:
        attempt_id = f"{run_id}-{task}-{self.index}"
        outcome = self.assign(task, attempt_id, run_id)
        return self.finish(attempt_id, int(str(outcome.value["fence"])), result)

    def states(self, run_id: str = "r1") -> dict[str, str]:
        rows = self.db.execute("SELECT name, state FROM task WHERE run_id = ? ORDER BY position", (run_id,))
        return dict(rows.fetchall())

    def run(self, run_id: str = "r1") -> tuple[str, str]:
        return tuple(self.db.execute("SELECT state, sentence(reason) FROM run WHERE id = ?", (run_id,)).fetchone())  # type: ignore[return-value]

    def kinds(self, run_id: str = "r1") -> list[str]:
        return [kind for (kind,) in self.db.execute("SELECT kind FROM event WHERE run_id = ? ORDER BY id", (run_id,))]
