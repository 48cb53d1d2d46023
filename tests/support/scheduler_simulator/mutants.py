"""Mutants: deliberate bugs in the scheduler and the state machine. The scheduler simulator must detect each one.

This module must be loaded before the code that it mutates, so it imports only `import_hook`. Bugs that need many
coincidences have their own tests instead: co-located tasks that do not get more memory when one of them needs it
(`tests/unit/core/scheduler/test_colocation.py`), a slot that runs hold open for each other
(`test_rejected_placements.py`), and a run that ends while a wait is checked (`test_waits.py`).
"""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass

from tests.support.raft_simulator.import_hook import Edit, install

VIEW = "pistage.core.scheduler."
STATE = "pistage.core.machine."
_TASK_BUILDER = "pistage.core.definition.planner.task_builder"


@dataclass(frozen=True, slots=True)
class Mutant:
    """A bug, defined as a replacement of one or two source lines."""

    name: str
    bug: str
    edits: tuple[Edit, ...]

    def install(self) -> None:
        """Inject the bug into this process. Raise RuntimeError if its modules are already imported."""
        install(self.edits)


def print_table(simulator: str, chosen: list[Mutant], seeds: str) -> int:
    """Run each mutant in its own process, because imports cannot be undone. Print the results and return the exit
    code.
    """
    print(f"{'mutant':36} {'seed':>5}  fell")
    alive = []
    for name, bug in ((one.name, one.bug) for one in chosen):
        command = [sys.executable, "-m", simulator, "--seeds", seeds, "--mutant", name]
        done = subprocess.run(command, capture_output=True, text=True, timeout=3_600, check=False)
        found = [line for line in done.stdout.splitlines() if line.startswith("seed ")]
        if not found:
            alive.append(name)
        seed, _, rest = found[0].removeprefix("seed ").partition(": ") if found else ("-", "", "ALIVE")
        print(f"{name:36} {seed:>5}  {rest.partition(':')[0]:10} {bug}", flush=True)
        if done.returncode not in (0, 1):
            print(done.stderr)
    print(f"{len(chosen) - len(alive)} of {len(chosen)} killed by seeds {seeds}")
    return 1 if alive else 0


def _view(name: str, bug: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, bug, ((VIEW + module, old, new),))


def _state(name: str, bug: str, module: str, old: str, new: str) -> Mutant:
    return Mutant(name, bug, ((STATE + module, old, new),))


