"""Test of the commit status (check) of a run whose deployment waits for a manual approval.

It uses randomly generated histories of runs and retries.
"""

import json
from random import Random

from pistage.core.model import State
from pistage.core.repositories.approval_gates import CheckedTask, check_without_gates, failed_after

NAMES = [f"t{number}" for number in range(5)]
GREEN = (State.SUCCEEDED, "")


def a_run(rng: Random, needs: dict[str, list[str]], gates: set[str]) -> list[CheckedTask]:
    """Return a random snapshot of a run, in which each task is as far as its needs allow or has stopped earlier."""
    tasks: dict[str, CheckedTask] = {}
    for name, needed in needs.items():
        before, approval, has_run = {tasks[one].state for one in needed}, None, False
        if before & {"pending", "running"}:
            state = "pending"
        elif before - {"succeeded"}:
            state = "skipped"
        elif name in gates and rng.random() < 0.6:
            state, approval = rng.choice([("pending", "waiting"), ("cancelled", "rejected"), ("pending", None)])
        else:
            state = rng.choice(["succeeded"] * 7 + ["failed", "running", "cancelled"])
            approval, has_run = "approved" if name in gates else None, True
        environment = name if name in gates else None
        tasks[name] = CheckedTask(
            name,
            state,
            "",
            json.dumps(needed),
            False,
            False,
            has_run,
            environment,
            has_run,
            False,
            approval,
            name in gates,
        )
    return list(tasks.values())


def test_check_is_green_only_if_tests_pass_and_no_failure_remains() -> None:
    greens = 0
    for seed in range(1500):
        rng = Random(seed)
        needs = {name: [one for one in NAMES[:at] if rng.random() < 0.4] for at, name in enumerate(NAMES)}
        gates = set(rng.sample(NAMES, rng.choice([1, 2])))
        tests: set[str] = set()
        for name in NAMES:
            tests |= {name} if name not in gates and tests.issuperset(needs[name]) else set()
        last_ends: dict[str, str] = {}
        failed_before: list[str] = []
        for _ in range(3):  # retries
            tasks = a_run(rng, needs, gates)
            last_ends |= {task.name: task.state for task in tasks if task.has_run and task.state != "running"}
            is_sound = bool(tests) and set(last_ends.values()) <= {"succeeded"}
            is_sound &= all(task.state == "succeeded" for task in tasks if task.name in tests)
            is_green = check_without_gates(tasks, failed_before) == GREEN
            is_unasked = any(one.is_gated and one.state == "pending" and not one.approval for one in tasks)
            is_over = all(task.state == "succeeded" for task in tasks)  # then the run's own state is reported instead
            assert is_green == (is_sound and not is_over) or (is_unasked and not is_green), seed
            greens += is_green
            failed_before = failed_after(tasks, failed_before)
    assert greens > 300
