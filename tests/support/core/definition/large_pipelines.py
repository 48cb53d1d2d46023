"""Pipeline files with thousands of tasks and steps."""

import json
from typing import Any


def large_pipeline(tasks: int = 2_000, steps: int = 10_000, script: str = "true", **keys: Any) -> str:
    """Return a file whose `steps` are spread over its `tasks`, by default at the stated limits."""
    counts = (steps // tasks + (number < steps % tasks) for number in range(tasks))
    bodies = {f"t{number}": {"steps": [{"run": script}] * count} for number, count in enumerate(counts)}
    return json.dumps({"name": "Large", "image": "alpine", "tasks": bodies} | keys)