#: These run in `effects_world`. The first four are the rules of 0.7.0.
OF_EFFECTS = (
    Mutant(
        "effects-are-retried",
        "a task with effects has the default retries",
        ((_TASK_BUILDER, "if not self.has_effects and not self.has_unrepeatable_action:", "if True:"),),
    ),
    Mutant(
        "retry-0-spares-losses",
        "a task with `retry: 0` is retried after its agent is lost",
        ((_TASK_BUILDER, "if retry is not None and retry.limit == 0:", "if False:"),),
    ),
    _state(
        "retries-overlap",
        "a run is retried while another retry is unfinished",
        "runs.retry_rivals",
        "    (_UNFINISHED_RETRY, _unfinished_retry_error),\n",
        "",
    ),
    _state(
        "retries-undo-a-date",
        "a run is retried although its date has a newer result",
        "runs.retry_rivals",
        "    (_NEWER_RUN, _newer_run_error),\n",
        "",
    ),
    _state(
        "unreported-is-unbegun",
        "a step counts as begun only if its start was reported",
        "runs.attempts",
        "return has_unknown_steps and ",
        "return False and ",
    ),
)
#: These run in `waiting_world`.
OF_WAITS = (
    _state(
        "wait-is-not-woken",
        "the end of an awaited run goes unnoticed",
        "schedule_history.schedule_results",
        "    waiting_tasks.wake(tx, schedule_id)\n",
        "",
    ),
    Mutant(
        "wait-takes-any-run",
        "a run that has not succeeded ends a wait",
        (("pistage.master.triggers.waits", "!= TimeState.SUCCEEDED", "== TimeState.MISSING"),),
    ),
    Mutant(
        "wait-takes-yesterday",
        "a daily pipeline is matched by time instead of date",
        (("pistage.core.cron.awaited_periods", "len(set(days)) < len(days)", "days"),),
    ),
    _state(
        "wait-expires-early",
        "a wait for runs fails at its first check",
        "runs.due_waits",
        "until <= now:\n        _fail",
        "until:\n        _fail",
    ),
    _state(
        "deadline-restarts",
        "each probe extends the deadline",
        "runs.probes",
        "SET state = 'pending'",
        "SET state = 'pending', wait_until = wait_until + 4000",
    ),
    _state(
        "probe-uses-retries",
        "a probe counts as a failure",
        "runs.probes",
        "failures = '{}'",
        "failures = json_object('failure', attempts)",
    ),
    _state(
        "probe-hides-errors", "every exit code means not yet", "runs.probes", " and result.exit_code == NOT_YET", ""
    ),
    _state(
        "probe-ignores-cancellation",
        "a cancelled probe waits again",
        "runs.attempts",
        "cancel_reason is None and probes.",
        "probes.",
    ),
    _state("probes-pile-up", "old probes are kept", "runs.probes", "attempts - limits.PROBES_KEPT", "0"),
    _state(
        "waiting-run-keeps-its-slot",
        "a run that only waits blocks its queue",
        "runs.states",
        "waits.park_if_idle(tx, run_id)",
        "pass",
    ),
    Mutant(
        "parked-run-leaks-its-group",
        "a parked run that ends stays in its group",
        (("pistage.core.scheduler.view", "self.gates.hold(run_id, *held)", "pass"),),
    ),
    _state(
        "retry-forgets-awaited-runs",
        "a kept wait loses its runs",
        "runs.retries",
        "outputs, awaited FROM",
        "outputs, NULL FROM",
    ),
)
MUTANTS = (
    *OF_WAITS,
    *OF_EFFECTS,
    # --- the view --------------------------------------------------------------------------------------------------
    _view(
        "refused-room-is-not-given-back",
        "a placement that was refused goes on taking room",
        "view",
        "            return\n        self._free(tentative.held)\n",
        "            return\n",
    ),
    _view(
        "ended-room-is-not-given-back",
        "the room of an attempt that has ended stays taken",
        "view",
        "                    self._free(held)",
        "                    pass",
    ),
    _view(
        "more-room-unblocks-nobody",
        "who found no room is not tried again when there is some",
        "view",
        "        self.due[shape] = None\n",
        "",
    ),
    _view(
        "room-is-forgotten",
        "room that came while nobody asked for it is not seen by who asks next",
        "shapes",
        "should_retry = not shape.lines or any(",
        "should_retry = shape.lines and any(",
    ),
    _view(
        "an-end-lets-nobody-begin",
        "a place in a group becomes free, and nobody is told",
        "view",
        "            if not line.shape.is_blocked and self.gates.is_open(line.band, line.gate):",
        "            if False:",
    ),
    _view(
        "gangs-stay-with-the-lost",
        "a gang waits for an agent that is gone",
        "view",
        "        if self.fleet.agents[change.info.id].pins_tasks != was_pinning:\n",
        "        if False:\n",
    ),
    _view(
        "a-queue-changes-for-new-ones-only",
        "who waits in a queue is served as it was before",
        "view",
        "        self._requeue([entry for entry in waiting if entry.task.queue == settings.name])",
        "        list(waiting)",
    ),
    _view(
        "who-comes-back-is-not-seen",
        "an agent connects, and what is blocked stays so",
        "fleet",
        "agent.refusal = refusal\n            self._note_growth(agent_id)",
        "agent.refusal = refusal",
    ),
    _view(
        "labels-are-read-once",
        "an agent that comes back as another is taken for what it was",
        "fleet",
        "        if is_other:",
        "        if is_other and agent.epoch < 2:",
    ),
    _view(
        "gpus-have-no-end",
        "GPUs are not counted",
        "agents",
        "            and used.gpus + want.gpus <= whole.gpus\n",
        "",
    ),
    _view(
        "one-run-too-many",
        "a group is open while it is full",
        "task_queues",
        "len(self.groups.get(gate.group, ())) >= gate.limit",
        "len(self.groups.get(gate.group, ())) > gate.limit",
    ),
    # --- the state machine ------------------------------------------------------------------------------------------
    _state(
        "old-epochs-take-work",
        "an assignment to an agent that has come back since is taken",
        "runs.assignments",
        "if agent is None or agent.epoch != epoch or",
        "if agent is None or",
    ),
    _state(
        "the-drained-take-work",
        "an assignment to an agent that drains is taken",
        "runs.assignments",
        "if room.is_draining and ",
        "if False and ",
    ),
    _state(
        "one-of-the-lost-lives-on",
        "not everything that a lost agent had is ended",
        "cluster.agents",
        "    for attempt_id in live:",
        "    for attempt_id in live[1:]:",
    ),
    _state(
        "a-retry-is-told-to-nobody",
        "a task that is tried again is not told to the scheduler",
        "runs.attempts",
        "    queued_tasks.announce(tx, key.run_id, key.position)\n",
        "",
    ),
    _state(
        "the-old-ones-stay",
        "a run more than may run is left when the newest take their place",
        "runs.concurrency",
        "max(0, len(active) - concurrency.limit)",
        "max(0, len(active) - concurrency.limit - 1)",
    ),
    _state(
        "cleaned-up-too-early",
        "what cleans up begins while what it cleans up after still runs",
        "runs.dependencies",
        "or held.isdisjoint(task.needs)):",
        "or True):",
    ),
    _state(
        "refused-one-too-late",
        "a group that refuses what is too much takes one too many",
        "runs.concurrency",
        "] > concurrency.limit",
        "] > concurrency.limit + 1",
    ),
)
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
#: Seeds that detected mutants which the first few seeds miss. They are tried first, but go stale as the code changes.
SHOWN_BY: dict[str, int] = {
    "refused-room-is-not-given-back": 11,
    "the-drained-take-work": 6,
    "cleaned-up-too-early": 24,
    "gpus-have-no-end": 3,
    "refused-one-too-late": 5,
    "gangs-stay-with-the-lost": 3,
    "room-is-forgotten": 20,
}
